"""Lists, purges and expires the trash of a metadata shard."""

from __future__ import annotations

from typing import Any

import trio

from cfs.core.api import meta
from cfs.core.api.trash import ListTrash, ListTrashReply, PurgeTrash, TrashEntry
from cfs.core.errors import Retryable
from cfs.core.meta import commands, keys, read, results
from cfs.core.meta.trash import EMPTIED_MAX, is_due, listing
from cfs.fs.meta.leases.leases import MARGIN_MS, TERM_MS
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock

PAGE_MAX = 1024
POLL_S = 5.0


def page(leader: ShardLeader, request: ListTrash) -> Any:
    """Return one page of the metadata shard's trash."""
    limit = min(max(1, request.limit), PAGE_MAX)
    after = keys.trashed(request.stamp, request.ino) if request.stamp else b""

    def now() -> ListTrashReply:
        state = leader.group.state
        records = list(listing(state, after, limit + 1))
        entries = tuple(
            TrashEntry(stamp=t.stamp, attr=read.attr(state, t.ino), parent=t.parent, name=t.name)
            for t in records[:limit]
        )
        return ListTrashReply(entries=entries, end=len(records) <= limit)

    return leader.serve_read(now)


async def purge(leader: ShardLeader, request: PurgeTrash) -> meta.Empty:
    """Permanently delete the requested inodes from the trash."""
    inos = request.inos
    for start in range(0, len(inos), EMPTIED_MAX):
        await _empty(leader, commands.EmptyTrash(inos=inos[start : start + EMPTIED_MAX]))
    return meta.Empty()


async def set_retention(leader: ShardLeader, command: commands.SetTrash) -> results.Result:
    """Set the trash retention time, and wait until no client can act on the old setting.

    A client that knows of no trash drops the dirty data of a file that it removes. It learns the
    setting with each renewal of its leases, so the leases renewed until now have to run out.
    """
    _, (result,) = await leader.propose(command)
    if command.keep_s:
        await trio.sleep((TERM_MS + MARGIN_MS) / 1000)
    return result  # type: ignore[no-any-return]


async def expire(leader: ShardLeader, clock: WallClock) -> None:
    """Delete expired trash for as long as this node leads the metadata shard."""

    async def step() -> None:
        while before_ns := is_due(leader.group.state, clock.time_ns()):
            await _empty(leader, commands.EmptyTrash(before_ns=before_ns))

    await run_periodically(
        step, POLL_S, shard=leader.shard, tolerate=(Retryable,), failure_event="trash_failed"
    )


async def _empty(leader: ShardLeader, command: commands.EmptyTrash) -> None:
    _, (result,) = await leader.work(command)
    if isinstance(result, results.Emptied):
        for ino in result.inos:
            leader.orphaned(ino)
