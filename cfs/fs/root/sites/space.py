"""Frees space at a secondary that is too full for the next recovery point.

A secondary keeps its recovery point until the next one is complete, so it needs space for both. If
it is full, deleting files at the primary would therefore never help: the deletion arrives together
with new data, which does not fit. Eviction breaks that circle. It releases the data of files that
the primary has deleted or truncated, ahead of the recovery point that removes them. Until that
point arrives those files are still listed at the secondary, and reading them fails.

This damages the only recovery point, so it is the last resort. It is done only if all data of the
primary fits here, never for data that was overwritten, and never while there are local snapshots.
"""

from __future__ import annotations

from functools import partial

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.methods import ROOT_STATUS
from cfs.core.api.snapshots import is_local
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import pages
from cfs.core.root import snapshots
from cfs.fs.meta.state.recovery_point import DELETED
from cfs.fs.meta.state.snapshot import records_of
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.sites.chunks import Records, batches
from cfs.fs.root.sites.link import Link

COMMAND_S = 30.0
_PAGES = (b"e", b"he")


async def stored_bytes(link: Link) -> int:
    """Return the amount of data at the other site, before erasure coding."""
    status: root.Status = await link.call(ROOT_STATUS, root.GetStatus())
    stores = [node.heartbeat.store for node in status.nodes if node.heartbeat is not None]
    return sum(store.sealed_bytes for store in stores if store is not None)


def may_evict(replica: RootReplica) -> bool:
    """Return whether a full secondary site may drop deleted data before replicating the deletion.

    That depends on its feature level and local snapshots.
    """
    keeps_history = any(map(is_local, snapshots.epochs(replica.state)))
    return replica.require().level >= levels.SITE_CONTROLS and not keeps_history


async def evict(
    link: Link, shards: Shards, *, shard_count: int, mark: int, since: int, number: int
) -> int:
    """At a full secondary site, free the data that the primary has deleted in the meantime.

    The deletions are those between two recovery points.

    Returns how many extent pages lost their data.

    The changes are staged without their data, as pass `number`. Nothing may be staged before, and
    the caller has to unstage them afterwards: they must never be shown.
    """
    for shard in range(shard_count):
        group = group_of(ShardId(shard))
        stream = await link.export(group, mark, since)
        first = True
        while (piece := await stream.next()) is not None:
            for batch in batches(_outline(piece)):
                command = shard_commands.Stage(
                    records=tuple(batch), reset=first, whole=first and stream.whole, number=number
                )
                await shards.command(group, command, timeout_s=COMMAND_S)
                first = False
    step = partial(shard_commands.Evict, number=number)
    all_shards = AllShards(shards, lambda: shard_count)
    return await all_shards.scan(lambda after: step(after=after), timeout_s=COMMAND_S)


def _outline(piece: bytes) -> Records:
    """Strip replicated metadata down to inodes and empty extent lists, to find deleted data."""
    empty = pages.encode([], 0)
    return [
        (key, b"" if value == DELETED else empty if key.startswith(_PAGES) else value[1:])
        for key, value in records_of(piece)
        if key.startswith((b"i", *_PAGES))
    ]
