"""Collects the new files and the dirty data that cannot be stored, so that a mount saves them.

A program may already have removed the original, as `mv` from another file system does. Only a mount
saves them (`gateway.fuse.lost_found`). The clients of a gateway send their unsynced data again, and
a program on the Python API gets the error itself.

A path is the one that programs last saw. The lost operations give it exactly, and the names that
the kernel has used give the rest.
"""

from __future__ import annotations

import math
import stat
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import trio

from cfs.core.api import meta
from cfs.fs.client.buffers.dirty import RUN_COST, Dirty
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.losses import Losses, Route
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.shards.dependencies import describe
from cfs.fs.client.shards.lane import PendingOp
from cfs.net.log import LOG

GATHER_S = 3.0
"""How long the losses of one outage are gathered, so that they are saved together."""
NAMES_S = 60.0
"""How long after the last loss its names are kept, for data whose refusal comes later."""
CLOSING_S = 30.0
"""When a closing client saves all that is unstored; at a shutdown, systemd kills it after 90 s."""
UNSAVED_BYTES_MAX = 256 << 20
"""Bounds the memory if the local disk hangs. One outage loses at most the dirty data, 64 MiB."""


class Salvaged(NamedTuple):
    """A file, directory or link that was never created, or the dirty data of a file."""

    ino: int
    attr: meta.Attr | None
    """The last attributes that programs saw, if they are known."""
    size: int
    data: Dirty
    route: Route = ()
    cut_to: int | None = None
    """The smallest size to which a lost operation has truncated the file."""


class Shelter(Protocol):
    """The place in which lost files are saved. Its methods run in a thread, and raise OSError."""

    def save(self, items: list[Salvaged]) -> Path:
        """Save items durably in a new file, and return its path."""
        ...

    def remove(self, path: Path) -> None:
        """Remove such a file."""
        ...

    def location(self) -> Path | None:
        """Return the directory of those files, if it holds any."""
        ...


class Pages(Protocol):
    """The interface of `page_writes.PageWrites`, which documents it."""

    def maybe_dirty(self) -> list[int]: ...
    async def surrender(self) -> None: ...


