"""Assembles the components of a client, and updates its caches when leases change.

It implements the session's `Holder`.

The consequences of losing a lease are defined here: the inode's cached state is dropped and the
gateway is notified. An expired session drops the cached state of a whole shard, requests the pins
of open files again, and leaves dirty files suspect.
"""

from __future__ import annotations

import errno
import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Held, Lease
from cfs.core.api.methods import META_GETATTR
from cfs.core.api.session import LossReport
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.errors import CfsError, DeadlineExceeded, FsError, Retryable, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.leases.fate import Fate, State, Verdict
from cfs.core.ledger import Entry, Ledger
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.buffers.ordering import Ordering
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.quotas import Quotas
from cfs.fs.client.buffers.space import Space
from cfs.fs.client.buffers.unlinked import Unlinked
from cfs.fs.client.buffers.volume_space import VolumeSpace
from cfs.fs.client.buffers.writeback import RETRY_S, Writeback
from cfs.fs.client.inodes.access_times import AccessTimes
from cfs.fs.client.inodes.busy_directories import BusyDirectories
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inodes
from cfs.fs.client.inodes.intents import Intents
from cfs.fs.client.inodes.kept_layouts import KeptLayouts
from cfs.fs.client.inodes.xattr_names import XattrNames
from cfs.fs.client.leases.delegation import Delegations
from cfs.fs.client.leases.drops import Drops
from cfs.fs.client.leases.idle_leases import IdleLeases
from cfs.fs.client.leases.idle_writes import IdleWrites
from cfs.fs.client.leases.in_flight import Touched
from cfs.fs.client.leases.local_changes import LocalChanges
from cfs.fs.client.leases.lock_table import LockTable
from cfs.fs.client.leases.queue import Queue, resizes
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.leases.turns import Turns
from cfs.fs.client.limits import Limits
from cfs.fs.client.ports import Fetches, Kernel, MapView, Uploads
from cfs.fs.client.programs import Cause, Programs
from cfs.fs.client.receive_buffer import ReceiveBuffer
from cfs.fs.client.recovery_log import RecoveryLog
from cfs.fs.client.shards.backlog import Backlog
from cfs.fs.client.shards.lane import PendingOp
from cfs.fs.client.shards.router import Router, new_session
from cfs.fs.client.shards.session import CLOSE_TIMEOUT_S, Session
from cfs.fs.client.volume_rates import VolumeRates
from cfs.fs.data.waits import Waits
from cfs.net.log import LOG
from cfs.net.pacer import Pacer
from cfs.net.periodic import run_periodically
from cfs.net.ports import EagerCalls, WallClock
from cfs.net.tasks import try_start

CACHE_TRIM_S = 1.0
"""Interval between checks for cache entries to evict."""
UNPINNED_MAX = 1024
"""The most open files that a renewal lists; with more, all leased files count as open."""


class NoKernel:
    """A no-op kernel cache invalidator, for gateways that have no kernel cache."""

    async def invalidate(self, ino: int) -> None:
        """Do nothing: there is no kernel cache to invalidate."""

    async def drop_attributes(self, inos: Sequence[int]) -> None:
        """Do nothing: there are no kernel-cached attributes."""

    async def let_go(self, inos: Sequence[int]) -> None:
        """Do nothing: there are no kernel-cached inodes."""


