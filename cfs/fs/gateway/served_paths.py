"""Follows the paths of exports and shares, which may be renamed, deleted and restored."""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Mapping

import trio

from cfs.core.api.gateways import MISSING_MAX
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.net.log import LOG

CHECK_S = 2.0
"""The time limit of one `refresh`, so that a slow shard does not delay a gateway's lease."""
_UNUSABLE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ESTALE})


class ServedPaths:
    """The directories along each served path when it was last checked."""

    def __init__(self, files: Files, volumes: ServedVolumes, missing_event: str) -> None:
        self.inodes: dict[str, tuple[int, ...]] = {}
        """The inodes from its volume's root to each path; none if it leads to no directory."""
        self.volumes: Mapping[str, int] = {}
        """The number of the volume in which each path is served."""
        self._served_volumes = volumes
        self._files = files
        self._missing_event = missing_event
        self._checked_at: dict[str, float] = {}

    @property
    def missing(self) -> tuple[str, ...]:
        """The first paths that do not lead to a directory."""
        paths = sorted(path for path, inodes in self.inodes.items() if not inodes)
        return tuple(paths[:MISSING_MAX])

    def assign(self, served: Iterable[tuple[str, int]]) -> None:
        """Take the paths with their volumes, and forget all others.

        A path below the directory of volumes may also have an entry from before volumes existed,
        which is not served.
        """
        before, self.volumes = self.volumes, dict(sorted(served))
        self.inodes = {
            path: inodes
            for path, inodes in self.inodes.items()
            if self.volumes.get(path) == before.get(path)
        }
        self._checked_at = {path: self._checked_at.get(path, 0.0) for path in self.volumes}

    async def refresh(self, limit_s: float = CHECK_S) -> None:
        """Check the paths, the least recently tried first.

        A path whose shard does not answer keeps its last result.
        """
        with trio.move_on_after(limit_s):
            for path in sorted(self._checked_at, key=self._checked_at.__getitem__):
                self._checked_at[path] = trio.current_time()
                try:
                    await self.check(path)
                except CfsError as error:
                    LOG.info("served_path_not_checked", path=path, error=str(error))

    async def check(self, path: str) -> None:
        """Walk one path now, without following symbolic links. Raises CfsError in an outage."""
        number = self.volumes.get(path)
        inodes = () if number is None else await self._walk(path, number)
        if number is None or number != self.volumes.get(path):
            return
        if not inodes and self.inodes.get(path, True):
            LOG.warning(self._missing_event, path=path)
        self.inodes[path] = inodes

    async def _walk(self, path: str, number: int) -> tuple[int, ...]:
        inodes: list[int] = [ROOT_INO]
        if number:
            await self._served_volumes.learn([number])
            if (volume := self._served_volumes.get(number)) is None:
                return ()
            inodes, path = [volume.root], path.removeprefix(volume.path)
        for name in filter(None, path.encode().split(b"/")):
            try:
                attr = await self._files.lookup(inodes[-1], name)
            except FsError as error:
                if error.errno not in _UNUSABLE:
                    raise
                return ()
            if not stat.S_ISDIR(attr.mode) or attr.volume != number:
                return ()
            inodes.append(attr.ino)
        return tuple(inodes)
