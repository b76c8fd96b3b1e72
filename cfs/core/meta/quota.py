"""Quota accounting and enforcement by directory tree, user and group.

Every inode counts in three domains: its tree (`project`, the tree's root inode, or 0), its owner
and its group. It counts as one inode plus its `size` in bytes (for a directory the entry count, as
`stat` shows). A file also counts the space *charged* (reserved) beyond its size. Inodes in the
trash do not count; unlinked but open ones do.

Usage is derived from the inodes that an operation changes when its draft is committed, so it is
exact by construction. A shard knows only its own share (`cap`) of each limit. The shares never add
up to more than the limit, so a shard never has to consult another. A client operation that would
exceed a cap fails atomically with EDQUOT, unless `credit` covers it. Directory entries are counted
but never refused, because the inode limit bounds them.

Inodes numbered above `State.counted` are not counted yet: shards that predate quotas count their
inodes incrementally.

Tree membership is a mark on each inode. New inodes inherit their directory's mark, and entries
cannot move between trees (EXDEV, as on XFS, so `mv` copies). Trees do not nest.

Outside the default volume, an inode counts for its volume instead of its owner and group, because
each tenant has its own users. The volume's count includes everything else that a tenant can pile
up in a shard: the trash, exempt files, extended attributes, ACLs, and an inode for each hard link.
"""

from __future__ import annotations

import errno
import itertools
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cfs.core.api.annex import EXEMPT
from cfs.core.api.meta import Attr
from cfs.core.api.quota import GROUP, NAMES, TREE, UNLIMITED, USER, VOLUME, Domain
from cfs.core.errors import FsError
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, volumes
from cfs.core.meta.records import INODE, USAGE, Credit, Inode, Usage

if TYPE_CHECKING:
    from cfs.core.meta.draft import Draft

ALL = (1 << 64) - 1
"""The value of `State.counted` once a recount has covered all inodes."""
STEP_INODES = 256
"""The number of inodes counted per Raft log entry during a recount of quota usage."""
_KIND, _DIRECTORY = 0o170000, stat.S_IFDIR

Owners = tuple[int, int, int] | Domain
"""The tree, user and group to which an inode's usage is attributed, or a single domain."""
Sums = dict[Owners, list[int]]
"""Quota usage per owner: bytes, reserved bytes, inodes, and bytes subject to enforcement."""


def domains(inode: Inode | Attr) -> tuple[Domain, ...]:
    """Return the quota domains of an inode."""
    return domains_of(inode.project, inode.uid, inode.gid, inode.volume)


def domains_of(project: int, uid: int, gid: int, volume: int = 0) -> tuple[Domain, ...]:
    """Return the quota domains of an inode with these fields."""
    owners = (Domain(VOLUME, volume),) if volume else (Domain(USER, uid), Domain(GROUP, gid))
    return (Domain(TREE, project), *owners) if project else owners


def usage(kv: Reader, domain: Domain) -> Usage:
    """Return the quota usage and limits of a directory tree, user or group in this shard."""
    value = kv.get(keys.usage(domain.kind, domain.id))
    return Usage() if value is None else USAGE.decode(value)


def usages(kv: Reader, after: Domain | None = None) -> Iterator[tuple[Domain, Usage]]:
    """Yield the directory trees, users and groups that have quota usage or limits in this shard.

    They come in order after `after`.
    """
    start = b"q" if after is None else keys.usage(after.kind, after.id) + b"\0"
    for key, value in kv.scan(start, prefix_end(b"q")):
        yield Domain(key[1], keys.number_at(key, 2)), USAGE.decode(value)


def is_limited(current: Usage) -> bool:
    """Return whether a directory tree, user or group has a quota limit in this metadata shard."""
    return current.cap_bytes != UNLIMITED or current.cap_inodes != UNLIMITED


