"""Write-back: flushes dirty data to the cluster.

A file is flushed by the timer, when it or the buffer grows large, by fsync, by a lease recall, and
before an operation that must not survive a crash without the file's data. `flush_lock` allows one
flush per file at a time; commits of different files are batched into one Mutate in the shard's data
lane. A flush takes all dirty data and commits it at once. Large contiguous data is flushed by a
`Stream`, which also picks up new writes. From its second small `fsync` on, a file uses a `Journal`,
which makes data durable before it is committed.

When a flush fails, the data becomes dirty again. The timer retries after transient errors. A
permanent error loses the data: it is logged, and each open handle reports EIO at its next write,
fsync or close.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from functools import partial

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.journal import JournalId
from cfs.core.api.meta import Extent, ExtentKind, Lease
from cfs.core.data.chunking import CHUNK_BYTES_MAX
from cfs.core.errors import (
    CfsError,
    Condemned,
    DeadlineExceeded,
    FsError,
    Malformed,
    NoSpace,
    Refused,
)
from cfs.core.leases.fate import Verdict
from cfs.core.meta.extents import end_of
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.buffers.dirty import RUN_COST, Dirty
from cfs.fs.client.buffers.file import CommitState, File
from cfs.fs.client.buffers.journal import AGE_S_MAX, Journal
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.space import Space
from cfs.fs.client.buffers.stream import STREAM_BYTES_MIN, Stream
from cfs.fs.client.buffers.volume_space import VolumeSpace
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.limits import Limits
from cfs.fs.client.ports import Uploads
from cfs.fs.client.receive_buffer import ReceiveBuffer
from cfs.fs.client.shards.lane import Lane, PendingOp, PiggybackedSetAttr, Reclaim
from cfs.fs.client.shards.router import Router
from cfs.fs.client.shards.session import RetryLimit, Session
from cfs.fs.data.source import Run
from cfs.net.activity import current_activity
from cfs.net.log import LOG
from cfs.net.periodic import pause_or_rest
from cfs.net.tasks import run_all

TRIM_S = 1.0
"""How long receive buffers are kept for a writer that waits for its next turn or file."""
RETRY_S = 0.5
"""Delay before retrying a flush that failed with a transient error."""


class Writeback:
    """Flushes the dirty data of one client."""

    def __init__(
        self,
        *,
        session: Session,
        leases: Leases,
        cache: Cache,
        ownership: Ownership,
        replies: Replies,
        buffer: Buffer,
        receive_buffer: ReceiveBuffer,
        space: Space,
        volume_space: VolumeSpace,
        uploads: Uploads,
        router: Router,
        limits: Limits,
    ) -> None:
        self._session = session
        self._leases = leases
        self._cache = cache
        self._ownership = ownership
        self._unclean = ownership.unclean
        self._replies = replies
        self._buffer = buffer
        self._limits = limits
        self._receive_buffer = receive_buffer
        self._space = space
        self._volume_space = volume_space
        self._uploads = uploads
        self._router = router
        self._kick = trio.Event()
        self._flushing: set[File] = set()
        self._claimed: set[File] = set()
        """The files that a call of `flush_each` is flushing."""
        self._due: deque[tuple[File, bool]] = deque()
        """The queue of files that wait for a background flush.

        Each comes with whether its partial last chunk may stay dirty.
        """
        self._flushers = 0
        self._dirtied_at = -math.inf
        self._activity = current_activity()
        self.native_bytes = 0
        """The bytes of the large writes that the native engine acknowledged."""
        self.native_records = 0
        """The number of journal records that the native engine made durable."""

    def start(self, nursery: trio.Nursery) -> None:
        """Start the background flush timer."""
        self._nursery = nursery
        nursery.start_soon(self._run)

    # --- dirty bytes

    def wrote(self, file: File, change: int, *, at_risk: bool = True) -> None:
        """Register a written file for write-back, and add `change` bytes to the dirty total.

        The data is `at_risk` unless its writer sends it again if this process is killed.
        """
        self._buffer.add(change)
        if at_risk:
            self._ownership.recovery_log.dirtied(file.ino)
        if file.volume:
            self._volume_space.accepted(file.volume, change)
        if self._session.turns.shared:
            self._session.turns.wrote(file.ino, file.held)
        if file not in self._unclean:
            file.dirty_since = self._dirtied_at = trio.current_time()
            self._unclean[file] = None
            self._activity.note()
        if file.stream is not None:
            file.stream.wrote()
        elif file.dirty.size >= self._limits.flush_at or self._buffer.under_pressure:
            self._kick.set()

    def flush_soon(self, files: Iterable[File]) -> None:
        """Start to flush files in the background now, whatever their age."""
        for file in files:
            file.dirty_since = -math.inf
        self._kick.set()

    def hurry(self, file: File) -> None:
        """Send a file's commit now if it is queued among lazy operations."""
        if file.commit_queued and file.flushing is not None:
            lane = self._session.trusted_lane(file.inode.shard)
            if lane is not None:
                lane.hurry()

    def cut(self, change: int) -> None:
        """Update the client's dirty-memory total after dirty data was discarded.

        `change` is the change in memory use.
        """
        self._buffer.add(change)

    async def sync(self, file: File, deadline: float) -> None:
        """Return once every byte written before the call is durable. Raises as `flush`."""
        file.end_intake()
        written_ns = file.written_ns
        if file.journal is not None and file.journal.closing is not None:
            await self._end_journal(file.journal, deadline)
        journal = file.journal or self._begin_journal(file)
        if journal is None or not await self._record(file, journal):
            epoch, errors = file.inode.epoch, file.error_count
            await self.flush(file, deadline, synced=True)
            if errors == file.error_count:
                file.synced_epoch = epoch
        elif not file.dirty and file.written_ns == written_ns:
            self._ownership.recovery_log.cleaned(file.ino)  # the journal has it all

    async def flush(
        self,
        file: File,
        deadline: float,
        *,
        synced: bool = False,
        hold_tail: bool = False,
        for_recall: bool = False,
        follow: PiggybackedSetAttr | None = None,
    ) -> None:
        """Upload and commit all data written to a file before the call.

        With `hold_tail`, a partial last chunk may stay dirty.

        `follow` is sent directly after the commit of a small file, in the same round trip. Raises
        the commit's error; unless that is permanent, the data is dirty again. With `for_recall`, a
        lost lease ends the flush and leaves the data suspect.
        """
        file.end_intake()
        if file.journal is not None:
            await self._end_journal(file.journal, deadline)
        self.hurry(file)
        retries = RetryLimit(self._session, self._limits.timeout_s)
        while file.unclean:
            if not file.inode.modes & Lease.WRITE:
                if for_recall:
                    return
                await self._acquire(file, deadline)
                continue
            try:
                async with file.flush_lock:
                    await self.flush_held(
                        file, deadline, synced=synced, hold_tail=hold_tail, follow=follow
                    )
                    if file.inode.modes & Lease.WRITE:
                        break
            except NoSpace:
                if not synced or trio.current_time() + RETRY_S > deadline or retries.is_reached():
                    raise
                await trio.sleep(RETRY_S)  # accepted data must be stored: wait for GC
        self._ownership.settle(file)

    async def _acquire(self, file: File, deadline: float) -> None:
        """Reacquire a file's WRITE lease to flush it; drop its dirty data if the file is gone."""
        try:
            await self._ownership.acquire(file, deadline)
        except FsError as error:
            if error.errno == errno.ENOENT:
                self._handle_failure(file, error)
            raise

    async def flush_held(
        self,
        file: File,
        deadline: float,
        *,
        synced: bool = False,
        hold_tail: bool = False,
        follow: PiggybackedSetAttr | None = None,
    ) -> None:
        """Flush a file's dirty data; the caller holds the file's flush lock.

        Returns early if the WRITE lease is lost.
        """
        file.end_intake()
        avoid: tuple[bytes, ...] = ()
        while file.dirty and file.inode.modes & Lease.WRITE:
            try:
                least = CHUNK_BYTES_MAX + 1 if hold_tail else STREAM_BYTES_MIN
                if file.dirty.size >= min(least, STREAM_BYTES_MIN) and file.dirty.gapless:
                    until = None if hold_tail else file.dirty.end
                    await self._stream(file, deadline, until=until, avoid=avoid)
                else:
                    await self._flush_once(
                        file, deadline, synced=synced, avoid=avoid, follow=follow
                    )
            except Condemned as error:
                avoid += tuple(error.detail.get("segments", ()))
                self._uploads.forget(avoid)
            else:
                return

    async def _flush_once(
        self,
        file: File,
        deadline: float,
        *,
        synced: bool,
        avoid: tuple[bytes, ...],
        follow: PiggybackedSetAttr | None,
    ) -> None:
        taken, size = self._take(file), file.size
        try:
            began = trio.current_time()
            new = await self._upload(file, taken, synced=synced, avoid=avoid)
            deadline += trio.current_time() - began  # the upload must not have been in vain
            commit = _commit(file, new, size)
            with self._replies.request() as token:
                lane = await self._commit_lane(file, deadline)
                # Chain with the queued operations of a new file, so they share one log entry.
                inline = all(e.kind is not ExtentKind.CHUNK for e in new)
                chained = inline and _has_queued_changes(file)
                waiting = self._enqueue(file, lane, commit, chained=chained)
                if follow is not None and file.size <= self._limits.inline:
                    follow.begin(lane)
                attr = (await file.await_change(lane, waiting, deadline))[0]
                self._cache.store_change(attr, token)
        except BaseException as error:
            if self._put_back(file, error):
                return
            raise
        self._committed(file, list(waiting.op.extents), attr)

    async def _stream(
        self, file: File, deadline: float, *, until: int | None, avoid: tuple[bytes, ...]
    ) -> None:
        """Flush a file's dirty data, including data that is written during the flush.

        Each commit gets a fresh deadline, however long the upload takes.
        """
        left_s = deadline - trio.current_time()
        if until is None:
            left_s = max(left_s, self._limits.timeout_s)

        async def commit(extents: list[Extent], taken: Dirty) -> None:
            op = _commit(file, extents)
            latest = trio.current_time() + left_s
            with self._replies.request() as token:
                lane = await self._commit_lane(file, latest)
                attr = (await file.await_change(lane, lane.enqueue(op), latest))[0]
                self._cache.store_change(attr, token)
            before, size = taken.cost, taken.size
            taken.cut(taken.start, end_of(extents))
            self._buffer.add(taken.cost - before)
            self._space.stored(size - taken.size)
            self._volume_space.stored(file.volume, size - taken.size)
            file.committed(extents, attr)

        stream = file.stream = Stream(file, commit, self._buffer.add, until)
        sent_end = file.dirty.end
        file.begin_flush(stream.taken)
        try:
            await stream.run(self._uploads, avoid)
        except BaseException as error:
            if self._put_back(file, error):
                return
            raise
        finally:
            file.stream = None
        if not stream.taken and file.dirty.start >= sent_end:
            file.fate.stored()
        self._buffer.add(file.put_back())  # the tail
        self._cleaned(file)

    async def _commit_lane(self, file: File, deadline: float) -> Lane:
        """Return the lane for a file's commit. Raises ESTALE if its data must be discarded."""
        lane = await self._session.data_lane(file.inode.shard, deadline)
        if file.verdict is Verdict.DISCARD:
            raise FsError(errno.ESTALE, f"inode {file.ino}: its locks were lost")
        return lane

    def queue_commit(
        self, file: File, *, awaited: bool, on_reply: Callable[[PendingOp], None] | None = None
    ) -> bool:
        """Queue the commit of a small file's dirty data ahead of a dependent operation.

        `awaited` means that the operation must not run without the data, and would otherwise wait
        for a flush, which raises the size limit. Returns False if the caller must flush instead,
        and True if no unqueued data remains.
        """
        file.end_intake()
        if file.journal is not None:
            file.journal.close()
            return file.journal.whole and not file.dirty
        if file.flushing is not None:
            is_ahead = file.commit is CommitState.CHAINED if awaited else file.commit_queued
            return is_ahead and not file.dirty
        if not file.dirty:
            return True
        lane = self._session.trusted_lane(file.inode.shard)
        longest = self._limits.inline_awaited if awaited else self._limits.inline
        if lane is None or file.size > longest or not file.inode.writable:
            return False
        if (locks := file.fate.tenure.files) and not locks <= self._session.own_locks():
            return False  # the operation would be lost with a lock that is not its own
        try:
            file.flush_lock.acquire_nowait()
        except trio.WouldBlock:
            return False
        commit = _commit(file, self._inline(file, self._take(file)), file.size)
        token = self._replies.begin()
        waiting = self._enqueue(file, lane, commit, chained=True, lazy=True, on_reply=on_reply)
        self._nursery.start_soon(self._finish_queued_commit, file, lane, waiting, token)
        return True

    def _enqueue(
        self,
        file: File,
        lane: Lane,
        commit: meta.Commit,
        *,
        chained: bool,
        lazy: bool = False,
        on_reply: Callable[[PendingOp], None] | None = None,
    ) -> PendingOp:
        """Put the commit of the data being flushed into its lane."""

        def replied(waiting: PendingOp) -> None:
            if waiting.failure is not None:  # from now on, removals must wait for the file again
                if file.commit is CommitState.CHAINED:
                    file.commit = CommitState.QUEUED
                if file.was_closed:
                    self._ownership.closed.setdefault(file, trio.current_time())
            if on_reply is not None:
                on_reply(waiting)

        tenure = file.fate.tenure
        waiting = lane.enqueue(commit, chained=chained, lazy=lazy, on_reply=replied, tenure=tenure)
        waiting.writers = file.writers
        attr = file.inode.attr
        if chained and attr is not None and self._router.level() >= levels.SILENT_SESSIONS:
            waiting.reclaim = Reclaim(attr.version, partial(self._has_kept_locks, file))
        if chained:
            waiting.reencrypt = partial(self._reencrypted, file, commit)
        file.commit = CommitState.CHAINED if chained else CommitState.QUEUED
        return waiting

    def _reencrypted(self, file: File, commit: meta.Commit) -> meta.Commit:
        assert file.flushing is not None
        return replace(commit, extents=tuple(self._inline(file, file.flushing)))

    async def _has_kept_locks(self, file: File) -> bool:
        """Return whether the locks of a file's dirty data allow storing it under a new lease."""
        try:
            await self._ownership.locks.reach_shards(file.fate, math.inf)
        except CfsError:
            return False
        await file.renew_mandates(math.inf)
        return file.is_mandated and file.fate.verdict(is_leased=False) is Verdict.WAIT

    async def _finish_queued_commit(
        self, file: File, lane: Lane, waiting: PendingOp, token: int
    ) -> None:
        """Finish a file's flush when its queued metadata commit is answered.

        The flush lock is released afterwards.
        """
        try:
            _, result = await lane.result(waiting, deadline=math.inf)
            self._cache.store_change(result.attrs[0], token)
            self._committed(file, list(waiting.op.extents), result.attrs[0])
        except BaseException as error:
            if file.journal is not None and _is_stale(error):
                self._replayed(file, file.journal)
            self._put_back(file, error)
            if not isinstance(error, CfsError):
                raise
        finally:
            self._replies.end(token)
            file.flush_lock.release()
            self._ownership.settle(file)

    def small(self, file: File) -> bool:
        """Return whether a file is small enough to be stored inline in the metadata."""
        return file.size <= self._limits.inline

    def _take(self, file: File) -> Dirty:
        taken, file.dirty = file.dirty, Dirty()
        file.begin_flush(taken)
        return taken

    def _put_back(self, file: File, error: BaseException) -> bool:
        """After a failed flush, mark the file's data as dirty again or discard it.

        Returns True if the lease was lost.
        """
        file.end_intake()
        self._buffer.add(file.put_back())
        file.synced_epoch = -1
        if _is_stale(error):
            self._cache.forget(file.ino)  # acquire the lease again and compare versions
            return True
        self._handle_failure(file, error)
        return False

    def _committed(self, file: File, new: list[Extent], attr: meta.Attr) -> None:
        self._ownership.check_name(file, attr)  # a commit can take its lease back itself
        taken, file.flushing = file.flushing, None
        assert taken is not None
        file.committed(new, attr)
        file.fate.stored()
        self._buffer.add(-taken.cost)
        self._space.stored(taken.size)
        self._volume_space.stored(file.volume, taken.size)
        self._cleaned(file)

    def _cleaned(self, file: File) -> None:
        """Update the set of dirty files after a completed flush."""
        file.end_intake()
        if not file.dirty:
            self._ownership.mark_clean(file)
        else:
            file.dirty_since = trio.current_time()

    async def _upload(
        self, file: File, taken: Dirty, *, synced: bool, avoid: tuple[bytes, ...]
    ) -> list[Extent]:
        small = file.size <= self._limits.inline
        if small or (synced and taken.size - taken.holes <= self._limits.inline_awaited):
            return self._inline(file, taken)
        with ExitStack() as stack:
            # A finished upload may linger in a reference cycle and must not retain the data.
            views = [(at, stack.enter_context(memoryview(data))) for at, data in taken.joined()]
            runs = [Run(offset, view) for offset, view in views]
            lists = (
                await self._uploads.write(
                    runs, avoid=avoid, storage_class=file.storage_class, volume=file.volume
                )
                if runs
                else []
            )
        return taken.with_holes([extent for run in lists for extent in run])

    def _inline(self, file: File, taken: Dirty) -> list[Extent]:
        step = max(self._limits.inline, self._limits.inline_awaited)
        extents = [
            self._uploads.inline(offset + at, bytes(run[at : at + step]), file.volume)
            for offset, run in taken.joined()
            for at in range(0, len(run), step)
        ]
        return taken.with_holes(extents)

    def _handle_failure(self, file: File, error: BaseException) -> None:
        """Schedule a retry after a failed flush, or discard the data on a permanent error."""
        file.flush_after = trio.current_time() + RETRY_S
        match error:
            case NoSpace():
                self._space.refused(file.storage_class)
            case FsError() | Refused() | Malformed():
                if error.errno == errno.ENOSPC:
                    self._space.refused(file.storage_class)
                    return
                if file.handle_count or file.was_named or error.errno != errno.ENOENT:
                    self._ownership.fail(file, error)
                self._ownership.discard(file)
                # the kernel may have cached the uncommitted size
                self._nursery.start_soon(self._leases.let_go, [file.ino])
            case CfsError():
                LOG.warning("flush_failed", ino=file.ino, error=str(error))
            case _:
                pass

    async def flush_all(self, deadline: float) -> None:
        """Commit the dirty data of all files. Raises the first error after trying them all."""

        async def flush_file(file: File) -> None:
            try:
                await self.flush(file, deadline, synced=True)
            except FsError as error:
                if error.errno != errno.ENOENT or file.handle_count:  # else closed and deleted
                    raise

        await self.flush_each(flush_file, list(self._unclean))

    async def flush_each(self, flush: Callable[[File], Awaitable[None]], files: list[File]) -> None:
        """Call `flush` on each file that is still dirty; raise the first CfsError at the end.

        Files that another call is flushing come last, when most of them are clean. Otherwise a
        thousand callers with a thousand dirty files would start a million tasks.
        """

        async def flush_claimed(file: File) -> None:
            await flush(file)
            self._claimed.discard(file)

        failures: list[CfsError] = []  # a variable would form a cycle with the traceback
        while files:
            free = [file for file in files if file not in self._claimed]
            batch = dict.fromkeys(free or files[-1:])
            self._claimed.update(free)
            try:
                await run_all(flush_claimed, batch)
            except CfsError as error:
                failures = failures or [error]
            finally:
                self._claimed.difference_update(free)
            files = [file for file in files if file in self._unclean and file not in batch]
        if failures:
            raise failures.pop()

    # --- journals

    def idle_journal(self, file: File) -> Journal | None:
        """Return a file's journal if it can take a record at once and no other flush is running."""
        journal = file.journal
        if journal is None or journal.closing is not None or journal.lock.taken:
            return None
        idle = journal.whole and not self._flushing
        return journal if idle and self._may_record(file) else None

    def _may_record(self, file: File) -> bool:
        """Return whether an fsync can use the file's write-ahead journal instead of a flush.

        The dirty data must fit one journal write and await no earlier operation.
        """
        lane = self._session.trusted_lane(file.inode.shard)
        return (
            file.synced_epoch == file.inode.epoch
            and file.inode.writable
            and file.dirty.cost - file.dirty.holes <= self._limits.inline_awaited + RUN_COST
            and lane is not None
            and lane.may_be_passed
        )

    def _begin_journal(self, file: File) -> Journal | None:
        """Open a file's write-ahead journal for fsync, if it can be written without waiting."""
        shard = self._session.shard_state(file.inode.shard)
        if shard is None or self._router.level() < levels.JOURNALS:
            return None
        if not file.dirty or file.flush_lock.taken or not self._may_record(file):
            return None
        file.begin_flush(taken := Dirty())

        def commit() -> PendingOp:
            file.commit = CommitState.QUEUED
            return shard.data.enqueue(_commit(file, self._inline(file, taken)))

        name = JournalId(
            session=self._session.id,
            opened=shard.opened,
            ino=file.ino,
            data_version=file.base_version,
        )
        journal = file.journal = Journal(name, at=shard.at, router=self._router, commit=commit)
        file.flush_lock.acquire_nowait()
        file.flush_lock.on_wanted = journal.close
        self._nursery.start_soon(
            self._run_journal, file, journal, shard.data, self._replies.begin()
        )
        return journal

    async def _record(self, file: File, journal: Journal) -> bool:
        """Write the dirty data to the file's fsync journal.

        Return False if it must be flushed instead.
        """
        await journal.lock.acquire()
        try:
            if journal.closing is not None:
                return False
            if file.flushing and not self._may_record(file):
                return False
            if not file.dirty:
                return True
            commit = _commit(file, self._inline(file, file.dirty))
            self._buffer.add(file.flush_more())
            return await journal.add(commit)
        finally:
            journal.lock.release()

    async def _run_journal(self, file: File, journal: Journal, lane: Lane, token: int) -> None:
        try:
            with trio.move_on_after(AGE_S_MAX):
                await journal.closed.wait()
            await self._finish_queued_commit(file, lane, journal.close(), token)
        finally:
            file.journal = None
            journal.ended.set()

    async def _end_journal(self, journal: Journal, deadline: float) -> None:
        journal.close()
        with trio.move_on_at(deadline):
            await journal.ended.wait()
            return
        raise DeadlineExceeded(
            f"inode {journal.name.ino}: timed out waiting for its metadata shard"
        )

    def _replayed(self, file: File, journal: Journal) -> None:
        """Update a file whose fsync journal the metadata shard replayed after a lease loss."""
        assert file.flushing is not None
        self._ownership.legacy.journal_ended(file, journal)
        if journal.whole:
            file.base_size = max(file.base_size, file.flushing.end)
            file.changes += 1
            self._buffer.add(-file.flushing.cost)
            file.flushing = Dirty()
            file.fate.stored()

    # --- the timer

    async def _run(self) -> None:
        while True:
            with pause_or_rest(self._limits.flush_every_s, rests=self._has_nothing):
                await self._kick.wait()
            self._kick = trio.Event()
            now = trio.current_time()
            for file in list(self._unclean):
                self._start_if_due(file, now)
            if not self._unclean and now >= self._dirtied_at + TRIM_S:
                self._receive_buffer.trim()
            self._leases.send(self._nursery)
            if self._kick.is_set():  # pressure on files that are being flushed already
                await trio.sleep(0.002)

    def _has_nothing(self) -> bool:
        return not (self._unclean or self._leases.has_releases)

    def _start_if_due(self, file: File, now: float) -> None:
        if file in self._flushing or now < file.flush_after:
            return
        if not file.unclean:
            self._ownership.mark_clean(file)
            self._ownership.settle(file)
            return
        large = file.dirty.size >= self._limits.flush_at
        old = now - file.dirty_since >= self._limits.flush_age_s
        if large or old or self._buffer.under_pressure:
            self._flushing.add(file)
            goes_on = large or (file.handle_count > 0 and self._buffer.awaits_link)
            self._due.append((file, goes_on and not old))
            if self._flushers < self._limits.flushes_of(file.size):
                self._flushers += 1
                self._nursery.start_soon(self._flush_due)

    async def _flush_due(self) -> None:
        while self._due and self._flushers <= self._limits.flushes_of(self._due[0][0].size):
            file, hold_tail = self._due.popleft()
            try:
                await self.flush(
                    file,
                    trio.current_time() + self._limits.call_s,
                    hold_tail=hold_tail and file.size > self._limits.inline,
                )
            except CfsError as error:
                LOG.debug("flush_put_off", ino=file.ino, error=str(error))
                self._ownership.settle(file)  # its data may have been discarded
            self._flushing.discard(file)
        self._flushers -= 1


def _commit(file: File, extents: list[Extent], size: int | None = None) -> meta.Commit:
    """Build a commit with the file's current times, which may have been set since the write."""
    return meta.Commit(
        ino=file.ino,
        extents=tuple(extents),
        size=size,
        mtime_ns=file.mtime_ns,
        ctime_ns=file.written_ns,
    )


def _has_queued_changes(file: File) -> bool:
    """Return whether a file has queued operations and still exists after them."""
    inode = file.inode
    return inode.pending is not None and (inode.attr is None or inode.attr.nlink > 0)


def _is_stale(error: BaseException) -> bool:
    """Return whether a commit failed because its lease was lost."""
    return isinstance(error, FsError) and error.errno == errno.ESTALE
