"""Collects the new files and the dirty data that the cluster has refused, so that they are saved.

A program may already have removed the original, as `mv` from another file system does. Only a mount
saves them (`gateway.fuse.lost_found`). The clients of a gateway send their unsynced data again, and
a program on the Python API gets the error itself.
"""

from __future__ import annotations

import stat
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import trio

from cfs.core.api.meta import Attr
from cfs.fs.client.buffers.dirty import RUN_COST, Dirty
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.losses import Losses, Route
from cfs.fs.client.inodes.inode import Inode
from cfs.net.log import LOG

GATHER_S = 1.0
"""How long the losses of one outage are gathered, so that they are saved together."""
UNSAVED_BYTES_MAX = 256 << 20
"""Bounds the memory if the local disk hangs. One outage loses at most the dirty data, 64 MiB."""


class Salvaged(NamedTuple):
    """A file, directory or link that was never created, or the dirty data of a file."""

    ino: int
    route: Route
    attr: Attr | None
    """The last attributes that programs saw, if they are known."""
    data: Dirty | None = None
    size: int = 0
    """The size of the file with its `data`."""


Save = Callable[[list[Salvaged]], Path]
"""Saves items durably in a new file, and returns its path. It runs in a thread; raises OSError."""


class Salvage:
    """One client's lost files, until they are saved."""

    def __init__(self, losses: Losses) -> None:
        self.saved_in: Path | None = None
        """The directory in which this process has saved lost files, if it has."""
        self.failure = ""
        """The latest reason why lost files were not saved."""
        self._losses = losses
        self._save: Save | None = None
        self._items: list[Salvaged] = []
        self._bytes = 0
        self._added = trio.Event()
        self._saving = trio.Lock()

    def not_created(self, inode: Inode) -> None:
        """Keep an inode whose queued creation has failed. `discarding` takes a file with data."""
        attr, file = inode.own_attr, inode.file
        if attr is None or not attr.nlink or (file is not None and file.unclean):
            return
        if not (stat.S_ISREG(attr.mode) and attr.size):
            self._add(Salvaged(inode.ino, self._losses.route(inode.ino), attr))

    def discarding(self, file: File) -> None:
        """Keep the dirty data that is about to be discarded, unless the file was removed here."""
        file.end_intake()
        attr = file.inode.own_attr
        if file.dirty and (attr is None or attr.nlink):
            route = self._losses.route(file.ino)
            self._add(Salvaged(file.ino, route, attr and file.view(attr), file.dirty, file.size))

    def _add(self, item: Salvaged) -> None:
        if self._save is None:
            return
        if self._bytes + _cost(item) > UNSAVED_BYTES_MAX:
            self._fail(1, "the local disk is too slow")
            return
        self._items.append(item)
        self._bytes += _cost(item)
        self._added.set()

    async def run(self, save: Save) -> None:
        """Save lost files until cancelled, and then the remaining ones."""
        self._save = save
        try:
            while True:
                await self._added.wait()
                await trio.sleep(GATHER_S)
                self._added = trio.Event()
                await self.flush()
        finally:
            with trio.CancelScope(shield=True):
                await self.flush()

    async def flush(self) -> None:
        """Return when the files that were lost before the call have been saved."""
        async with self._saving:
            if self._save is not None and self._items:
                items, self._items = self._items, []
                try:
                    with trio.CancelScope(shield=True):
                        path = await trio.to_thread.run_sync(self._save, items)
                except OSError as error:
                    self._fail(len(items), str(error))
                else:
                    self.saved_in = path.parent
                    LOG.warning("lost_files_saved", count=len(items), path=str(path))
                self._bytes -= sum(map(_cost, items))

    def _fail(self, count: int, reason: str) -> None:
        self.failure = reason
        LOG.error("lost_files_not_saved", count=count, error=reason)


def _cost(item: Salvaged) -> int:
    return RUN_COST + (0 if item.data is None else item.data.cost)
