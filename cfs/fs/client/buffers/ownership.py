"""Manages a client's per-file state and its WRITE leases.

An inode has one `File` for as long as it is open, dirty or write-leased. A task may keep a `File`
across an await only while one of these holds. The WRITE lease is acquired before the first byte is
buffered and kept after the last close. It is released on recall, or when the client holds too many.
"""

from __future__ import annotations

import errno
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import islice
from typing import Protocol

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Lease
from cfs.core.api.methods import META_GETATTR
from cfs.core.errors import CfsError, DeadlineExceeded, FsError
from cfs.core.leases.fate import Fate, Verdict
from cfs.core.ledger import Ledger
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.legacy_own_changes import LegacyOwnChanges
from cfs.fs.client.buffers.losses import Losses
from cfs.fs.client.buffers.salvage import Salvage
from cfs.fs.client.buffers.split_append import SplitAppends
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.limits import Limits
from cfs.fs.client.recovery_log import RecoveryLog
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG

TILES_IDLE_MAX = 64
"""Maximum extents cached for a closed file whose WRITE lease is retained."""
INLINE_IDLE_MAX = 6 << 10
"""Maximum bytes of metadata-embedded file data that are cached per closed file.

That makes 24 MiB for `Limits.writable` files.
"""
REGRANT_S, REGRANT_S_MAX = 0.001, 0.2
"""The pause after a grant that could not be used, which doubles.

The shard is about to recall that grant. A request sent before the recall would be outdated by it
too, and clients that share a file could pass its lease around without ever using it.
"""
RETURN_PAUSE_S = 0.003


class LockLosses(Protocol):
    """The interface of `lock_table.LockTable` for the locks of uncommitted data."""

    def knows_losses(self, fate: Fate) -> bool: ...
    async def reach_shards(self, fate: Fate, deadline: float) -> None: ...
    async def learn_of_losses(self, fate: Fate, deadline: float) -> None: ...


