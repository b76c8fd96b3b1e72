"""Holds the parts of one client together, and is the `Holder` its session asks about leases.

What a lease's end means is decided here, once: `forget` drops what was learnt of an inode and
tells the gateway; an expired session drops a shard's worth, asks for the pins of open files again,
and leaves dirty files suspect.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import structlog
import trio

from cfs.core.api import meta
from cfs.core.api.meta import Held, Lease
from cfs.core.errors import CfsError, DeadlineExceeded, FsError, Retryable, Unavailable
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.quotas import Quotas
from cfs.fs.client.buffers.space import Space
from cfs.fs.client.buffers.unlinked import Unlinked
from cfs.fs.client.buffers.writeback import RETRY_S, Writeback
from cfs.fs.client.inodes.access_times import AccessTimes
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inodes
from cfs.fs.client.inodes.xattr_names import XattrNames
from cfs.fs.client.landing import Landing
from cfs.fs.client.leases.delegation import Delegations
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.local_changes import LocalChanges
from cfs.fs.client.leases.lock_table import LockTable
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.leases.underway import Touched
from cfs.fs.client.limits import Limits
from cfs.fs.client.ports import Fetches, Kernel, MapView, Uploads
from cfs.fs.client.shards.router import Router, new_session
from cfs.fs.client.shards.session import GOODBYE_S, Session
from cfs.fs.data.waits import Waits
from cfs.net.ports import EagerCalls, WallClock
from cfs.net.tasks import try_start

_LOG = structlog.get_logger()

TEND_S = 1.0
"""How often the cache is looked at for what is no longer in use."""


class NoKernel:
    """A gateway that caches nothing below."""

    async def invalidate(self, ino: int) -> None:
        """See `Kernel.invalidate`."""

    async def drop_attributes(self, inos: Sequence[int]) -> None:
        """See `Kernel.drop_attributes`."""

    async def let_go(self, inos: Sequence[int]) -> None:
        """See `Kernel.let_go`."""


class Client:
    """The parts of one client. Everything is reached from here; `Files` is made of this."""

    def __init__(
        self,
        *,
        pool: EagerCalls,
        view: MapView,
        uploader: Uploads,
        fetcher: Fetches,
        clock: WallClock,
        name: str,
        limits: Limits | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.name = name
        self.clock = clock
        self.fetches = fetcher
        self.uploads = uploader
        self.read_waits = Waits()
        self.kernel: Kernel = NoKernel()
        self.inodes = Inodes(self.limits.inodes)
        self.fences = Fences()
        self.router = Router(pool, view, self.limits)
        self.queue = Queue(self.inodes, self.limits)
        self.session = Session(self.router, self.fences, self, self.queue, self.limits)
        self.leases = Leases(self.inodes, self.session, self.fences, self.limits)
        self.leases.let_go = self._let_go
        self.buffer = Buffer(self.limits.dirty)
        self.landing = Landing(
            room_bytes=self.limits.write,
            bytes_max=self.limits.dirty + self.limits.landing_spare,
        )
        self.space = Space(self.router, self.buffer, self.limits, uploader.spare)
        self.cache = Cache(
            self.inodes, self.session, self.leases, self.fences, self.limits, self.queue.underway
        )
        self.ownership = Ownership(
            inodes=self.inodes, leases=self.leases, session=self.session, cache=self.cache,
            fences=self.fences, buffer=self.buffer, limits=self.limits,
        )  # fmt: skip
        self.writeback = Writeback(
            session=self.session, leases=self.leases, cache=self.cache, ownership=self.ownership,
            fences=self.fences, buffer=self.buffer, landing=self.landing, space=self.space,
            uploads=uploader, router=self.router, limits=self.limits,
        )  # fmt: skip
        self.unlinked = Unlinked(self.cache, self.ownership, self.writeback)
        self.xattr_names = XattrNames(self.session, self.fences, self.cache)
        self.delegations = Delegations(
            session=self.session, leases=self.leases, fences=self.fences, cache=self.cache,
            ownership=self.ownership, limits=self.limits, tell_kernel=self._tell_kernel,
        )  # fmt: skip
        self.ownership.take_known = self.delegations.entries.take_known
        self.queue.keeper = self.delegations
        self.quotas = Quotas(self.session, self.router, self.fences, self.cache)
        self.local = LocalChanges(
            session=self.session, leases=self.leases, fences=self.fences, cache=self.cache,
            ownership=self.ownership, writeback=self.writeback, queue=self.queue,
            delegations=self.delegations, xattr_names=self.xattr_names, quotas=self.quotas,
            clock=clock, unlinked=self.unlinked,
        )  # fmt: skip
        self.access_times = AccessTimes(self.router, self.inodes, clock)
        self.locks = LockTable(
            session=self.session, fences=self.fences, ownership=self.ownership, limits=self.limits
        )
        self.nursery: trio.Nursery | None = None
        self.on_expired: list[Callable[[int], None]] = []
        """Told of every shard whose leader gave the session's leases and locks away."""
        self._ended = trio.Event()

    async def start(self, nursery: trio.Nursery, session: int | None = None) -> None:
        """Take a session id (unless given) and begin to renew and flush, in `nursery`."""
        self.nursery = nursery
        if session is None:
            session = await new_session(self.router, self.name, deadline=self.deadline())
        await self.session.start(nursery, session)
        self.writeback.start(nursery)
        self.space.start(nursery)
        self.quotas.start(nursery)
        nursery.start_soon(self._tell_end)
        nursery.start_soon(self._tend)
        nursery.start_soon(self.access_times.run)

    async def _tend(self) -> None:
        while True:
            await trio.sleep(TEND_S)
            self.cache.tend()

    async def close(self, *, patience_s: float | None = None) -> None:
        """Commit everything, and say so loudly when that fails. The nursery may then end.

        `patience_s`: for how long to go on while the cluster does not answer; as for any operation
        unless given. Raises what could not be stored, also when that was shown as done earlier.
        Raises at once when the nursery given to `start` was cancelled before: nothing can be
        committed without what runs there.
        """
        patience_s = self.limits.patience_s if patience_s is None else patience_s
        error: CfsError | None = None
        async with trio.open_nursery() as nursery:

            async def give_up() -> None:
                await self._ended.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(give_up)
            error = await self._store_all(trio.current_time() + patience_s)
            await self.access_times.tell(trio.current_time() + GOODBYE_S)
            await self.session.end()
            nursery.cancel_scope.cancel()
        if self._ended.is_set() and (self.buffer.used or self.queue.length):
            error = Unavailable("the client was cancelled before it was closed")
        lost = len(self.ownership.losses)
        if error is None and lost:
            error = FsError(errno.EIO, f"changes to {lost} files or directories were lost")
        if error is not None:
            _LOG.error("close_with_losses", bytes=self.buffer.used, lost=lost, error=str(error))
            raise error

    async def _store_all(self, deadline: float) -> CfsError | None:
        """Commit everything, again while only time is missing; give what stands in the way."""
        while True:
            error: CfsError | None = None
            for store in (self.writeback.flush_all, self.queue.drained):
                try:
                    await store(deadline)
                except CfsError as failed:
                    error = error or failed
            passing = isinstance(error, Retryable | DeadlineExceeded)
            if not passing or trio.current_time() >= deadline:
                return error
            _LOG.warning("close_waits", bytes=self.buffer.used, error=str(error))
            await trio.sleep(RETRY_S)

    async def _tell_end(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            self._ended.set()

    def deadline(self) -> float:
        """Give the trio time until which an operation that starts now is retried."""
        return trio.current_time() + self.limits.patience_s

    async def commit(self, ino: int) -> None:
        """Commit a file's dirty bytes, if there are any: what comes next must not precede them."""
        file = self.inodes.file(ino)
        if file is not None and file.unclean:
            await self.writeback.flush(file, self.deadline())

    # --- the holder of leases

    def held(self, shard: int) -> list[Held]:
        """See `Holder.held`; the pins of open files among them."""
        modes = {lease.ino: lease.modes for lease in self.cache.held(shard)}
        for file in self.ownership.files:
            if file.opens and file.inode.shard == shard and not file.inode.made:
                modes[file.ino] = modes.get(file.ino, 0) | Lease.OPEN
                file.pinned = True
        return [Held(ino, int(mode)) for ino, mode in modes.items()]

    def pinned(self, ino: int) -> bool:
        """See `Holder.pinned`."""
        file = self.inodes.file(ino)
        return file is not None and file.opens > 0

    def lost(self, inos: Iterable[int]) -> None:
        """See `Holder.lost`."""
        assert self.nursery is not None
        for ino in inos:
            self.cache.forget(ino)
            self._tell_kernel(ino)
            if self.pinned(ino):
                self.nursery.start_soon(self._pin_again, ino)

    def expired(self, shard: int) -> None:
        """See `Holder.expired`."""
        for inode in self.cache.forget_shard(shard):
            self._tell_kernel(inode.ino)
        for file in self.ownership.files:
            if file.inode.shard == shard:
                file.pinned = False
        self.locks.expired(shard)
        for tell in self.on_expired:
            tell(shard)

    def touched(self, op: Any) -> Touched:
        """See `Touching.touched`."""
        return self.cache.touched(op)

    async def begins(self, inos: Sequence[int]) -> None:
        """See `Touching.begins`."""
        await self.kernel.drop_attributes(inos)

    def abandoned(self, op: Any) -> None:
        """See `Holder.abandoned`."""
        for ino in self.cache.unlearn(op):
            self._tell_kernel(ino)

    async def reopened(self, shard: int) -> None:
        """See `Holder.reopened`."""
        for file in list(self.ownership.files):
            if file.opens and file.inode.shard == shard:
                await self._pin_again(file.ino)

    async def _pin_again(self, ino: int) -> None:
        try:
            await self.pin(ino, self.deadline())
        except CfsError as error:
            _LOG.warning("pin_lost", ino=ino, error=str(error))

    async def pin(self, ino: int, deadline: float) -> None:
        """Ask for the OPEN pin of an inode, until it is sure to be held. Raises ENOENT."""
        shard = self.inodes[ino].shard
        while True:
            with self.fences.request() as token:
                request = meta.GetAttr(
                    shard=shard, session=self.session.id, ino=ino, lease=int(Lease.OPEN)
                )
                reply = await self.session.read(shard, "meta.getattr", request, deadline=deadline)
                if reply.lease & Lease.OPEN and self.fences.passes(token, ino):
                    self.pinned_now(ino)
                    return
            await trio.sleep(0.01)

    def pinned_now(self, ino: int) -> None:
        """Note that the OPEN pin is held; give it back at once if nobody has it open any more."""
        self.session.keep(ino, Lease.OPEN)
        file = self.inodes.file(ino)
        if file is not None and file.opens:
            file.pinned = True
        else:
            self.session.drop_pin(ino)

    async def _let_go(self, inos: Iterable[int]) -> None:
        closed = []
        async with trio.open_nursery() as nursery:
            for ino in inos:
                file = self.inodes.file(ino)
                if file is not None and file.opens:
                    nursery.start_soon(self.kernel.invalidate, ino)
                else:
                    closed.append(ino)
                if self.locks.of(ino):
                    nursery.start_soon(self.locks.settle, ino, self.deadline())
            await self.kernel.let_go(closed)

    def _tell_kernel(self, ino: int) -> None:
        try_start(self.nursery, self.kernel.invalidate, ino)
