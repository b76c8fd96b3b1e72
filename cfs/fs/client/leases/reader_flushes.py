"""Commits the queued operations of a delegated directory for a reader, and keeps the delegation.

The reader is expected to want the directory's newest file, so the release of that file's lease
shares the log entry. If no such file is finished, the client refuses, and the leader recalls the
delegation. See `docs/design/compound-requests.md`.
"""

from __future__ import annotations

import stat
from contextlib import ExitStack

from cfs.core.api import meta
from cfs.core.api.meta import Lease
from cfs.fs.client.buffers.file import CommitState, File
from cfs.fs.client.client import Client
from cfs.net.tasks import try_start


async def flush(client: Client, request: meta.Recall) -> bytes:
    """Return `RecallReply.newest`, once the directory's earlier operations are committed."""
    directory = client.delegations.local_directory(request.flush)
    if directory is None or request.session != client.session.id:
        return b""
    entry = next(reversed(directory.entries.values()), None)
    if entry is None or entry.kind != stat.S_IFREG:
        return b""
    inode = client.inodes[entry.ino]
    if inode.modes & Lease.WRITE and not (inode.file and _begin_release(client, inode.file)):
        return b""
    if inode.recall is not None:
        await inode.recall.wait()
    await client.session.queue_log.wait_for_inherited(directory.ino)
    await client.queue.wait_for_inode(directory.ino)
    return entry.name


def _is_finished(client: Client, file: File) -> bool:
    """Return whether a file needs its lease only for operations that are in the data lane."""
    lane, last = client.session.trusted_lane(file.inode.shard), file.inode.pending
    if lane is None or file.opens or file.dirty or file.charged or client.locks.has_state(file.ino):
        return False
    if not file.flush_lock.taken:
        return file.idle
    # A refused commit needs the lease for its retry, unless a name behind it fails and ends that.
    is_named = last is not None and isinstance(last.op, meta.Rename | meta.Link)
    return file.commit is CommitState.CHAINED and is_named and lane.newest is last


def _begin_release(client: Client, file: File) -> bool:
    """Stop using a finished file's lease, and release it in a task that outlives the request."""
    recall = ExitStack()
    if not (_is_finished(client, file) and client.leases.give_up(file.inode, recall)):
        return False
    client.cache.forget(file.ino)
    if not try_start(client.nursery, _release, client, file, recall):
        recall.close()
    return True


async def _release(client: Client, file: File, recall: ExitStack) -> None:
    shard = file.inode.shard
    with recall:
        await client.kernel.let_go((file.ino,))
        release = meta.Release(inos=(file.ino,), before=client.leases.next_number(shard))
        await client.session.data_lane_of(shard).enqueue(release, chained=True).done.wait()
    client.ownership.settle(file)
