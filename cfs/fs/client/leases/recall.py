"""Handles lease recalls from a metadata shard leader.

For each inode the client first finishes its turn, if it has one (`turns`). It then blocks new
writes and queued operations, waits for the queue, commits dirty data, reports local locks, and
drops its own and the kernel's cache. Then it replies, and the leader may grant the lease to another
client. READ is released together with WRITE, unless the leader *downgrades* the lease: the client
then keeps the attributes of a file that it has open.

Most recalled files were written, closed and never used again. The kernel forgets those in one
step for the whole recall.

Nothing here waits for an operation that could itself wait for the recalled lease: a flush needs
only the data lane and the file's flush lock.
"""

from __future__ import annotations

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Lease
from cfs.core.errors import CfsError
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.inode import Inode
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

RETRY_S = 0.1


class Recalls:
    """The RPC handler for lease recalls (`client.recall`)."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def handle(self, request: meta.Recall) -> meta.Empty:
        """Release all leases named in a recall request."""
        if request.session != self._client.session.id:
            return meta.Empty()  # an earlier session, of which no state remains
        self._client.idle_writes.recalled([lease.ino for lease in request.leases])
        reads_only = frozenset(request.reads_only)
        closed: list[int] = []
        if not request.leases:
            for ino, turn_ms in request.turns_ms.items():
                self._client.turns.shorten(ino, turn_ms / 1000)

        async def release(ino: int) -> None:
            writes = ino not in reads_only
            if turn_ms := request.turns_ms.get(ino):
                inode = self._client.inodes[ino]
                await self._client.turns.finish(inode, turn_ms / 1000, writes=writes)
            with self._client.pacer.hurry():
                await self._release(ino, closed, writes=writes, keeps=ino in request.downgraded)

        if len(request.leases) == 1:
            await release(request.leases[0].ino)
        else:
            async with open_tasks() as nursery:
                for lease in request.leases:
                    nursery.start_soon(release, lease.ino)
        if closed:
            with self._client.pacer.hurry():
                await self._client.kernel.let_go(closed)
        for ino in closed:
            self._client.replies.close_ino(ino)
        return meta.Empty()

    async def _release(self, ino: int, closed: list[int], *, writes: bool, keeps: bool) -> None:
        await self._client.session.queue_log.wait_for_inherited(ino)
        await self._client.ownership.split_appends.finished(ino)
        async with self._client.leases.recalled(ino, writes=writes) as inode:
            try:
                await self._finish(inode, closed, keeps=keeps)
            finally:
                if inode.file is not None:
                    self._client.ownership.settle(inode.file)

    async def finish(self, inode: Inode) -> None:
        """Finish all pending work on an inode that is marked as recalled, and drop its lease."""
        closed: list[int] = []
        await self._finish(inode, closed, keeps=False)
        await self._client.kernel.let_go(closed)

    async def _finish(self, inode: Inode, closed: list[int], *, keeps: bool) -> None:
        """For a lease recall, finish all pending work on the inode and invalidate its cache.

        A closed file that was write-leased is added to `closed`, and left in the kernel's cache.
        """
        await self._store(inode)
        client, ino = self._client, inode.ino
        file = inode.file
        if inode.modes & Lease.WRITE:
            client.locks.recalled(ino)
            client.leases.returned(inode)
        elif client.has_compounds and client.cache.leased(inode):
            client.cache.file_names.save(inode)
        if file is None:
            client.delegations.recalled(inode)
        was_written = bool(inode.modes & Lease.WRITE)
        is_in_use = file is not None and file.opens > 0 and not file.unclean
        client.cache.surrender(inode, downgrades=keeps and is_in_use)
        if was_written and file is not None and file.idle:
            closed.append(ino)
            return
        await client.kernel.invalidate(ino)

    async def _store(self, inode: Inode) -> None:
        """Wait until the shard has all that the client has done under an inode's lease."""
        client, ino = self._client, inode.ino
        await client.queue.settled(ino)
        file = inode.file
        if file is not None and file.opens and not file.pinned:
            await self._pin(ino)
        if file is not None and inode.modes & Lease.WRITE:
            await self._flush(file)
            async with file.flush_lock:
                pass  # wait for a setattr that is visible locally but not yet to other clients
        await client.locks.give_up_lease(ino)  # the leader limits the recall

    async def _pin(self, ino: int) -> None:
        """Register a file as open with its shard, since its lease will no longer keep it alive."""
        try:
            await self._client.pin(ino, self._client.deadline())
        except CfsError as error:
            LOG.warning("pin_lost", ino=ino, error=str(error))

    async def _flush(self, file: File) -> None:
        client = self._client
        while file.unclean and file.inode.modes & Lease.WRITE:
            try:
                await client.writeback.flush(file, client.deadline(), for_recall=True)
            except CfsError as error:
                if not file.unclean:
                    return  # the data was lost, and the loss is already reported
                LOG.warning("recall_flush_failed", ino=file.ino, error=str(error))
                await trio.sleep(RETRY_S)