def remaining(current: Usage) -> tuple[int, int]:
    """Return the bytes and inodes left under a quota limit; negative if it is exceeded."""
    return (
        keys.OFFSET_MAX
        if current.cap_bytes == UNLIMITED
        else current.cap_bytes - current.bytes - current.held,
        keys.OFFSET_MAX
        if current.cap_inodes == UNLIMITED
        else current.cap_inodes - current.inodes - current.promised,
    )


# --- counting ------------------------------------------------------------------------------------


def count(draft: Draft, changed: Mapping[int, Inode | None]) -> Sums:
    """Return the change in quota usage that these changed inodes cause."""
    sums: Sums = {}
    counted = draft.state.counted
    for ino, after in changed.items():
        if ino > counted:
            continue
        before = draft.before(ino)
        if before is None:
            if after is not None:
                _add_usage(sums, after, 1)
        elif after is None:
            _add_usage(sums, before, -1)
        elif not _same_usage(before, after):
            _add_usage(sums, before, -1)
            _add_usage(sums, after, 1)
    return sums


def spread(sums: Sums) -> dict[Domain, list[int]]:
    """Split usage keyed by (tree, user, group) into separate totals per tree, user and group."""
    by_domain: dict[Domain, list[int]] = {}
    for owners, delta in sums.items():
        for domain in (owners,) if isinstance(owners, Domain) else domains_of(*owners):
            total = by_domain.get(domain)
            by_domain[domain] = (
                delta if total is None else [x + y for x, y in zip(total, delta, strict=True)]
            )
    return by_domain


def added(current: Usage, delta: list[int]) -> Usage:
    """Return the quota usage of a directory tree, user or group after applying a change."""
    updated = replace(
        current,
        bytes=current.bytes + delta[0],
        held=current.held + delta[1],
        inodes=current.inodes + delta[2],
    )
    assert min(updated.bytes, updated.held, updated.inodes) >= 0, updated
    return shrink_caps(updated)


def shrink_caps(current: Usage) -> Usage:
    """Lower a shard's quota limits towards their targets, as far as current usage allows."""
    if current.share_bytes >= 0:
        taken = current.bytes + current.held
        cap, share = _lowered(current.cap_bytes, current.share_bytes, taken)
        current = replace(current, cap_bytes=cap, share_bytes=share)
    if current.share_inodes >= 0:
        taken = current.inodes + current.promised
        cap, share = _lowered(current.cap_inodes, current.share_inodes, taken)
        current = replace(current, cap_inodes=cap, share_inodes=share)
    return current if current.credit is None else _restore_credit(current, current.credit)


def _restore_credit(current: Usage, used: Credit) -> Usage:
    """Forget the excess of bytes or of inodes if that usage is within the shard's share again."""
    bytes_left, inodes_left = remaining(current)
    if used.bytes and bytes_left >= 0 > current.share_bytes:
        used = replace(used, bytes=0)
    if used.inodes and inodes_left >= 0 > current.share_inodes:
        used = replace(used, inodes=0)
    return current if used is current.credit else replace(current, credit=used)


def _lowered(cap: int, share: int, taken: int) -> tuple[int, int]:
    cap = max(share, min(cap, taken))
    return cap, share if cap > share else -1


def excesses(
    usage_of: Callable[[Domain], Usage], sums: Sums, promised: Mapping[Domain, int]
) -> Iterator[tuple[Domain, int, int]]:
    """Yield each domain whose cap a change would exceed, with the bytes and inodes beyond it."""
    differences = spread(sums)
    for domain in {**differences, **promised}:
        current = usage_of(domain)
        if not is_limited(current):
            continue
        delta = differences.get(domain, [0, 0, 0, 0])
        bytes_left, inodes_left = remaining(current)
        inodes = delta[2] + promised.get(domain, 0)
        excess_bytes = max(0, min(delta[3], delta[0] + delta[1] - bytes_left))
        excess_inodes = max(0, min(inodes, inodes - inodes_left))
        if excess_bytes or excess_inodes:
            yield domain, excess_bytes, excess_inodes


