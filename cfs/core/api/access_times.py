"""Access times: the relatime rule and the message that reports reads to a metadata shard."""

from __future__ import annotations

import msgspec

DAY_NS = 86_400 * 10**9


class Accessed(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="accessed"):
    """Reports reads in one metadata shard as (inode, time in nanoseconds since the epoch) pairs.

    A time is applied only if `is_due` holds and the inode has not changed since the read.
    """

    shard: int
    times: tuple[tuple[int, int], ...]


def is_due(atime_ns: int, mtime_ns: int, ctime_ns: int, now_ns: int) -> bool:
    """Return whether a read must update atime under the relatime rule.

    It must if atime is not after the last change, or is more than a day old.
    """
    return atime_ns <= max(mtime_ns, ctime_ns) or now_ns - atime_ns > DAY_NS
