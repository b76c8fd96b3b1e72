"""Follows the paths of exports and shares, which may be renamed, deleted and restored."""

from __future__ import annotations

import errno
import stat
from collections.abc import Collection

import trio

from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.net.log import LOG

CHECK_S = 2.0
"""The time limit of one `refresh`, so that a slow shard does not delay a gateway's lease."""
_UNUSABLE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ESTALE})


class ServedPaths:
    """The directories along each served path when it was last checked."""

    def __init__(self, files: Files, missing_event: str) -> None:
        self.inodes: dict[str, tuple[int, ...]] = {}
        """The inodes from the root to each path; none if it does not lead to a directory."""
        self._files = files
        self._missing_event = missing_event
        self._checked_at: dict[str, float] = {}

    @property
    def missing(self) -> list[str]:
        """The paths that do not lead to a directory."""
        return sorted(path for path, inodes in self.inodes.items() if not inodes)

    async def refresh(self, paths: Collection[str], limit_s: float = CHECK_S) -> None:
        """Check these paths, the least recently tried first, and forget all others.

        A path whose shard does not answer keeps its last result.
        """
        self.inodes = {path: self.inodes[path] for path in paths if path in self.inodes}
        self._checked_at = {path: self._checked_at.get(path, 0.0) for path in paths}
        with trio.move_on_after(limit_s):
            for path in sorted(paths, key=self._checked_at.__getitem__):
                self._checked_at[path] = trio.current_time()
                try:
                    await self.check(path)
                except CfsError as error:
                    LOG.info("served_path_not_checked", path=path, error=str(error))

    async def check(self, path: str) -> None:
        """Walk one path now, without following symbolic links. Raises CfsError in an outage."""
        inodes = await self._walk(path)
        if not inodes and self.inodes.get(path, True):
            LOG.warning(self._missing_event, path=path)
        self.inodes[path] = inodes

    async def _walk(self, path: str) -> tuple[int, ...]:
        inodes: list[int] = [ROOT_INO]
        for name in filter(None, path.encode().split(b"/")):
            try:
                attr = await self._files.lookup(inodes[-1], name)
            except FsError as error:
                if error.errno not in _UNUSABLE:
                    raise
                return ()
            if not stat.S_ISDIR(attr.mode):
                return ()
            inodes.append(attr.ino)
        return tuple(inodes)