def exceeded(domain: Domain, what: str) -> FsError:
    """Return the EDQUOT error for a directory tree, user or group that is over its quota."""
    subject = f"{NAMES[domain.kind]} {domain.id}"
    return FsError(errno.EDQUOT, f"the quota of {subject} has no room for more {what}")


def _same_usage(first: Inode, other: Inode) -> bool:
    return (
        (not first.volume or _overhead(first) == _overhead(other))
        and first.size == other.size
        and first.charged == other.charged
        and first.uid == other.uid
        and first.gid == other.gid
        and first.project == other.project
        and bool(first.trashed) == bool(other.trashed)
        and first.flags & EXEMPT == other.flags & EXEMPT
    )


def _add_usage(sums: Sums, inode: Inode, sign: int) -> None:
    counts = not (inode.trashed or inode.flags & EXEMPT)
    if not inode.volume:
        if counts:
            _add(sums, (inode.project, inode.uid, inode.gid), inode, sign)
        return
    if counts and inode.project:
        _add(sums, Domain(TREE, inode.project), inode, sign)
    delta = _add(sums, Domain(VOLUME, inode.volume), inode, sign)
    extra, links = _overhead(inode)
    delta[0] += sign * extra
    delta[2] += sign * links
    delta[3] += sign * extra


def _overhead(inode: Inode) -> tuple[int, int]:
    """Return the bytes and the inodes that only a volume's quota counts."""
    links = max(0, inode.nlink - 1) if inode.mode & _KIND != _DIRECTORY else 0
    return inode.xattr_bytes + len(inode.acl) + len(inode.default_acl), links


def _add(sums: Sums, owners: Owners, inode: Inode, sign: int) -> list[int]:
    size, held = inode.size, 0
    if inode.charged > size:
        held = inode.charged - size
    delta = sums.get(owners)
    if delta is None:
        delta = sums[owners] = [0, 0, 0, 0]
    delta[0] += sign * size
    delta[1] += sign * held
    delta[2] += sign
    if inode.mode & _KIND != _DIRECTORY:
        delta[3] += sign * (size + held)
    return delta


def count_all(inodes: Iterable[Inode]) -> dict[Domain, tuple[int, int]]:
    """Recount the bytes and inodes of each tree, user and group from scratch, for verification."""
    sums: Sums = {}
    for inode in inodes:
        _add_usage(sums, inode, 1)
    return {domain: (delta[0], delta[2]) for domain, delta in spread(sums).items()}


def step(draft: Draft) -> None:
    """Add the next batch of uncounted inodes to the quota usage, if any remain."""
    state = draft.state
    if state.counted == ALL:
        return
    scan = draft.kv.scan(keys.inode(state.counted + 1), prefix_end(b"i"))
    batch = list(itertools.islice(scan, STEP_INODES))
    sums: Sums = {}
    for _, value in batch:
        _add_usage(sums, INODE.decode(value), 1)
    draft.usage_changes.take(sums)
    state.counted = keys.number_at(batch[-1][0], 1) if len(batch) == STEP_INODES else ALL
    draft.commit(changed=False)


# --- trees ---------------------------------------------------------------------------------------


def is_top(inode: Inode | Attr, ino: int) -> bool:
    """Return whether an inode is the root of a quota tree."""
    return inode.project == ino


def check_move(
    moved: Inode | Attr, ino: int, old_parent: Inode | Attr, new_parent: Inode | Attr
) -> None:
    """Raise EXDEV if a rename would cross the boundary of a volume or a quota tree."""
    volumes.check_same(moved, new_parent, ino)
    volumes.check_same(old_parent, new_parent, ino)
    if old_parent.project != new_parent.project:
        raise cross_tree_error(ino)
    if moved.project != new_parent.project and not is_top(moved, ino):
        raise cross_tree_error(ino)


def cross_tree_error(ino: int) -> FsError:
    """Return the EXDEV error that makes `mv` copy across quota trees."""
    return FsError(errno.EXDEV, f"inode {ino} would change its quota tree: copy it")
