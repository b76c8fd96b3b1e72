"""The cluster-control Raft group's quota records, and the division of a limit among shards.

    marking ──> limiting ──> active ──> clearing ──> forgotten
     a tree is   caps are     it is      limits are off, a tree's
     walked      being set    enforced   marks are being taken away

A user's or group's quota begins with limiting. What each shard may use (its *cap*) is decided by
`share` and `raised`: caps never add up to more than the limit, or what is used already.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Annotated

import msgspec

from cfs.core.api.quota import TREE, UNLIMITED, Domain
from cfs.core.errors import Malformed, NotFound, Refused, Retryable
from cfs.core.kv import Reader, Writer
from cfs.core.levels import TRASH_ALLOWANCE, Since
from cfs.core.root import records
from cfs.core.root.command import Command
from cfs.core.root.records import encode, get, get_counters
from cfs.core.times import past_ms

QUOTA_PREFIX = b"q"
QUOTAS_MAX = 10_000
GRACE_S = 7 * 86_400
LIMIT_MAX = 1 << 62


class QuotaPhase(enum.IntEnum):
    """The lifecycle phase of a quota."""

    MARKING = 0
    LIMITING = 1
    ACTIVE = 2
    CLEARING = 3


class QuotaRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored limits of a directory, user or group quota; -1 means unlimited.

    Times are wall clock milliseconds.
    """

    domain: Domain
    name: str
    """The quota's directory path, user name or group name at the time it was set."""
    phase: QuotaPhase
    bytes_hard: int = UNLIMITED
    bytes_soft: int = UNLIMITED
    inodes_hard: int = UNLIMITED
    inodes_soft: int = UNLIMITED
    grace_s: int = GRACE_S
    """The grace period in seconds for which a soft quota limit may be exceeded."""
    bytes_over_ms: int = 0
    """The time at which usage exceeded the soft limit, or 0 if it is within the limit."""
    inodes_over_ms: int = 0
    version: int = 0
    """A version number that increases with every change of this quota record."""
    has_overdraft: Annotated[bool, Since(TRASH_ALLOWANCE)] = False
    """Whether a volume has a recovery's allowance, or has been above its bytes since it had one."""


class PutQuota(Command, frozen=True, kw_only=True, tag="quota"):
    """Store a quota record unless it changed concurrently. Returns the new quota version."""

    record: QuotaRecord
    was: int
    """The version that the stored quota must have (compare-and-swap); 0 if it must not exist."""


class ForgetQuota(Command, frozen=True, kw_only=True, tag="unquota"):
    """Delete the record of a quota whose removal has finished."""

    domain: Domain


class RaiseTerm(Command, frozen=True, kw_only=True, tag="quotaterm"):
    """Increase the fencing token with which the cluster leader sets the shards' quota limits.

    `RaiseTerm` raises the offset that is added to the root leader's Raft term.

    After a restore, shards may have seen later terms.
    """

    base: int


def key_of(domain: Domain) -> bytes:
    """Return the database key of a quota's record."""
    return QUOTA_PREFIX + bytes([domain.kind]) + domain.id.to_bytes(8, "big")


def read_all(kv: Reader) -> list[QuotaRecord]:
    """Return all quotas of directory trees, users and groups."""
    return records.get_all(kv, QuotaRecord, QUOTA_PREFIX)


def find(kv: Reader, domain: Domain) -> QuotaRecord | None:
    """Return one quota, or None."""
    return get(kv, QuotaRecord, key_of(domain))


def put(kv: Writer, command: PutQuota) -> int:
    """Store a quota record and return the new quota version."""
    record = command.record
    check(record)
    existing = find(kv, record.domain)
    if (0 if existing is None else existing.version) != command.was:
        raise Retryable(f"the quota of {record.name} has changed meanwhile")
    if existing is None and len(read_all(kv)) >= QUOTAS_MAX:
        raise Refused(f"the limit of {QUOTAS_MAX} quotas is reached: remove some")
    version = get_counters(kv).quota_version + 1
    kv.put(key_of(record.domain), encode(msgspec.structs.replace(record, version=version)))
    return _count(kv, version)


def forget(kv: Writer, command: ForgetQuota) -> int:
    """Delete the record of a cleared quota and return the new quota version."""
    record = find(kv, command.domain)
    if record is not None and record.phase != QuotaPhase.CLEARING:
        raise Refused(f"the quota of {record.name} is still active: remove it first")
    kv.delete(key_of(command.domain))
    return _count(kv, get_counters(kv).quota_version + 1)


def raise_term(kv: Writer, command: RaiseTerm) -> int:
    """Increase the fencing token with which the cluster leader sets the shards' quota limits.

    `RaiseTerm` raises the offset that is added to the root leader's Raft term.
    """
    counters = get_counters(kv)
    base = max(counters.quota_base, command.base)
    records.put_counters(kv, msgspec.structs.replace(counters, quota_base=base))
    return base


