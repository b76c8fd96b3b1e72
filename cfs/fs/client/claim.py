"""The shared or exclusive lock (claim) that each client holds on the whole file system.

The claim is a lock on the root directory at an offset that no application uses: a read lock for
shared, a write lock for exclusive. It is therefore replicated, survives leader changes, ends with
the holder's session, and identifies the holder. A killed client holds it until its session expires.

If the session expired, another client may have mounted exclusively in the meantime. A shared claim
can be taken again, because the caches were dropped with the session. An exclusive claim cannot,
because the kernel may hold changes that it never passed to this client.
"""

from __future__ import annotations

import errno

import trio

from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.api.meta import Lock, LockKind
from cfs.core.api.methods import META_GETLOCK
from cfs.core.errors import FsError, Unavailable
from cfs.core.ids import ROOT_INO, shard_of
from cfs.fs.client.client import Client
from cfs.net.log import LOG
from cfs.net.retry import retry

OWNER = 0xCF_0000_0001
"""Lock owner id of a client's lock on the whole file system.

The kernel's ids are 64-bit hashes and do not collide with it.
"""


RETRY_S = 1.0


class Claim:
    """One client's shared or exclusive lock on the whole file system."""

    def __init__(self, client: Client, *, exclusive: bool) -> None:
        self._client = client
        self._exclusive = exclusive
        self._shard = shard_of(ROOT_INO)
        self._lost = trio.Event()
        client.on_expired.append(self._expired)

    async def take(self) -> None:
        """Take or confirm this client's lock on the whole file system.

        Raises EBUSY naming the conflicting client.
        """
        client = self._client
        deadline = trio.current_time() + client.limits.timeout_s
        kind = LockKind.WRITE if self._exclusive else LockKind.READ
        lane = await client.session.data_lane(self._shard, deadline)
        op = Lock(ino=ROOT_INO, owner=OWNER, kind=int(kind), start=OFFSET_MAX, end=OFFSET_MAX)
        try:
            await lane.result(lane.enqueue(op), deadline=deadline)
        except FsError as error:
            if error.errno != errno.EAGAIN:
                raise
            raise await self._busy(int(kind)) from None

    async def _busy(self, kind: int) -> FsError:
        client = self._client
        request = meta.GetLock(
            shard=self._shard,
            session=client.session.id,
            ino=ROOT_INO,
            owner=OWNER,
            kind=kind,
            start=OFFSET_MAX,
            end=OFFSET_MAX,
        )
        reply: meta.GetLockReply = await client.session.read(
            self._shard, META_GETLOCK, request, deadline=client.deadline()
        )
        name = reply.holder.name if reply.holder is not None else "another client"
        how = "has it mounted" if self._exclusive else "has it mounted exclusively"
        return FsError(
            errno.EBUSY,
            (
                f"EBUSY: the file system is in use: {name} {how}; unmount there first (a "
                "killed client keeps its claim for another minute)"
            ),
        )

    def _expired(self, shard: int) -> None:
        if shard == self._shard:
            self._lost.set()

    async def keep(self) -> None:
        """Retake this client's lock on the whole file system whenever the session expires.

        Retry while the shard is down.

        Raises EBUSY if another client has mounted exclusively, and Unavailable if the lost claim
        was exclusive.
        """
        while True:
            await self._lost.wait()
            self._lost = trio.Event()
            if self._exclusive:
                raise Unavailable("the exclusive claim was lost with the session; mount again")
            await self._retake()
            LOG.warning("claim_taken_again")

    async def _retake(self) -> None:
        await retry(
            self.take,
            pause_s=RETRY_S,
            when=lambda error: not isinstance(error, FsError),
            on_error=lambda error: LOG.warning("claim_not_taken", error=str(error)),
        )