class Client:
    """The components of one file system client, shared by all of its operations."""

    io_errors = 0
    """The requests of programs that the mount has failed with EIO or ETIMEDOUT."""
    recalls_received = 0
    nursery: trio.Nursery | None = None
    root: int = ROOT_INO
    """The directory at which paths start: the root of this client's volume."""
    volume_name = DEFAULT_NAME
    volume_rates = VolumeRates()
    """The volumes' limits. A gateway replaces this one, which never has any."""
    reaches_volumes = False
    """Whether the directory of all volumes can be looked up. No listing shows it."""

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
        expiry_clock: WallClock | None = None,
        pacer: Pacer | None = None,
    ) -> None:
        self.limits = limits or Limits()
        self.name = name
        self.clock, self.expiry_clock = clock, expiry_clock or clock
        self.fetches, self.uploads = fetcher, uploader
        self.read_waits = Waits()
        self.kernel: Kernel = NoKernel()
        self.inodes = Inodes(self.limits.inodes)
        self.replies = Replies(self.inodes)
        self.router = Router(pool, view, self.limits)
        self.pacer = pacer or Pacer()
        backlog = Backlog(uploader.sent_bytes)
        self.queue = Queue(
            self.inodes, self.limits, self.recovery_log, self.pacer, self.programs, backlog
        )
        drops = Drops(self.inodes, self.replies, self.is_open)
        self.session = Session(
            self.router, self.replies, drops, self, self.queue, self.limits, self.pacer
        )
        self.leases = Leases(self.inodes, self.session, self.replies, self._prepare_release)
        self.buffer = Buffer(self.limits.dirty, backlog, lambda: self.ownership.unclean)
        self.space = Space(self.router, self.buffer, self.limits, uploader.spare)
        self.volume_space = VolumeSpace(self.router, lambda: self.ownership.unclean)
        self.cache = Cache(
            self.inodes, self.session, self.leases, self.replies, self.limits, self.queue.in_flight
        )
        self.ownership = Ownership(
            recovery_log=self.recovery_log, ledger=self.ledger, queue=self.queue,
            inodes=self.inodes, leases=self.leases, session=self.session, cache=self.cache,
            replies=self.replies, buffer=self.buffer, limits=self.limits,
        )  # fmt: skip
        self.writeback = Writeback(
            session=self.session,
            leases=self.leases,
            cache=self.cache,
            ownership=self.ownership,
            replies=self.replies,
            buffer=self.buffer,
            receive_buffer=self.receive_buffer,
            space=self.space,
            volume_space=self.volume_space,
            uploads=uploader,
            router=self.router,
            limits=self.limits,
        )
        self.access_times = AccessTimes(self.router, self.inodes, clock)
        self.on_expired: list[Callable[[int], None]] = []
        """Callbacks for each shard in which the session, with its leases and locks, expires."""
        self._ended = trio.Event()
        self._assemble_local_changes()

    def _assemble_local_changes(self) -> None:
        """Construct the components that change names and grant locks without a round trip."""
        self.ordering = Ordering(
            self.ownership, self.writeback, self.queue, self.turns, self.limits
        )
        self.unlinked = Unlinked(self.cache, self.ownership, self.writeback)
        self.xattr_names = XattrNames(self.session, self.replies, self.cache)
        self.delegations = Delegations(
            session=self.session, leases=self.leases, replies=self.replies, cache=self.cache,
            ownership=self.ownership, limits=self.limits, invalidate_kernel=self._invalidate_kernel,
        )  # fmt: skip
        self.ownership.acquire_batch = self.delegations.take_inode
        self.queue.listener = self.delegations
        self.quotas = Quotas(self.session, self.router, self.replies, self.cache)
        self.local = LocalChanges(
            session=self.session, leases=self.leases, replies=self.replies, cache=self.cache,
            ownership=self.ownership, writeback=self.writeback, queue=self.queue,
            delegations=self.delegations, xattr_names=self.xattr_names, quotas=self.quotas,
            clock=self.clock, unlinked=self.unlinked, ordering=self.ordering,
        )  # fmt: skip
        self.locks = LockTable(
            session=self.session,
            replies=self.replies,
            ownership=self.ownership,
            limits=self.limits,
            ordering=self.ordering,
            programs=self.programs,
            tell_fates=self._tell_fates,
        )
        self.ownership.locks = self.locks
        self.idle_writes = IdleWrites(
            self.session, self.leases, self.ownership, self.delegations, self.locks
        )

    @property
    def turns(self) -> Turns:
        """The client's turns on the inodes that it shares with others."""
        return self.session.turns

    @functools.cached_property
    def receive_buffer(self) -> ReceiveBuffer:
        """The memory into which gateways receive writes."""
        bytes_max = self.limits.dirty + self.limits.receive_spare
        return ReceiveBuffer(request_bytes=self.limits.write, bytes_max=bytes_max)

    @functools.cached_property
    def recovery_log(self) -> RecoveryLog:
        """The record from which another process can continue this client; a mount starts it."""
        return RecoveryLog()

    @functools.cached_property
    def ledger(self) -> Ledger:
        """The reports of lost changes and locks that are due."""
        return Ledger(self._log_entry)

    def _log_entry(self, entry: Entry, subject: int, value: int, flags: int) -> None:
        if entry is Entry.PATH_LOST and self.router.level() < levels.LOST_PATHS:
            return
        if entry < Entry.STOPPED or self.programs.are_fenceable:  # release 1.0 knows no others
            self.recovery_log.put(entry, subject, value, flags)

    @functools.cached_property
    def programs(self) -> Programs:
        """The programs that hold locks, or have lost one."""
        return Programs(self.ledger, self.router.level, self._program_fenced)

    @functools.cached_property
    def idle_leases(self) -> IdleLeases:
        """Releases finished files that other clients are about to read."""
        return IdleLeases(self.ownership)

    @functools.cached_property
    def intents(self) -> Intents:
        """Predicts what else a lookup should fetch."""
        return Intents()

    @functools.cached_property
    def busy_directories(self) -> BusyDirectories:
        """Selects the directories that are not worth a lease."""
        return BusyDirectories()

    @functools.cached_property
    def layouts(self) -> KeptLayouts:
        """The layouts of files that are not open yet."""
        return KeptLayouts(self.cache)

    def count_io_error(self) -> None:
        """Count an I/O error that reached a program; a canary upgrade watches the total."""
        self.io_errors += 1

    async def start(self, nursery: trio.Nursery, session: int | None = None) -> None:
        """Obtain a session id unless one is given, and start the background tasks."""
        self.nursery = nursery
        if session is None:
            deadline = trio.current_time() + self.limits.timeout_s
            session = await new_session(self.router, self.name, deadline=deadline)
        await self.session.start(nursery, session)
        self.locks.start(nursery)
        self.writeback.start(nursery)
        self.space.start(nursery)
        self.quotas.start(nursery)
        nursery.start_soon(self._watch_cancellation)
        nursery.start_soon(self._trim_cache)
        nursery.start_soon(self.access_times.run)
        if self.limits.serves_programs:
            self.idle_writes.start(nursery)

    async def _trim_cache(self) -> None:
        async def step() -> None:
            self.cache.trim()
            self.delegations.kept.trim()

        await run_periodically(step, CACHE_TRIM_S, wait_first=True)

    async def close(self, *, timeout_s: float | None = None) -> None:
        """Commit all changes and end the session. The nursery may be cancelled afterwards.

        `timeout_s` is how long to retry while the cluster does not respond; the default is the
        operation timeout. Raises if any change could not be stored, including changes acknowledged
        earlier. Raises immediately if the nursery passed to `start` is already cancelled, because
        commits need its tasks.
        """
        timeout_s = self.limits.timeout_s if timeout_s is None else timeout_s
        error: CfsError | None = None
        self.ownership.salvage.expect_end()
        async with trio.open_nursery() as nursery:

            async def give_up() -> None:
                await self._ended.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(give_up)
            error = await self._store_all(trio.current_time() + timeout_s)
            await self.access_times.send(trio.current_time() + CLOSE_TIMEOUT_S)
            await self.session.end()
            nursery.cancel_scope.cancel()
        if self._ended.is_set() and (self.buffer.used or self.queue.length):
            error = Unavailable("the client was cancelled before it was closed")
        if error is None:
            await self.ownership.salvage.end_precaution()
        lost = len(self.ownership.losses)
        if error is None and lost:
            error = FsError(errno.EIO, f"changes to {lost} files or directories were lost")
        if error is not None:
            LOG.error("close_with_losses", bytes=self.buffer.used, lost=lost, error=str(error))
            raise error

    async def _store_all(self, deadline: float) -> CfsError | None:
        """Commit all changes, retrying transient errors until `deadline`; return any error."""
        while True:
            error: CfsError | None = None
            for store in (self.writeback.flush_all, self.queue.drained):
                try:
                    await store(deadline)
                except CfsError as failed:
                    error = error or failed
            transient = isinstance(error, Retryable | DeadlineExceeded)
            if not transient or trio.current_time() >= deadline:
                return error
            LOG.warning("close_waits", bytes=self.buffer.used, error=str(error))
            await trio.sleep(RETRY_S)

    async def _watch_cancellation(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            self._ended.set()

    @property
    def has_compounds(self) -> bool:
        """Whether the cluster's feature level allows compound requests."""
        return self.router.level() >= levels.COMPOUNDS

    def deadline(self) -> float:
        """Return the trio deadline for an operation that starts now."""
        return trio.current_time() + self.limits.call_s

    async def commit(self, ino: int) -> None:
        """Commit a file's dirty data, so that the next operation is ordered after it."""
        file = self.inodes.file(ino)
        if file is not None and file.unclean:
            await self.writeback.flush(file, self.deadline())

    # --- the `Holder` protocol

    def held(self, shard: int) -> list[Held]:
        """Return the leases held in a shard, including those that keep open files alive."""
        modes = {lease.ino: lease.modes for lease in self.cache.held(shard)}
        for file in self.ownership.files:
            if file.opens and file.inode.shard == shard and not file.inode.local_only:
                modes[file.ino] = modes.get(file.ino, 0) | Lease.OPEN
        return [Held(ino, int(mode)) for ino, mode in modes.items()]

    def reasserted(self, held: Iterable[Held], token: int) -> None:
        """Record the pins that a reassertion has registered, or ask again if one may have ended."""
        assert self.nursery is not None
        for ino in (lease.ino for lease in held if lease.modes & Lease.OPEN):
            file = self.inodes.file(ino)
            if file is None or not file.opens or file.inode.lease.is_current(token, 0):
                self.pinned_now(ino)
            elif not file.pinned:
                self.nursery.start_soon(self._pin_again, ino)

    def unpinned(self) -> tuple[int, ...] | None:
        """Return the open files that only a lease protects, or None if they are many."""
        inos = (file.ino for file in self.ownership.files if file.opens and not file.pinned)
        found = tuple(islice(inos, UNPINNED_MAX + 1))
        return found if len(found) <= UNPINNED_MAX else None

    def upload_report(self) -> dict[str, bool]:
        """Return `meta.Renew.uploads`."""
        if self.router.level() < levels.UPLOAD_REPORTS:
            return {}
        return self.uploads.progress() | dict.fromkeys(self.space.refusing(), True)

    async def woke_up(self) -> None:
        """Distrust all caches after a suspend, which the kernel has not counted against its own."""
        await self.kernel.drop_attributes(self.session.distrust())

    def is_open(self, ino: int) -> bool:
        """Return whether the inode is open on this client."""
        file = self.inodes.file(ino)
        return file is not None and file.opens > 0

    def lost(self, shard: int, inos: Collection[int]) -> None:
        """Invalidate the cached inodes whose leases were lost.

        Open ones are registered with their shards again.
        """
        assert self.nursery is not None
        for ino in inos:
            self.cache.forget(ino)
            self.locks.lease_lost(ino)
            self._invalidate_kernel(ino)
            if self.is_open(ino):
                self.nursery.start_soon(self._pin_again, ino)
        gone = set(inos)
        self.locks.changes.leases_lost(shard, gone)

        def refusal(waiting: PendingOp) -> FsError | None:
            is_unsafe = resizes(waiting.op) and waiting.op.ino in gone
            return (
                self._needs_lost_lease(waiting)
                if is_unsafe and not self._is_checked(waiting)
                else None
            )

        self.session.data_lane_of(shard).cancel(refusal)

    def _is_checked(self, waiting: PendingOp) -> bool:
        """Return whether the shard refuses a change if it is outdated."""
        has_version = waiting.op.ino in (waiting.versions or ())
        return has_version and self.router.level() >= levels.SILENT_SESSIONS

    def locks_revoked(self, shard: int, inos: Collection[int]) -> None:
        """Drop the locks on some files, and the pending operations that relied on them."""
        self.locks.revoked(inos)
        gone = set(inos)

        def refusal(waiting: PendingOp) -> FsError | None:
            op = waiting.op
            relied = isinstance(op, meta.Commit) or getattr(op, "ino", 0) in gone
            return self._needs_lost_lease(waiting) if relied else None

        self.session.data_lane_of(shard).cancel(refusal)

    def revoked(self, shard: int, unanswered: Sequence[Any]) -> None:
        """Drop the state cached under a shard's READ leases, which a leader has revoked.

        A file that an `unanswered` operation has created may have lost its lease too, so that lease
        is reasserted like any other.
        """
        for op in unanswered:
            if isinstance(op, meta.Create) and (inode := self.inodes.get(op.ino)) is not None:
                inode.local_only = False
        read = [held.ino for held in self.cache.held(shard) if not held.modes & Lease.WRITE]
        self.lost(shard, read)

    def expired(self, shard: int) -> None:
        """Drop cached state, open-file references and locks of a shard whose session expired."""
        for inode in self.cache.forget_shard(shard):
            self._invalidate_kernel(inode.ino)
        for file in self.ownership.files:
            if file.inode.shard == shard:
                file.pinned = False
        self.locks.expired(shard)
        self.locks.changes.leases_lost(shard)
        self.delegations.kept.clear()
        self.session.data_lane_of(shard).cancel(self._needs_lost_lease)
        for callback in self.on_expired:
            callback(shard)

    def _needs_lost_lease(self, waiting: PendingOp) -> FsError | None:
        """Return the error for a pending operation that is safe only under a lease that is lost.

        The shard itself refuses a commit without the lease. It would accept a truncation, which
        could destroy what another client has written since, the report of a lost local lock,
        and data that was written under a lost lock to a file whose creation is still queued.
        """
        op = waiting.op
        if resizes(op) and not self.inodes[op.ino].local_only:
            return FsError(errno.EIO, f"inode {op.ino}: the WRITE lease was lost while resizing")
        file = self.inodes.file(op.ino) if isinstance(op, meta.Commit) else None
        # The commit of a journal carries data that an fsync has acknowledged.
        is_forfeited = file is not None and not file.journal and file.fate.state is State.FORFEITED
        if (isinstance(op, meta.Lock) and op.held) or is_forfeited:
            return FsError(errno.EIO, f"inode {op.ino}: its locks were lost")
        return None

    def _program_fenced(self, program: int, cause: Cause) -> None:
        """Keep a fenced program's unstored changes from overtaking those of the next holder."""
        if cause.locked:
            self._tell_fates(lambda fate: fate.holder_stopped(program, cause.locked))
        else:
            self._tell_fates(lambda fate: fate.program_stopped(program, cause.change))
        self.session.cancel_program(program, cause.locked)

    def _tell_fates(self, event: Callable[[Fate], None]) -> None:
        """Pass the loss of a lock to all uncommitted data.

        A file whose data must be discarded stops using its lease. Its next use acquires the lease
        again, which discards the data and reports that.
        """
        for file in list(self.ownership.unclean):
            file.end_intake()
            event(file.fate)
            if file.verdict is Verdict.DISCARD and not file.suspect:
                self.cache.forget(file.ino)
                self._invalidate_kernel(file.ino)

    def loss_report(self) -> LossReport | None:
        """Return the summary of recently lost changes and locks."""
        return self.ownership.losses.summary()

    def touched(self, op: Any) -> Touched:
        """Return the directory entries and inodes that an operation changes."""
        return self.cache.touched(op)

    async def before_mutation(self, inos: Sequence[int]) -> None:
        """Drop the kernel's cached attributes of inodes that are about to change."""
        self.busy_directories.forget(inos)
        await self.kernel.drop_attributes(inos)

    def abandoned(self, op: Any) -> None:
        """Invalidate the cached state changed by an operation whose reply was never processed."""
        for ino in self.cache.invalidate(op):
            self._invalidate_kernel(ino)

    async def reopened(self, shard: int) -> None:
        """Register open files with a shard again after the expired session there was reopened."""
        for file in list(self.ownership.files):
            if file.opens and file.inode.shard == shard:
                await self._pin_again(file.ino)

    async def _pin_again(self, ino: int) -> None:
        try:
            await self.pin(ino, self.deadline())
        except CfsError as error:
            LOG.warning("pin_lost", ino=ino, error=str(error))

    async def pin(self, ino: int, deadline: float) -> None:
        """Register an inode as open with its metadata shard, retrying until that is certain.

        Raises ENOENT.
        """
        shard = self.inodes[ino].shard
        while True:
            with self.replies.request() as token:
                request = meta.GetAttr(
                    shard=shard, session=self.session.id, ino=ino, lease=int(Lease.OPEN)
                )
                reply = await self.session.read(shard, META_GETATTR, request, deadline=deadline)
                if reply.lease & Lease.OPEN and self.replies.passes(token, ino):
                    self.pinned_now(ino)
                    return
            await trio.sleep(0.01)

    def pinned_now(self, ino: int) -> None:
        """Record that a shard holds a file open for this client; undo that if it was closed."""
        self.session.drops.cancel(ino, Lease.OPEN)
        file = self.inodes.file(ino)
        if file is not None and file.opens:
            file.pinned = True
        else:
            self.session.drops.drop_pin(ino)

    async def _prepare_release(self, inos: Iterable[int]) -> None:
        closed = []
        async with trio.open_nursery() as nursery:
            for ino in inos:
                file = self.inodes.file(ino)
                if file is not None and file.opens:
                    nursery.start_soon(self.kernel.invalidate, ino)
                else:
                    closed.append(ino)
                if self.locks.has_state(ino):
                    nursery.start_soon(self.locks.give_up_lease, ino)
            await self.kernel.let_go(closed)

    def _invalidate_kernel(self, ino: int) -> None:
        try_start(self.nursery, self.kernel.invalidate, ino)