class Ownership:
    """Tracks a client's per-file state, and acquires and releases the files' WRITE leases."""

    def __init__(
        self,
        *,
        inodes: Inodes,
        leases: Leases,
        session: Session,
        cache: Cache,
        replies: Replies,
        buffer: Buffer,
        limits: Limits,
        recovery_log: RecoveryLog,
        ledger: Ledger,
        queue: Queue,
    ) -> None:
        self.inodes = inodes
        self.files: OrderedDict[File, None] = OrderedDict()
        """The state objects of all files, ordered by when the files last became idle."""
        self._maybe_leased: dict[File, None] = {}
        """A superset of the files with a WRITE lease."""
        self.recovery_log = recovery_log
        self.losses = Losses(ledger, inodes)
        self.salvage = Salvage(self.losses, inodes, queue)
        self.unclean: dict[File, None] = {}
        """Files that may have uncommitted data."""
        self.closed: dict[File, float] = {}
        """Those of them that were closed since, with the time; see `ordering`."""
        self.legacy = LegacyOwnChanges(session.level)
        self.split_appends = SplitAppends()
        self._leases = leases
        self._session = session
        self._cache = cache
        self._replies = replies
        self._buffer = buffer
        self._limits = limits
        self._settled = 0
        self.begun: Callable[[File], None] = lambda _file: None
        """Callback that receives each newly created per-file state object."""
        self.acquire_batch: Callable[[int, float], Awaitable[bool]]
        """Callback that acquires leases on an inode and on those likely to be used next.

        See `Delegations.take_inode`.
        """
        self.locks: LockLosses
        self.downgrade: Callable[[list[Inode]], None] = lambda _inodes: None
        """Callback that keeps only READ of suspended leases; see `IdleWrites`."""

    def file(self, ino: int) -> File:
        """Return the client's file state of an inode, creating it if necessary."""
        inode = self.inodes[ino]
        file = inode.file
        if file is None:
            inode.refs += 1
            file = inode.file = File(inode)
            self.files[file] = None
            self.begun(file)
        self._maybe_leased[file] = None  # a create grants the lease without `granted`
        return file

    def write_leased(self) -> list[File]:
        """Return the files with a WRITE lease, without visiting every open file."""
        write = int(Lease.WRITE)
        for file in [f for f in self._maybe_leased if not f.inode.lease.modes & write]:
            del self._maybe_leased[file]
        return list(self._maybe_leased)

    def fail(self, file: File, error: CfsError) -> None:
        """Report data loss in the log, on each open handle, at the next fsync, and at unmount."""
        LOG.error("data_lost", ino=file.ino, error=str(error))
        self.losses.note(file.ino, error)

    def discard(self, file: File) -> None:
        """Discard a file's dirty data after it has been declared lost."""
        self.salvage.data_lost(file)
        self._buffer.add(file.discard())
        self.mark_clean(file)

    def check_name(self, file: File, attr: meta.Attr) -> None:
        """Report and save a file's data as lost if another client has removed it meanwhile."""
        if file.was_named and not attr.nlink:
            self.salvage.data_lost(file)
            self.fail(file, FsError(errno.ENOENT, f"inode {file.ino}: another client removed it"))

    def mark_clean(self, file: File) -> None:
        """Record that a file has no uncommitted data."""
        self.unclean.pop(file, None)
        self.closed.pop(file, None)
        file.fate.clean()
        file.was_closed, file.mandates = False, ()
        self.losses.ledger.clean(file.ino)
        self.recovery_log.cleaned(file.ino)

    def settle(self, file: File) -> None:
        """Drop the state of a closed, clean file; write-leased files are retained up to a limit."""
        if not file.idle or file.inode.file is not file:
            return
        if file.inode.modes & Lease.WRITE:
            self.files.move_to_end(file)
            inline = sum(len(tile.inline) for tile in file.tiles) if file.tiles else 0
            if len(file.tiles) > TILES_IDLE_MAX or inline > INLINE_IDLE_MAX:
                file.tiles, file.tiles_epoch = [], -1
            self._settled += 1
            # Not on every close: the scan visits all files, and most may be open.
            if len(self.files) > self._limits.writable <= self._settled * 8:
                self._settled = 0
                self._release_oldest()
            return
        self._forget(file)

    def _forget(self, file: File) -> None:
        del self.files[file]
        self._maybe_leased.pop(file, None)
        self.mark_clean(file)
        self.legacy.forget(file)
        file.inode.file = None
        file.inode.refs -= 1

    def _release_oldest(self) -> None:
        """Release the WRITE leases of the files that have been idle longest.

        At most an eighth of the limit on retained leases is released. The files with suspended
        leases stay cached.
        """
        oldest = list(islice(self.releasable(), max(1, self._limits.writable // 8)))
        self.downgrade([file.inode for file in oldest if file.inode.lease.is_suspended])
        self.release([file for file in oldest if file.inode.file is file])

    def releasable(self) -> Iterator[File]:
        """Yield the closed files without uncommitted changes, those idle longest first."""
        return (f for f in self.files if f.idle and f.inode.pending is None)

    def release(self, files: list[File]) -> None:
        """Stop using the leases of releasable files, and schedule their release."""
        for file in files:
            self._leases.release(file.ino)
            self._cache.forget(file.ino)
            self._forget(file)

    # --- the WRITE lease

    async def acquire(self, file: File, deadline: float) -> None:
        """Acquire the WRITE lease; it may be recalled at the next await. Raises ENOENT."""
        file.acquirers += 1
        try:
            await self._acquire(file, deadline)
        finally:
            file.acquirers -= 1
            if not file.inode.modes & Lease.WRITE:
                self.settle(file)

    async def _acquire(self, file: File, deadline: float) -> None:
        skip_batch = file.unclean
        inode, requests = file.inode, 0
        while not inode.writable:
            if inode.recall is not None:
                await inode.recall.wait()
                continue
            if file.flushing is not None:
                async with file.flush_lock:  # wait for a commit sent under the lost lease
                    continue
            if file.suspect and file.verdict is Verdict.WAIT:
                await self.locks.learn_of_losses(file.fate, deadline)
            if file.suspect:
                await file.renew_mandates(deadline)
            await self._leases.wait_for_release(inode, deadline)
            async with file.acquiring:
                if inode.writable or inode.recall is not None:
                    continue
                if not skip_batch:
                    skip_batch = True
                    if await self.acquire_batch(file.ino, deadline):
                        continue
                await self.request_write(inode, partial(self.granted, file), deadline)
            if not inode.writable:
                await trio.sleep(min(REGRANT_S_MAX, REGRANT_S * 2 ** min(requests, 10)))
                requests += 1

    async def request_write(
        self,
        inode: Inode,
        adopt: Callable[[meta.Attr, int], None],
        deadline: float,
        more: tuple[int, ...] = (),
    ) -> None:
        """Send one `Acquire`, and call `adopt` with each granted inode and its request token.

        A suspect file goes to `granted` instead. Nothing is sent while a release keeps the grant
        out, or for a file whose flush has outlived its lease: the shard would accept its commit.
        """
        if self._is_flushing_unleased(inode.ino):
            return
        more = tuple(ino for ino in more if not self._is_flushing_unleased(ino))
        if (file := inode.file) is not None:
            await _await_abandoned_changes(file, deadline)
        await self._wait_for_return(inode, deadline)
        leases, ino = self._leases, inode.ino
        with leases.acquiring(ino) as may_send:
            if not may_send:
                return
            with self._session.turns.acquiring(ino), self._replies.request() as token:
                op = meta.Acquire(ino=ino, more=more, number=leases.next_number(inode.shard))
                _, result = await self._session.mutate(inode.shard, op, deadline=deadline)
                own_since = dict(zip((a.ino for a in result.attrs), result.own_since, strict=False))

                def take(attr: meta.Attr) -> None:
                    granted = self.inodes.file(attr.ino)
                    if granted is not None and granted.suspect:
                        self.granted(granted, attr, token, own_since.get(attr.ino, 0))
                    else:
                        adopt(attr, token)

                for attr in result.attrs[1:]:
                    take(attr)
                await leases.wait_for_recall(ino, token)
                take(result.attrs[0])

    def _is_flushing_unleased(self, ino: int) -> bool:
        file = self.inodes.file(ino)
        return file is not None and file.flushing is not None and file.suspect

    async def revalidate(self, file: File, deadline: float) -> None:
        """Wait until the file's dirty data is covered by a valid lease or is discarded."""
        while file.unclean:
            if not self._session.trusted(file.inode.shard):
                await self._session.ensure(file.inode.shard, deadline)
            elif file.suspect:
                await self.acquire(file, deadline)
            else:
                return

    async def _wait_for_return(self, inode: Inode, deadline: float) -> None:
        """Wait until the metadata shard has processed the return of a recalled WRITE lease.

        The shard may process our reply to the recall late, and would then silently revoke a lease
        granted in between. It grants READ again only after it has processed the reply.
        """
        if not self._leases.is_returned(inode):
            return
        request = meta.GetAttr(
            shard=inode.shard, session=self._session.id, ino=inode.ino, lease=int(Lease.READ)
        )
        while True:
            with self._replies.request() as token:
                reply: meta.GetAttrReply = await self._session.read(
                    inode.shard, META_GETATTR, request, deadline=deadline
                )
                if reply.lease & (Lease.READ | Lease.WRITE):
                    self._cache.store_attr(reply.attr, reply.lease & Lease.READ, token)
                    self._leases.return_confirmed(inode)
                    return
            if trio.current_time() >= deadline:
                raise DeadlineExceeded(
                    f"inode {inode.ino}: timed out waiting for other clients to release its lease"
                )
            await trio.sleep(RETURN_PAUSE_S)

    def granted(self, file: File, attr: meta.Attr, token: int, own_since: int = 0) -> None:
        """Adopt a granted WRITE lease, unless it is recalled or the file's data must wait.

        `own_since` is as in `OpResult`.
        """
        is_repeated = file.inode.modes & Lease.WRITE  # then the file's state may be newer
        verdict = Verdict.STORE
        if file.suspect:
            own_since = self.legacy.own_since(file, attr, own_since)
            verdict = file.judge(attr, own_since, knows_locks=self.locks.knows_losses(file.fate))
        if verdict is Verdict.WAIT:
            return
        cause = "its locks were" if file.verdict is Verdict.DISCARD else "the WRITE lease was"
        if self._cache.store_attr(attr, Lease.WRITE, token) is None or is_repeated:
            return
        self._maybe_leased[file] = None
        self.legacy.forget(file)
        if verdict is Verdict.DISCARD:
            message = f"inode {file.ino}: dirty data was discarded because {cause} lost"
            self.fail(file, FsError(errno.EIO, message))
            self.discard(file)
        elif file.unclean:
            self.check_name(file, attr)
        file.take_write(attr)


async def _await_abandoned_changes(file: File, deadline: float) -> None:
    """Wait for a file's abandoned changes, before its lease is requested again.

    The new lease would let a late one overwrite another client's write. Raises DeadlineExceeded.
    """
    for change in file.abandoned_changes:
        with trio.move_on_at(deadline):
            await change.done.wait()
        if not change.done.is_set():
            raise DeadlineExceeded(f"inode {file.ino}: timed out waiting for its metadata shard")
