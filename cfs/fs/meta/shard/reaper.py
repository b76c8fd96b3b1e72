"""The reaper: reclaims unlinked inodes once they are closed, and trims truncated files.

An inode lingers for some seconds after its last link is removed (`ShardLeader.orphaned`).

Runs on each shard leader. After an election it waits until every session has had the chance to
reassert its OPEN pins. Removal proceeds in bounded steps of one log entry each.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import trio

from cfs.core.errors import Retryable
from cfs.core.meta import commands, read, results
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.net.log import LOG

STEP_RECORDS = 128
"""The most metadata records of unlinked inodes that one Raft log entry removes.

Each blocks the node for 47 us.
"""
RECORDS_MIN = 4
"""The minimum number of metadata records that a Raft entry may delete per unlinked inode.

Most files have fewer records.
"""
BATCH = 32
"""The number of unlinked inodes reclaimed per Raft log entry."""
RESCAN_S = 30.0
ORPHANS_MAX = 1 << 17
"""The unlinked inodes that one rescan adds to the queue, unless as many are waiting there."""
PAGE = 1024
GATHER_S = 0.1
"""An extra delay before deleting unlinked inodes, so that more fit in each Raft log entry."""


def reclaims(inos: Sequence[int]) -> list[commands.Reclaim]:
    """Build the commands that delete as much of these unlinked inodes as one Raft entry may."""
    budget = max(RECORDS_MIN, STEP_RECORDS // max(1, len(inos)))
    return [commands.Reclaim(ino=ino, budget=budget) for ino in inos]


async def reap(leader: ShardLeader) -> None:
    """Delete unlinked, closed inodes for as long as this node leads the metadata shard."""
    await trio.sleep_until(leader.recalls.term_over_at)
    untracked: set[int] = set()
    rescan_at = trio.current_time() + RESCAN_S
    while True:
        leader.reap = trio.Event()
        try:
            await _round(leader)
            while _trimming(leader):
                await leader.work()  # every entry trims some truncated or deleted data
        except Retryable as error:
            LOG.info("reap_failed", shard=leader.shard, error=str(error))
            await trio.sleep(1)
        with trio.move_on_at(min(rescan_at, _due_at(leader))):
            await leader.reap.wait()
        if trio.current_time() >= rescan_at:
            untracked = await _rescan(leader, untracked)
            rescan_at = trio.current_time() + RESCAN_S


def _due_at(leader: ShardLeader) -> float:
    """Return when recently unlinked inodes are next due for deletion."""
    return next(iter(leader.lingering.values()), math.inf) + GATHER_S


async def _rescan(leader: ShardLeader, before: set[int]) -> set[int]:
    """Find the unlinked inodes that are missing from the leader's in-memory deletion queue.

    Requests that are cancelled after being proposed leave them behind, and a new leader loads only
    the first of a large backlog.

    Only those also seen in the previous scan (`before`) are adopted, because a new one may not be
    pinned yet.
    """
    untracked: set[int] = set()
    if sum(not leader.table.opened(ino) for ino in leader.orphans) >= ORPHANS_MAX:
        return untracked
    page: Sequence[int] = (0,)
    while page and (room := ORPHANS_MAX - len(untracked)):
        await trio.lowlevel.checkpoint()
        page = await restarting(read.orphans, leader.group.state, page[-1], min(PAGE, room))
        leader.orphans.update(before.intersection(page))
        untracked.update(ino for ino in page if ino not in leader.orphans)
    return untracked


def _trimming(leader: ShardLeader) -> bool:
    totals = read.totals(leader.group.state)
    return totals.doomed > 0 or totals.trims > 0


async def _round(leader: ShardLeader) -> None:
    """Delete every unlinked inode that no client holds open.

    One pass chooses the candidates of many log entries.
    """
    leader.end_lingering()
    free = [ino for ino in leader.orphans if not leader.table.opened(ino)]
    for start in range(0, len(free), BATCH):
        async with leader.working():
            with leader.reaping_now(free[start : start + BATCH]) as inos:
                _, done = await leader.propose(*reclaims(inos)) if inos else (0, [])
        for ino, result in zip(inos, done, strict=True):
            if not isinstance(result, results.Reclaimed) or result.done:
                leader.orphans.discard(ino)
            else:
                leader.wake_reaper()  # a large file takes several rounds
