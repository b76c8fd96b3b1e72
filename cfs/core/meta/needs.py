"""Predicts the quota that operations will need before they are applied.

The shard leader can then request a larger share first.
"""

from __future__ import annotations

from collections.abc import Iterable

from cfs.core.api.quota import QuotaNeed
from cfs.core.kv import Reader
from cfs.core.meta import estimates, quota
from cfs.core.meta.commands import ClientOp, MakeInode, Step
from cfs.core.meta.operations import OPERATIONS


def lacking(
    kv: Reader, ops: Iterable[ClientOp], steps: Iterable[Step] = ()
) -> tuple[QuotaNeed, ...]:
    """Return the quotas of which these operations need more than this shard's share has left."""
    sums: estimates.Sums = {}
    for op in ops:
        OPERATIONS[type(op)].estimate_quota(kv, op, sums)
    for step in steps:
        if isinstance(step, MakeInode):
            estimates.of_step(step, sums)
    short: list[QuotaNeed] = []
    for domain, (count, inodes) in sums.items():
        bytes_left, inodes_left = quota.remaining(quota.usage(kv, domain))
        if count > max(0, bytes_left) or inodes > max(0, inodes_left):
            short.append(QuotaNeed(domain=domain, bytes=count, inodes=inodes))
    return tuple(short)
