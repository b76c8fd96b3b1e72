"""Chooses the placement group moves that run together.

No group of a batch is safe before the batch ends, and the plan is revised only between batches. So
a batch keeps as many nodes busy as the rate limit can feed, but gives each of them little work: one
large group, or a few small ones.

The groups of a lost node fill the batch instead, because each batch passes over its members' whole
indexes and logs. Other moves do not: a repair may have to wait until their batch is verified.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from cfs.core.place.planner import Moves
from cfs.fs.root.storage.placement.throttle import READERS_MAX

BATCH_BYTES = 256 << 20
"""The amount of data that one node receives in a batch, unless a single group is larger."""
BATCH_GROUPS = 128
"""Maximum placement groups moved or repaired per batch, to limit work redone after a failure."""
TARGET_RATE = 25 << 20
"""The bytes per second that even a slow node is expected to receive."""


def targets_for(job_rate: int, node_rate: int) -> int:
    """Return how many nodes must receive data at once to use up a job's rate; 0 is unlimited."""
    if not job_rate:
        return BATCH_GROUPS
    return math.ceil(job_rate / min(node_rate or TARGET_RATE, TARGET_RATE))


def most_endangered(moves: Moves, risks: Sequence[int]) -> tuple[int, Moves, Moves]:
    """Return the highest risk among the moves' groups, the moves with that risk, and the others."""
    risk = max(risks[group] for group, _, _ in moves)
    return risk, [m for m in moves if risks[m[0]] == risk], [m for m in moves if risks[m[0]] < risk]


def next_batch(
    moves: Moves,
    group_bytes: Mapping[int, int],
    lost: Collection[int],
    targets: int,
    room: Callable[[int, int], int | None] = lambda _group, _node: None,
) -> tuple[Moves, Moves]:
    """Split moves, most urgent first, into the next batch and the remainder.

    `group_bytes` is the size of a group on each source. A source that is `lost` is no bottleneck,
    because its data is rebuilt from all other nodes. `room` returns how many more groups like a
    given one a node can take, if that is known. Filling the batch leaves half of them to clients.
    """
    batch: Moves = []
    rest: Moves = []
    received: Counter[int] = Counter()
    sent: Counter[int] = Counter()
    taken: Counter[int] = Counter()
    even = BATCH_GROUPS // max(1, len({target for _, _, target in moves}))
    total = 0

    def may_fill(group: int, target: int) -> bool:
        if taken[target] >= max(1, even):
            return False
        return (free := room(group, target)) is None or taken[target] < free // 2

    for move in moves:
        group, source, target = move
        size = group_bytes[source]
        share = max(size, BATCH_BYTES)
        is_within_shares = (
            total + size <= targets * share
            and received[target] + size <= share
            and (source in lost or sent[source] + size <= READERS_MAX * share)
        )
        if len(batch) < BATCH_GROUPS and (
            is_within_shares or (source in lost and may_fill(group, target))
        ):
            taken[target] += 1
            batch.append(move)
            total += size
            received[target] += size
            sent[source] += size
        else:
            rest.append(move)
    return batch, rest