class Salvage:
    """One client's lost files, until they are saved."""

    def __init__(self, losses: Losses, inodes: Inodes, queue: Queue) -> None:
        self.shelter: Shelter | None = None
        self.pages: Pages | None = None
        self.failure = ""
        """The latest reason why lost files were not saved."""
        self._losses = losses
        self._inodes = inodes
        self._queue = queue
        self._unconfirmed: set[PendingOp] = set()
        """The queued operations that `save_all` has taken."""
        self._precaution: Path | None = None
        self._cuts: dict[int, int] = {}
        self._items: list[Salvaged] = []
        self._names: dict[int, list[tuple[int, bytes]]] = {}
        """The directories and names of the inodes that the recent losses concern."""
        self._bytes = 0
        self._changed = trio.Event()
        self._saving = trio.Lock()

    def operation_lost(self, op: Any) -> None:
        """Note a queued operation that has failed, before its inodes leave the cache."""
        if self.shelter is None:
            return
        match op:
            case meta.Create():
                self._names[op.ino] = []
                self._rename(op.ino, None, (op.parent, op.name))
                self._keep_new(self._inodes[op.ino])
            case meta.Link():
                self._rename(op.ino, None, (op.parent, op.name))
            case meta.Unlink():
                self._rename(op.ino, (op.parent, op.name), None)
            case meta.Rename():
                self._rename(op.ino, (op.parent, op.name), (op.new_parent, op.new_name))
                if op.replaces > 0:
                    self._rename(op.replaces, (op.new_parent, op.new_name), None)
            case meta.SetAttr(size=int(size)):
                self._cuts[op.ino] = min(size, self._cuts.get(op.ino, size))
                self._learn_names(op.ino)

    def keep_data(self, file: File) -> None:
        """Copy a file's uncommitted data, unless that is done or this client has removed it."""
        file.end_intake()
        attr = file.inode.own_attr
        if self.shelter is None or not file.unclean or (attr is not None and not attr.nlink):
            return
        if file.salvaged_ns == file.written_ns:
            return
        file.salvaged_ns = file.written_ns
        data = Dirty()
        for offset, piece in file.overlay_pieces(0, file.size):
            data.write(offset, piece)
        self._add(Salvaged(file.ino, attr and file.view(attr), file.size, data))

    async def run(self, shelter: Shelter) -> None:
        """Save lost files until cancelled, and then also those that remain unstored."""
        self.shelter = shelter
        try:
            while True:
                with trio.move_on_after(NAMES_S if self._names else math.inf):
                    await self._changed.wait()
                if not self._changed.is_set():
                    self._names, self._cuts = {}, {}
                    continue
                await trio.sleep(GATHER_S)
                self._changed = trio.Event()
                await self.flush()
        finally:
            with trio.CancelScope(shield=True):
                await self.save_all()

    async def save_all(self) -> Path | None:
        """Save all that is unstored, because the process may end. Returns as `flush`."""
        if self.shelter is None:
            return None
        for waiting in self._queue.unconfirmed():
            if waiting not in self._unconfirmed:
                self._unconfirmed.add(waiting)
                LOG.error("operation_unconfirmed", what=describe(waiting.op))
                self.operation_lost(waiting.op)
        for inode in list(self._inodes.values()):
            if inode.file is not None:
                self.keep_data(inode.file)
        return await self.flush()

    async def take_precaution(self) -> None:
        """Save all that a closing client has not stored after `CLOSING_S`."""
        await trio.sleep(CLOSING_S)
        with trio.CancelScope(shield=True):
            self._precaution = await self.save_all()

    async def end_precaution(self) -> None:
        """Remove that copy. Call it only if the client has stored everything, and lost nothing."""
        if self.shelter is not None and self._precaution is not None:
            with suppress(OSError):
                await trio.to_thread.run_sync(self.shelter.remove, self._precaution)

    async def flush(self) -> Path | None:
        """Save the files that were lost before the call; return the new file's path, if any."""
        if self.shelter is None or not self._bytes:
            return None
        path = None
        async with self._saving:
            taken, self._items = self._items, []
            items = [
                i._replace(route=self._route(i.ino), cut_to=self._cuts.get(i.ino)) for i in taken
            ]
            try:
                if items:
                    with trio.CancelScope(shield=True):
                        path = await trio.to_thread.run_sync(self.shelter.save, items)
                    LOG.warning("lost_files_saved", count=len(items), path=str(path))
            except OSError as error:
                self._fail(len(items), str(error))
            self._bytes -= sum(map(_cost, items))
        return path

    def _keep_new(self, inode: Inode) -> None:
        attr, file = inode.own_attr, inode.file
        if file is not None and file.unclean:
            self.keep_data(file)
        elif attr is not None and attr.nlink:
            self._add(Salvaged(inode.ino, attr, attr.size * stat.S_ISREG(attr.mode), Dirty()))

    def _add(self, item: Salvaged) -> None:
        if self._bytes + _cost(item) > UNSAVED_BYTES_MAX:
            self._fail(1, "the local disk is too slow")
            return
        self._learn_names(item.ino)
        self._items.append(item)
        self._bytes += _cost(item)

    def _fail(self, count: int, reason: str) -> None:
        self.failure = reason.encode(errors="backslashreplace").decode()
        LOG.error("lost_files_not_saved", count=count, error=reason)

    def _rename(
        self, ino: int, old: tuple[int, bytes] | None, new: tuple[int, bytes] | None
    ) -> None:
        self._learn_names(ino)
        names = self._names[ino] = [n for n in self._names.get(ino, ()) if n not in {old, new}]
        if new is not None:
            names.append(new)
            self._learn_names(new[0])

    def _learn_names(self, ino: int) -> None:
        """Note the names of an inode and of its parents now, because the kernel forgets them."""
        self._changed.set()
        route = self._losses.route(ino)
        while route and ino not in self._names:
            self._names[ino], ino = [route[-1]], route[-1][0]
            route = self._losses.route(ino) or route[:-1]

    def _route(self, ino: int) -> Route:
        steps: dict[int, tuple[int, bytes]] = {}
        while ino not in steps and (names := self._names.get(ino)):
            steps[ino], ino = names[0], names[0][0]
        return tuple(reversed(steps.values()))


def _cost(item: Salvaged) -> int:
    return RUN_COST + item.data.cost
