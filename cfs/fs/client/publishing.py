"""Renames a file that this client has written, together with its data and the release of its lease.

Programs publish a file by writing it under a temporary name. Outside a delegated directory that
takes three log entries: the commit, the rename, and the end of the lease when a reader recalls it.
Here they are chained in one request of the data lane. The rename and the release are *tentative*:
the shard withdraws them rather than wait for another client, and the caller then renames the file
in the usual way. See `docs/design/compound-requests.md`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.shards.lane import PendingOp
from cfs.net.tasks import try_start

Renamed = Callable[[meta.Rename, int, int, meta.OpResult, int], None]
"""Caches a rename, given the moved inode, the applied index, the result and the request token."""


class _Attempt:
    """One compound request, which runs to its end even if its caller gives up."""

    def __init__(self, op: meta.Rename, file: File) -> None:
        self.op = op
        self.file = file
        self.commit: PendingOp | None = None
        """The commit of the file's dirty data, once it is answered."""
        self.is_renamed = False
        self.is_awaited = True
        self.error: CfsError | None = None
        self.done = trio.Event()

    def committed(self, commit: PendingOp) -> None:
        """Record the answer to the commit."""
        self.commit = commit

    @property
    def is_refused(self) -> bool:
        """Whether the shard has refused the commit, and so has applied nothing behind it."""
        commit = self.commit
        return commit is not None and commit.error is None and commit.failure is not None


class Publisher:
    """Sends the renames that can share a request with a commit or a release."""

    def __init__(self, client: Client, renamed: Renamed) -> None:
        self._client = client
        self._renamed = renamed
        self.give_up_lease: Callable[[Inode], Awaitable[None]]
        """Callback that does the work of a recall, for an inode that is marked as recalled."""

    async def rename(self, op: meta.Rename, moved: int) -> bool:
        """Try to rename a file to a name that is cached as absent; False if nothing was renamed.

        Raises the error that has lost the file's data, or one that leaves the outcome unknown.
        """
        client, file = self._client, self._client.inodes.file(moved)
        if file is None or not client.has_compounds or not self._fits(op, file):
            return False
        attempt = _Attempt(replace(op, ino=moved, replaces=0), file)
        deadline = client.deadline()
        if not try_start(client.nursery, self._run, attempt, deadline):
            return False
        try:
            with trio.move_on_at(deadline):
                await attempt.done.wait()
        finally:
            attempt.is_awaited = False
        if not attempt.done.is_set():
            raise DeadlineExceeded(f"Rename: timed out waiting for shard {file.inode.shard}")
        if attempt.error is not None:
            raise attempt.error
        return attempt.is_renamed

    def _fits(self, op: meta.Rename, file: File) -> bool:
        inode = file.inode
        return (
            inode.file is file
            and inode.writable
            and shard_of(Ino(op.parent)) == shard_of(Ino(op.new_parent)) == inode.shard
            and file.flushing is None
            and file.journal is None
            and not file.flush_lock.taken
            and not self._client.locks.has_state(file.ino)
            and (bool(file.dirty) or self._releases(op, file))
            and (not file.dirty or file.size <= self._client.limits.inline_awaited)
        )

    def _releases(self, op: meta.Rename, file: File) -> bool:
        return not file.opens and self._client.idle_leases.is_wanted(op.new_parent)

    async def _run(self, attempt: _Attempt, deadline: float) -> None:
        client, inode = self._client, attempt.file.inode
        inode.refs += 1
        try:
            with ExitStack() as recalled:
                is_released = await self._send(attempt, recalled, deadline)
                attempt.done.set()
                if is_released:
                    await self.give_up_lease(inode)
        except CfsError as error:
            attempt.error = error
        finally:
            attempt.done.set()
            inode.refs -= 1
            client.ownership.settle(attempt.file)

    async def _send(self, attempt: _Attempt, recalled: ExitStack, deadline: float) -> bool:
        """Send the request and apply its reply; return whether the lease may have been released."""
        client, op, file = self._client, attempt.op, attempt.file
        touched, errors = client.touched(op), file.error_count
        touched = replace(touched, inos=tuple({*touched.inos, file.ino}))
        queued = file.inode.pending if client.queue.length == 1 else None
        follows = queued is not None and isinstance(queued.op, meta.SetXattr)  # as in an S3 PUT
        async with client.queue.synchronous(op, touched, deadline, follows=follows):
            with client.replies.request() as token:
                client.queue.in_flight.begin(touched)
                try:
                    await client.before_mutation(touched.inos)
                    sent = self._enqueue(attempt, recalled)
                    for waiting in sent:
                        await waiting.done.wait()
                finally:
                    client.queue.in_flight.end(touched)
                if not sent:
                    return False
                self._apply(attempt, sent[0], token)
        if attempt.commit is not None and attempt.commit.failure is not None:
            await self._commit_failed(attempt, errors, has_release=len(sent) > 1)
            return False
        return len(sent) > 1

    def _enqueue(self, attempt: _Attempt, recalled: ExitStack) -> list[PendingOp]:
        """Queue the commit, and return the operations behind it."""
        client, op, file = self._client, attempt.op, attempt.file
        lane = client.session.trusted_lane(file.inode.shard)
        if lane is None or not attempt.is_awaited or not self._fits(op, file):
            return []
        if not client.writeback.queue_commit(file, awaited=True, on_reply=attempt.committed):
            return []
        sent = [lane.enqueue(op, chained=True, tentative=True)]
        releases = file.inode.pending is None and self._releases(op, file)
        release = client.leases.hand_back(file.inode, recalled) if releases else None
        if release is not None:
            sent.append(lane.enqueue(release, chained=True, tentative=True))
        return sent

    def _apply(self, attempt: _Attempt, rename: PendingOp, token: int) -> None:
        op, result = attempt.op, rename.result
        if rename.error is not None and not attempt.is_refused:
            attempt.error = rename.error
        elif rename.failure is None and result is not None and result.attrs:
            self._renamed(op, op.ino, rename.at, result, token)
            attempt.is_renamed = True
        if attempt.error is not None or (attempt.is_renamed and not attempt.is_awaited):
            self._client.abandoned(op)

    async def _commit_failed(self, attempt: _Attempt, errors: int, *, has_release: bool) -> None:
        """Wait until the data is dirty again or lost; a file that lost data gets no new name."""
        client, file = self._client, attempt.file
        async with file.flush_lock:
            pass
        if has_release and not attempt.is_refused:
            client.lost(file.inode.shard, (file.ino,))  # the release may have been applied
        if file.error_count != errors:
            assert attempt.commit is not None
            attempt.error = attempt.commit.failure
