"""Brings dirty bytes to the cluster.

A file is flushed by the timer, when it or the buffer grows large, by fsync, by a recall, and
before an operation that must not survive without its bytes. One flush of a file at a time
(`flush_lock`); commits of different files gather into one Mutate in the shard's data lane. A flush
takes all dirty bytes there are, and commits them at once; where they are many and without gaps it
is a `Stream`, which goes on with what is written meanwhile. From its second small `fsync` on
a file has a `Journal`, which makes bytes durable before they are committed.

When a flush fails the bytes are dirty again. What may pass is tried again by the timer; what is
final loses them, loudly: logged, and EIO at the next write, fsync and close of every open file.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from contextlib import ExitStack

import structlog
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.journal import JournalId
from cfs.core.api.meta import Extent, ExtentKind, Lease
from cfs.core.errors import (
    CfsError,
    Condemned,
    DeadlineExceeded,
    FsError,
    Malformed,
    NoSpace,
    Refused,
)
from cfs.core.meta.extents import end_of
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.buffers.dirty import RUN_COST, Dirty
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.journal import AGE_S_MAX, Journal
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.space import Space
from cfs.fs.client.buffers.stream import STREAM_BYTES_MIN, Stream
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.landing import Landing
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.limits import Limits
from cfs.fs.client.ports import Uploads
from cfs.fs.client.shards.lane import Follow, Lane, Waiting
from cfs.fs.client.shards.router import Router
from cfs.fs.client.shards.session import Session
from cfs.fs.data.source import Run
from cfs.net.tasks import run_all

_LOG = structlog.get_logger()

RETRY_S = 0.5
"""Pause after a flush that failed for a reason that may pass."""


class Writeback:
    """The flusher of one client."""

    def __init__(
        self,
        *,
        session: Session,
        leases: Leases,
        cache: Cache,
        ownership: Ownership,
        fences: Fences,
        buffer: Buffer,
        landing: Landing,
        space: Space,
        uploads: Uploads,
        router: Router,
        limits: Limits,
    ) -> None:
        self._session = session
        self._leases = leases
        self._cache = cache
        self._ownership = ownership
        self._unclean = ownership.unclean
        self._fences = fences
        self._buffer = buffer
        self._limits = limits
        self._landing = landing
        self._space = space
        self._uploads = uploads
        self._router = router
        self._kick = trio.Event()
        self._flushing: set[File] = set()
        self._due: deque[tuple[File, bool]] = deque()
        """Files that wait for a flusher, and whether their last bytes may wait longer."""
        self._flushers = 0

    def start(self, nursery: trio.Nursery) -> None:
        """Begin to flush."""
        self._nursery = nursery
        nursery.start_soon(self._run)

    # --- dirty bytes

    def wrote(self, file: File, change: int) -> None:
        """Note that `file` was written to and holds `change` more bytes."""
        self._buffer.add(change)
        if file not in self._unclean:
            file.dirty_since = trio.current_time()
            self._unclean[file] = None
        if file.stream is not None:
            file.stream.wrote()
        elif file.dirty.size >= self._limits.flush_at or self._buffer.pressed:
            self._kick.set()

    def cut(self, change: int) -> None:
        """Note that dirty bytes were forgotten."""
        self._buffer.add(change)

    async def sync(self, file: File, deadline: float) -> None:
        """Return once every byte written before the call is durable. Raises as `flush`."""
        if file.journal is not None and file.journal.closing is not None:
            await self._end_journal(file.journal, deadline)
        journal = file.journal or self._begin_journal(file)
        if journal is None or not await self._record(file, journal):
            epoch, errors = file.inode.epoch, file.error_count
            await self.flush(file, deadline, synced=True)
            if errors == file.error_count:
                file.synced_epoch = epoch

    async def flush(
        self, file: File, deadline: float, *, synced: bool = False, hold_tail: bool = False,
        for_recall: bool = False, follow: Follow | None = None,
    ) -> None:  # fmt: skip
        """Return once every byte written before the call is committed (but a held tail).

        `follow` is sent right behind the commit of a small file, in the same round.

        Raises what the commit met: the bytes are dirty again unless it is final. For a recall it
        returns, the bytes suspect, when the lease turns out to be gone.
        """
        if file.journal is not None:
            await self._end_journal(file.journal, deadline)
        if file.in_line and file.flushing is not None:  # behind operations that have time
            lane = self._session.trusted_lane(file.inode.shard)
            if lane is not None:
                lane.hurry()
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
                        return
            except NoSpace:
                if not synced or trio.current_time() + RETRY_S > deadline:
                    raise
                await trio.sleep(RETRY_S)  # it was accepted: garbage is being freed for it

    async def _acquire(self, file: File, deadline: float) -> None:
        """Take the WRITE lease again for a flush; the data of a reclaimed inode is dropped."""
        try:
            await self._ownership.acquire(file, deadline)
        except FsError as error:
            if error.errno == errno.ENOENT:
                self._judge(file, error)
            raise

    async def flush_held(
        self, file: File, deadline: float, *, synced: bool = False, hold_tail: bool = False,
        follow: Follow | None = None,
    ) -> None:  # fmt: skip
        """As `flush`, for who holds the file's lock; returns when the WRITE lease is gone."""
        avoid: tuple[bytes, ...] = ()
        while file.dirty and file.inode.modes & Lease.WRITE:
            try:
                if file.dirty.size >= STREAM_BYTES_MIN and file.dirty.gapless:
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
        follow: Follow | None,
    ) -> None:
        taken, size = self._take(file), file.size
        try:
            new = await self._upload(file, taken, synced=synced, avoid=avoid)
            commit = _commit(file, new, size)
            with self._fences.request() as token:
                lane = await self._session.data_lane(file.inode.shard, deadline)
                # with the operations in line for a file just made: one entry of the log for all
                inline = all(e.kind is not ExtentKind.CHUNK for e in new)
                waiting = lane.enqueue(commit, chained=inline and _is_being_made(file))
                file.in_line = True
                if follow is not None and file.size <= self._limits.inline:
                    follow.begin(lane)
                _, result = await lane.answer(waiting, deadline=deadline)
                attr = result.attrs[0]
                self._cache.learn_change(attr, token)
        except BaseException as error:
            if self._put_back(file, error):
                return
            raise
        self._landed(file, new, attr)

    async def _stream(
        self, file: File, deadline: float, *, until: int | None, avoid: tuple[bytes, ...]
    ) -> None:
        """Flush as a stream; without `until` its commits have time as they come."""

        async def commit(extents: list[Extent], taken: Dirty) -> None:
            op = _commit(file, extents)
            latest = deadline
            if until is None:
                latest = trio.current_time() + self._limits.patience_s
            with self._fences.request() as token:
                lane = await self._session.data_lane(file.inode.shard, latest)
                _, result = await lane.answer(lane.enqueue(op), deadline=latest)
                self._cache.learn_change(result.attrs[0], token)
            before, size = taken.cost, taken.size
            taken.cut(taken.start, end_of(extents))
            self._buffer.add(taken.cost - before)
            self._space.stored(size - taken.size)
            file.committed(extents, result.attrs[0])

        stream = file.stream = Stream(file, commit, self._buffer.add, until)
        file.flushing = stream.taken
        file.in_line = False
        try:
            await stream.run(self._uploads, avoid)
        except BaseException as error:
            if self._put_back(file, error):
                return
            raise
        finally:
            file.stream = None
        self._buffer.add(file.put_back())  # the tail
        self._cleaned(file)

    def commit_ahead(self, file: File, *, awaited: bool) -> bool:
        """Put a small file's dirty bytes in line for an operation that follows at once.

        `awaited`: it would wait for them. False: flush them. True too if there are none left.
        """
        if file.journal is not None:
            file.journal.close()
            return file.journal.whole and not file.dirty
        if file.flushing is not None:
            return file.in_line and not file.dirty
        if not file.dirty:
            return True
        lane = self._session.trusted_lane(file.inode.shard)
        longest = self._limits.inline_awaited if awaited else self._limits.inline
        if lane is None or file.size > longest or not file.inode.writable:
            return False
        try:
            file.flush_lock.acquire_nowait()
        except trio.WouldBlock:
            return False
        commit = _commit(file, self._inline(self._take(file)), file.size)
        token = self._fences.begin()
        waiting = lane.enqueue(commit, chained=True, lazy=True)
        file.in_line = True
        self._nursery.start_soon(self._finish_ahead, file, lane, waiting, token)
        return True

    async def _finish_ahead(self, file: File, lane: Lane, waiting: Waiting, token: int) -> None:
        """Take in the answer to the commit of `flushing`, and let go of the file's lock."""
        try:
            _, result = await lane.answer(waiting, deadline=math.inf)
            self._cache.learn_change(result.attrs[0], token)
            self._landed(file, list(waiting.op.extents), result.attrs[0])
        except BaseException as error:
            if file.journal is not None and _is_stale(error):
                self._replayed(file, file.journal)
            self._put_back(file, error)
            if not isinstance(error, CfsError):
                raise
        finally:
            self._fences.end(token)
            file.flush_lock.release()
            self._ownership.settle(file)

    def small(self, file: File) -> bool:
        """Tell whether a file travels in the metadata entry."""
        return file.size <= self._limits.inline

    def _take(self, file: File) -> Dirty:
        taken = file.flushing = file.dirty
        file.dirty = Dirty()
        file.in_line = False
        return taken

    def _put_back(self, file: File, error: BaseException) -> bool:
        """Make what was not committed dirty again, or lost; True: with another lease it may go."""
        self._buffer.add(file.put_back())
        file.synced_epoch = -1
        if _is_stale(error):
            self._cache.forget(file.ino)  # the lease is gone: take it again, and compare
            return True
        self._judge(file, error)
        return False

    def _landed(self, file: File, new: list[Extent], attr: meta.Attr) -> None:
        taken, file.flushing = file.flushing, None
        assert taken is not None
        file.committed(new, attr)
        self._buffer.add(-taken.cost)
        self._space.stored(taken.size)
        self._cleaned(file)

    def _cleaned(self, file: File) -> None:
        """Note that everything taken is committed."""
        if not file.dirty:
            self._unclean.pop(file, None)
        else:
            file.dirty_since = trio.current_time()

    async def _upload(
        self, file: File, taken: Dirty, *, synced: bool, avoid: tuple[bytes, ...]
    ) -> list[Extent]:
        small = file.size <= self._limits.inline
        if small or (synced and taken.size - taken.holes <= self._limits.inline_awaited):
            return self._inline(taken)
        with ExitStack() as ends:
            # an upload that ended may lie in a cycle for long: it must not hold the bytes
            views = [(at, ends.enter_context(memoryview(data))) for at, data in taken.joined()]
            runs = [Run(offset, view) for offset, view in views]
            lists = await self._uploads.write(runs, avoid=avoid) if runs else []
        return taken.with_holes([extent for run in lists for extent in run])

    def _inline(self, taken: Dirty) -> list[Extent]:
        step = max(self._limits.inline, self._limits.inline_awaited)
        extents = [
            self._uploads.inline(offset + at, bytes(run[at : at + step]))
            for offset, run in taken.joined()
            for at in range(0, len(run), step)
        ]
        return taken.with_holes(extents)

    def _judge(self, file: File, error: BaseException) -> None:
        """Decide what a failed flush means for the bytes."""
        file.flush_after = trio.current_time() + RETRY_S
        match error:
            case NoSpace():
                self._space.refused()
            case FsError() | Refused() | Malformed():
                if error.errno == errno.ENOSPC:
                    self._space.refused()
                    return
                if file.opens or error.errno != errno.ENOENT:
                    self._ownership.fail(file, error)
                self._ownership.discard(file)
                # the kernel may have its size
                self._nursery.start_soon(self._leases.let_go, [file.ino])
            case CfsError():
                _LOG.warning("flush_failed", ino=file.ino, error=str(error))
            case _:
                pass

    async def flush_all(self, deadline: float) -> None:
        """Commit everything. Raises the first error met, after trying all."""

        async def one(file: File) -> None:
            try:
                await self.flush(file, deadline, synced=True)
            except FsError as error:
                if error.errno != errno.ENOENT or file.opens:  # else nobody misses the bytes
                    raise

        await run_all(one, list(self._unclean))

    # --- journals

    def _may_record(self, file: File) -> bool:
        """Tell whether the dirty bytes are few, and nothing has to be durable before them."""
        lane = self._session.trusted_lane(file.inode.shard)
        return (
            file.synced_epoch == file.inode.epoch
            and file.inode.writable
            and file.dirty.cost - file.dirty.holes <= self._limits.inline_awaited + RUN_COST
            and lane is not None
            and lane.may_be_passed
        )

    def _begin_journal(self, file: File) -> Journal | None:
        """Begin a journal if its first record can follow at once."""
        shard = self._session.known(file.inode.shard)
        if shard is None or self._router.level() < levels.JOURNALS:
            return None
        if not file.dirty or file.flush_lock.taken or not self._may_record(file):
            return None
        taken = file.flushing = Dirty()
        file.in_line = False

        def commit() -> Waiting:
            file.in_line = True
            return shard.data.enqueue(_commit(file, self._inline(taken)))

        name = JournalId(
            session=self._session.id, opened=shard.opened, ino=file.ino,
            data_version=file.base_version,
        )  # fmt: skip
        journal = file.journal = Journal(name, at=shard.at, router=self._router, commit=commit)
        file.flush_lock.acquire_nowait()
        file.flush_lock.on_wanted = journal.close
        self._nursery.start_soon(self._run_journal, file, journal, shard.data, self._fences.begin())
        return journal

    async def _record(self, file: File, journal: Journal) -> bool:
        """Make the dirty bytes durable by the journal; False: they have to be flushed."""
        await journal.turn.acquire()
        try:
            if journal.closing is not None:
                return False
            if file.flushing and not self._may_record(file):
                return False
            if not file.dirty:
                return True
            commit = _commit(file, self._inline(file.dirty))
            self._buffer.add(file.flush_more())
            return await journal.add(commit)
        finally:
            journal.turn.release()

    async def _run_journal(self, file: File, journal: Journal, lane: Lane, token: int) -> None:
        try:
            with trio.move_on_after(AGE_S_MAX):
                await journal.closed.wait()
            await self._finish_ahead(file, lane, journal.close(), token)
        finally:
            file.journal = None
            journal.ended.set()

    async def _end_journal(self, journal: Journal, deadline: float) -> None:
        journal.close()
        with trio.move_on_at(deadline):
            await journal.ended.wait()
            return
        raise DeadlineExceeded(f"inode {journal.name.ino}: its shard gave no answer")

    def _replayed(self, file: File, journal: Journal) -> None:
        """Note that the lease went before a journal's commit: the leader replayed its records."""
        assert file.flushing is not None
        if journal.durable_count:
            file.base_version = journal.name.data_version + 1
        elif journal.last is not None:
            file.unanswered_times = journal.last.mtime_ns, journal.last.ctime_ns
        if journal.whole:
            file.base_size = max(file.base_size, file.flushing.end)
            file.changes += 1
            self._buffer.add(-file.flushing.cost)
            file.flushing = Dirty()

    # --- the timer

    async def _run(self) -> None:
        while True:
            with trio.move_on_after(self._limits.flush_every_s):
                await self._kick.wait()
            self._kick = trio.Event()
            now = trio.current_time()
            for file in list(self._unclean):
                self._start_if_due(file, now)
            if not self._unclean:
                self._landing.trim()
            self._leases.send(self._nursery)
            if self._kick.is_set():  # pressure on files that are being flushed already
                await trio.sleep(0.002)

    def _start_if_due(self, file: File, now: float) -> None:
        if file in self._flushing or now < file.flush_after:
            return
        if not file.unclean:
            self._unclean.pop(file, None)
            return
        large = file.dirty.size >= self._limits.flush_at
        old = now - file.dirty_since >= self._limits.flush_age_s
        if large or old or self._buffer.pressed:
            self._flushing.add(file)
            self._due.append((file, large and not old))
            if self._flushers < self._limits.flushes_of(file.size):
                self._flushers += 1
                self._nursery.start_soon(self._flush_due)

    async def _flush_due(self) -> None:
        while self._due and self._flushers <= self._limits.flushes_of(self._due[0][0].size):
            file, hold_tail = self._due.popleft()
            try:
                await self.flush(
                    file,
                    trio.current_time() + self._limits.patience_s,
                    hold_tail=hold_tail and file.size > self._limits.inline,
                )
            except CfsError as error:
                _LOG.debug("flush_put_off", ino=file.ino, error=str(error))
            self._flushing.discard(file)
            self._ownership.settle(file)
        self._flushers -= 1


def _commit(file: File, extents: list[Extent], size: int | None = None) -> meta.Commit:
    """Return the commit of extents, with the times of now: they may have been set since."""
    return meta.Commit(
        ino=file.ino, extents=tuple(extents), size=size, mtime_ns=file.mtime_ns,
        ctime_ns=file.written_ns,
    )  # fmt: skip


def _is_being_made(file: File) -> bool:
    """Tell whether operations are in line for a file that will be there behind them."""
    inode = file.inode
    return inode.pending is not None and (inode.attr is None or inode.attr.nlink > 0)


def _is_stale(error: BaseException) -> bool:
    """Tell whether a commit found its lease gone."""
    return isinstance(error, FsError) and error.errno == errno.ESTALE
