"""The reaper: inodes without a name go once nobody has them open; cut files are trimmed.

An inode lingers for some seconds after its last name is removed (`LedShard.orphaned`).

A worker of each led shard. Right after the shard changed hands it waits until every session had
the chance to reassert its OPEN pins. Removal is in bounded steps, each a log entry.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import structlog
import trio

from cfs.core.errors import Retryable
from cfs.core.meta import commands, read, results
from cfs.fs.meta.shard.led import ORPHANS_MAX, LedShard

_LOG = structlog.get_logger()

STEP_RECORDS = 128
"""Removed in one log entry, of all its orphans together: 47 us each, and everybody waits."""
RECORDS_MIN = 4
"""Of one of them: most files have fewer."""
BATCH = 32
"""Orphans in one log entry."""
RESCAN_S = 30.0
GATHER_S = 0.1
"""The reaper wakes this much later than a lingering inode is due, so that entries fill up."""


def reclaims(inos: Sequence[int]) -> list[commands.Reclaim]:
    """Give what removes orphans, or begins to, in one log entry."""
    budget = max(RECORDS_MIN, STEP_RECORDS // max(1, len(inos)))
    return [commands.Reclaim(ino=ino, budget=budget) for ino in inos]


async def reap(led: LedShard) -> None:
    """Reclaim orphans for as long as the shard is led here."""
    await trio.sleep_until(led.recalls.term_over_at)
    untold: set[int] = set()
    rescan_at = trio.current_time() + RESCAN_S
    while True:
        led.reap = trio.Event()
        try:
            await _round(led)
            while _trimming(led):
                await led.work()  # every entry trims some of what was cut short or deleted
        except Retryable as error:
            _LOG.info("reap_failed", shard=led.shard, error=str(error))
            await trio.sleep(1)
        with trio.move_on_at(min(rescan_at, _due_at(led))):
            await led.reap.wait()
        if trio.current_time() >= rescan_at:
            untold = _rescan(led, untold)
            rescan_at += RESCAN_S


def _due_at(led: LedShard) -> float:
    """Return when lingering inodes are next to be reclaimed."""
    return next(iter(led.lingering.values()), math.inf) + GATHER_S


def _rescan(led: LedShard, before: set[int]) -> set[int]:
    """Take in orphans that nobody told of: a request given up after it was proposed cannot.

    Those alone that were there a rescan `before`, too: one just made may not be pinned yet.
    """
    untold = set(read.orphans(led.group.state, 0, ORPHANS_MAX)) - led.orphans
    led.orphans.update(untold & before)
    return untold


def _trimming(led: LedShard) -> bool:
    totals = read.totals(led.group.state)
    return totals.doomed > 0 or totals.trims > 0


async def _round(led: LedShard) -> None:
    """Reclaim every orphan that is not pinned. One pass chooses the candidates of many entries."""
    led.end_lingering()
    free = [ino for ino in led.orphans if not led.table.opened(ino)]
    for start in range(0, len(free), BATCH):
        async with led.working():
            with led.reaping_now(free[start : start + BATCH]) as inos:
                _, done = await led.propose(*reclaims(inos)) if inos else (0, [])
        for ino, result in zip(inos, done, strict=True):
            if not isinstance(result, results.Reclaimed) or result.done:
                led.orphans.discard(ino)
            else:
                led.wake_reaper()  # a large file takes several rounds
