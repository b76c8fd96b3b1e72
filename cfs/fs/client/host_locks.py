"""Byte-range locks that a gateway takes for its clients; see `cfs.core.lock_hosts`.

The shards hold all the state, and nothing is cached here. These locks conflict with those of
mounts and wait in the same queues, but do not end with this client's session.
"""

from __future__ import annotations

import errno
from contextlib import suppress

import trio
from msgspec.structs import replace

from cfs.core.api.locking import GetLock, GetLockReply, Lock, LockHolder, LockWait, UnlockHosts
from cfs.core.api.methods import META_GETLOCK, META_LOCKWAIT
from cfs.core.errors import CfsError, DeadlineExceeded, FsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.client import Client
from cfs.fs.client.leases.lock_table import names_no_program
from cfs.fs.client.locking import PAUSE_MAX_S, PAUSE_MIN_S
from cfs.net.tasks import run_all, try_start

CONCURRENT_SHARDS = 16


class HostLocks:
    """Byte-range lock operations that a gateway performs on behalf of NFS clients.

    Their `host` is set. They need feature level 4.
    """

    def __init__(self, client: Client) -> None:
        self._client = client

    async def set(self, op: Lock) -> bool:
        """Lock or unlock a range durably; return False on a conflict. Raises ENOENT, ENOLCK."""
        deadline, pause_s = self._client.deadline(), PAUSE_MIN_S
        while trio.current_time() < deadline:
            try:
                await self._apply(shard_of(Ino(op.ino)), op)
            except FsError as error:
                if error.errno != errno.EAGAIN:
                    raise
                is_kept = "keeper" in error.detail
                if not is_kept and (op.waits or not names_no_program(error)):
                    return False
            else:
                return True
            # This makes the lease holder register its local locks.
            if await self.conflict(op) is not None and not is_kept:
                return False
            await trio.sleep(pause_s)
            pause_s = min(PAUSE_MAX_S, 2 * pause_s)
        raise DeadlineExceeded(f"inode {op.ino}: other clients did not release its lease in time")

    async def conflict(self, op: Lock) -> LockHolder | None:
        """Return a lock of another owner that conflicts with `op`."""
        client, shard = self._client, shard_of(Ino(op.ino))
        request = GetLock(
            shard=shard,
            session=op.host,
            ino=op.ino,
            owner=op.owner,
            kind=op.kind,
            start=op.start,
            end=op.end,
        )
        reply: GetLockReply = await client.session.read(
            shard, META_GETLOCK, request, deadline=client.deadline()
        )
        return reply.holder

    async def wait_for_turn(self, op: Lock, ticket: int) -> None:
        """Queue for a byte-range lock until it is likely to be free. Raises EDEADLK, ENOLCK.

        `ticket` identifies the wait among those of the host. Cancelling leaves the queue.
        """
        request = LockWait(
            shard=shard_of(Ino(op.ino)),
            session=self._client.session.id,
            ticket=ticket,
            ino=op.ino,
            owner=op.owner,
            kind=op.kind,
            start=op.start,
            end=op.end,
            host=op.host,
        )
        began = trio.current_time()
        try:
            while not await self._poll(request):
                request = replace(request, waited_ms=int((trio.current_time() - began) * 1000))
        except trio.Cancelled:
            try_start(self._client.nursery, self._leave, request)
            raise

    async def release(self, op: UnlockHosts) -> int:
        """Release the locks of hosts in every shard; return the number of lock records removed."""
        counts: list[int] = []

        async def release_in(shard: int) -> None:
            counts.append(await self._apply(shard, op))

        shards = range(self._client.router.shards())
        await run_all(release_in, shards, at_once=CONCURRENT_SHARDS)
        return sum(counts)

    async def _apply(self, shard: int, op: Lock | UnlockHosts) -> int:
        deadline = self._client.deadline()
        lane = await self._client.session.data_lane(shard, deadline)
        _, result = await lane.result(lane.enqueue(op), deadline=deadline)
        return result.ino

    async def _poll(self, request: LockWait) -> bool:
        reply = await self._client.session.read_blocking(request.shard, META_LOCKWAIT, request)
        return bool(reply.granted)

    async def _leave(self, request: LockWait) -> None:
        with suppress(CfsError):  # the queue position then expires after a few seconds
            await self._poll(replace(request, leave=True))
