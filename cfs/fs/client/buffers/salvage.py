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
from cfs.net.tasks import open_tasks

GATHER_S = 3.0
"""How long the losses of one outage are gathered, so that they are saved together."""
NAMES_S = 60.0
"""How long after the last loss its names are kept, for data whose refusal comes later.

A failed save is repeated at that interval.
"""
CLOSING_S = 30.0
"""When an ending mount saves all that is unstored; at a shutdown, systemd kills it after 90 s."""
UNSAVED_BYTES_MAX = 256 << 20
"""Bounds the memory if the local disk fails. One outage loses at most the dirty data, 64 MiB."""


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
        self._losses = losses
        self._inodes = inodes
        self._queue = queue
        self._items: list[Salvaged] = []
        self._unsaved: list[Salvaged] = []
        """The items whose paths are settled. They stay here until a save succeeds."""
        self._bytes = 0
        self._error, self._has_dropped = "", False
        self._names: dict[int, list[tuple[int, bytes]]] = {}
        """The directories and names of the inodes that the recent losses concern."""
        self._cuts: dict[int, int] = {}
        self._unconfirmed: set[PendingOp] = set()
        """The queued operations that `save_all` has taken."""
        self._precaution: Path | None = None
        self._has_lost = False
        """Whether something was really lost since just before that copy was made."""
        self._changed, self._ending = trio.Event(), trio.Event()
        self._saving = trio.Lock()

    @property
    def failure(self) -> str:
        """The reason why some lost files are not saved, or ""."""
        return self._error or "the local disk was full or too slow" * self._has_dropped

    def operation_lost(self, op: Any) -> None:
        """Note a queued operation that has failed, before its inodes leave the cache."""
        if self.shelter is not None:
            self._has_lost = True
            self._replay(op)

    def data_lost(self, file: File) -> None:
        """Keep a file's uncommitted data, which is lost."""
        if self.shelter is not None:
            self._has_lost = True
            self._copy(file)

    def expect_end(self) -> None:
        """Note that the mount is ending, so that all that is unstored is saved after a while."""
        self._ending.set()

    async def run(self, shelter: Shelter) -> None:
        """Save lost files until cancelled, and then also those that remain unstored."""
        self.shelter = shelter
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(self._take_precaution)
                await self._save_losses()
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
                self._replay(waiting.op)
        for inode in list(self._inodes.values()):
            if inode.file is not None:
                self._copy(inode.file)
        return await self.flush()

    async def flush(self) -> Path | None:
        """Save the files that were lost before the call; return the new file's path, if any."""
        if self.shelter is None or not self._bytes:
            return None
        async with self._saving:
            for item in self._items:
                cut_to = self._cuts.pop(item.ino, None)
                self._unsaved.append(item._replace(route=self._route(item.ino), cut_to=cut_to))
            self._items, items = [], self._unsaved
            if not items:
                return None
            try:
                with trio.CancelScope(shield=True):
                    path = await trio.to_thread.run_sync(self.shelter.save, items)
            except OSError as error:
                self._error = str(error).encode(errors="backslashreplace").decode()
                LOG.error("lost_files_not_saved", count=len(items), error=self._error)
                return None
            LOG.warning("lost_files_saved", count=len(items), path=str(path))
            self._unsaved, self._error = [], ""
            self._bytes -= sum(map(_cost, items))
            return path

    async def end_precaution(self) -> None:
        """Remove the copy of an ending mount's changes, none of which is pending any more."""
        if self.shelter is None:
            return
        async with self._saving:
            if self._precaution is not None and not self._has_lost:
                with suppress(OSError):
                    await trio.to_thread.run_sync(self.shelter.remove, self._precaution)

    async def _take_precaution(self) -> None:
        await self._ending.wait()
        await trio.sleep(CLOSING_S)
        await self.flush()
        self._has_lost = bool(self._bytes)
        self._precaution = await self.save_all()

    async def _save_losses(self) -> None:
        while True:
            with trio.move_on_after(NAMES_S if self._names or self._bytes else math.inf):
                await self._changed.wait()
            if self._changed.is_set():
                await trio.sleep(GATHER_S)
            else:
                self._names, self._cuts = {}, {}
            self._changed = trio.Event()
            await self.flush()

    def _replay(self, op: Any) -> None:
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
                file = self._inodes.file(op.ino)
                if (file and file.unclean) or any(item.ino == op.ino for item in self._items):
                    self._cuts[op.ino] = min(size, self._cuts.get(op.ino, size))

    def _keep_new(self, inode: Inode) -> None:
        attr, file = inode.own_attr, inode.file
        if file is not None and file.unclean:
            self._copy(file)
        elif attr is not None and attr.nlink:
            self._add(Salvaged(inode.ino, attr, attr.size * stat.S_ISREG(attr.mode), Dirty()))

    def _copy(self, file: File) -> None:
        """Copy the data that is not durable, unless that is done or this client has removed it."""
        file.end_intake()
        attr, data = file.inode.own_attr, Dirty()
        if file.salvaged_ns == file.written_ns or (attr is not None and not attr.nlink):
            return
        is_journaled = file.journal is not None and file.journal.whole
        for layer in filter(None, (None if is_journaled else file.flushing, file.dirty)):
            for offset, run in layer.runs():
                data.write(offset, run)
        if data:
            file.salvaged_ns = file.written_ns
            self._add(Salvaged(file.ino, attr and file.view(attr), file.size, data))

    def _add(self, item: Salvaged) -> None:
        if self._bytes + _cost(item) > UNSAVED_BYTES_MAX:
            self._has_dropped = True
            LOG.error("lost_files_not_saved", ino=item.ino, error=self.failure)
            return
        self._learn_names(item.ino)
        self._items.append(item)
        self._bytes += _cost(item)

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