def _count(kv: Writer, version: int) -> int:
    records.put_counters(kv, msgspec.structs.replace(get_counters(kv), quota_version=version))
    return version


def check(record: QuotaRecord) -> None:
    """Raise Malformed for invalid quota limits."""
    for what, hard, soft in (
        ("bytes", record.bytes_hard, record.bytes_soft),
        ("inodes", record.inodes_hard, record.inodes_soft),
    ):
        if not UNLIMITED <= hard <= LIMIT_MAX or not UNLIMITED <= soft <= LIMIT_MAX:
            raise Malformed(f"{max(hard, soft)} {what} is not a valid limit")
        if UNLIMITED < hard < soft:
            raise Malformed(f"the soft limit of {what} is above the hard one: {soft} > {hard}")
    if not 0 <= record.grace_s <= 3650 * 86_400:
        raise Malformed(
            f"a grace period of {record.grace_s} s is out of range: use up to ten years"
        )


def require(kv: Reader, domain: Domain) -> QuotaRecord:
    """Return one quota. Raises NotFound."""
    record = find(kv, domain)
    if record is None:
        raise NotFound("there is no such quota; see cfs quota list")
    return record


# --- effective limits and their division among shards


def limits(record: QuotaRecord, now_ms: int) -> tuple[int, int]:
    """Return the effective byte and inode limits; a soft limit hardens after its grace.

    Until then, a quota with only a soft limit gets an unreachably high one. Any limit makes clients
    reserve quota before they accept writes, so the soft limit can take effect immediately.
    """
    return (
        _limit(record.bytes_hard, record.bytes_soft, record.bytes_over_ms, record.grace_s, now_ms),
        _limit(
            record.inodes_hard, record.inodes_soft, record.inodes_over_ms, record.grace_s, now_ms
        ),
    )


def _limit(hard: int, soft: int, over_ms: int, grace_s: int, now_ms: int) -> int:
    if soft != UNLIMITED and over_ms and now_ms >= over_ms + grace_s * 1000:
        return soft if hard == UNLIMITED else min(hard, soft)
    return LIMIT_MAX if hard == UNLIMITED != soft else hard


def limits_something(record: QuotaRecord) -> bool:
    """Return whether a quota record sets any limit."""
    limits_ = record.bytes_hard, record.bytes_soft, record.inodes_hard, record.inodes_soft
    return any(limit != UNLIMITED for limit in limits_)


def noted(record: QuotaRecord, used: tuple[int, int], now_ms: int) -> QuotaRecord:
    """Return a copy of a quota with its soft-limit grace timers updated for current usage."""
    over = {
        "bytes_over_ms": _over(used[0], record.bytes_soft, record.bytes_over_ms, now_ms),
        "inodes_over_ms": _over(used[1], record.inodes_soft, record.inodes_over_ms, now_ms),
    }
    return msgspec.structs.replace(record, **over)


def _over(used: int, soft: int, since_ms: int, now_ms: int) -> int:
    if soft == UNLIMITED or used <= soft:
        return 0
    return past_ms(since_ms, now_ms) or now_ms


def share(limit: int, taken: Sequence[int], wanting: int = -1, need: int = 0) -> list[int]:
    """Divide a quota limit among shards: each gets its usage plus part of the remainder.

    The shard `wanting` first gets its `need` or half of the remainder, whichever is more. If usage
    exceeds the limit, the limit is divided in proportion to usage.
    """
    if limit == UNLIMITED:
        return [UNLIMITED] * len(taken)
    total = sum(taken)
    if total > limit:
        return [limit * part // total for part in taken]
    left = limit - total
    caps = list(taken)
    if wanting >= 0:
        given = min(left, max(need, left // 2))
        caps[wanting] += given
        left -= given
    per_shard = left // len(caps)
    return [cap + per_shard for cap in caps]


def raised(limit: int, caps: Sequence[int], wanted: Sequence[int]) -> list[int]:
    """Increase each shard's share of a quota towards its wanted size, within the total limit.

    `caps` are the current caps, after any planned reductions that were possible.
    """
    if limit == UNLIMITED:
        return list(wanted)
    left = max(0, limit - sum(caps))
    new_caps = []
    for cap, want in zip(caps, wanted, strict=True):
        more = max(0, min(want - cap, left))
        new_caps.append(cap + more)
        left -= more
    return new_caps


def is_tree(record: QuotaRecord) -> bool:
    """Return whether a quota applies to a directory tree."""
    return record.domain.kind == TREE


records.add_kind(QuotaRecord)
