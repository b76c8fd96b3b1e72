"""Stores the access times that clients report for their reads."""

from __future__ import annotations

import msgspec

from cfs.core.api.access_times import Accessed
from cfs.core.api.meta import Empty
from cfs.core.errors import Malformed
from cfs.core.meta import attributes, read
from cfs.fs.kv.prefetch import rehearse_each
from cfs.fs.meta.shard.leader import ShardLeader

TIMES_MAX = 1024


async def keep(leader: ShardLeader, request: Accessed) -> Empty:
    """Replicate the reported reads that advance an inode's access time."""
    if len(request.times) > TIMES_MAX:
        raise Malformed(f"a request may report up to {TIMES_MAX} access times")
    state = leader.group.state
    await rehearse_each(lambda time: read.inode(state, time[0]), request.times)
    times = tuple(
        (ino, read_ns)
        for ino, read_ns in request.times
        if (inode := read.inode(state, ino)) is not None and attributes.moves(inode, read_ns)
    )
    if times:
        await leader.work(msgspec.structs.replace(request, times=times))
    return Empty()
