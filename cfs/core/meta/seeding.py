"""Makes a new shard look as if it had existed, empty, since the cluster was created.

It has every snapshot, refuses deleted segments and retired keys, and has a share of zero in every
quota. Code that visits all shards therefore needs no special case for added ones.
`cfs.fs.root.namespace.shard_growth` sends the commands, each of which may arrive late or twice.
"""

from __future__ import annotations

from itertools import islice

import msgspec
from msgspec.structs import replace

from cfs.core.errors import Refused
from cfs.core.ids import ShardId, serial_start
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import collection, key_floors, keys, quota, read, secondary
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import (
    DELETED,
    GROWTH,
    LOCAL_SNAPSHOTS,
    Growth,
    LocalSnapshots,
    State,
    Usage,
)
from cfs.core.meta.results import Done
from cfs.core.meta.secondary_commands import Follow
from cfs.core.meta.seed_commands import AddDeleted, Seed, SetShardCount, StaggerSerials

PAGE_RANGES = 512
"""The ranges of deleted segments in one log entry: as much work as a garbage collection round."""


class GetTemplate(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="template"):
    """Ask an existing shard for the state that new shards inherit."""

    after: bytes = b""


class Template(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A shard's counters, and one page of its ranges of deleted segments."""

    state: State
    loading: bool
    deleted: tuple[tuple[int, int, int], ...]
    after: bytes
    """The cursor for the next page; empty after the last one."""
    key_floors: tuple[int, ...] = ()


def template(kv: Reader, query: GetTemplate) -> Template:
    """Read the state that new shards inherit."""
    start = max(b"D", query.after + b"\0")
    page = list(islice(kv.scan(start, prefix_end(b"D")), PAGE_RANGES))
    return Template(
        state=read.totals(kv),
        loading=kv.get(keys.LOADING) is not None,
        deleted=tuple(
            (keys.number_at(key, 1), keys.number_at(key, 9), DELETED.decode(value).last)
            for key, value in page
        ),
        after=page[-1][0] if len(page) == PAGE_RANGES else b"",
        key_floors=() if query.after else key_floors.read_all(kv),
    )


def read_growth(kv: Reader) -> Growth:
    """Return a shard's record of the addition of shards."""
    value = kv.get(keys.GROWTH)
    return Growth() if value is None else GROWTH.decode(value)


def set_shard_count(draft: Draft, command: SetShardCount) -> Done:
    """Raise the recorded number of shards."""
    growth = read_growth(draft)
    if command.count > growth.shard_count:
        draft.put(keys.GROWTH, GROWTH.encode(replace(growth, shard_count=command.count), 0))
    return Done()


def stagger_serials(draft: Draft, _command: StaggerSerials) -> Done:
    """Move the shard's inode counter above its start, unless the primary site's counter rules."""
    start = serial_start(ShardId(draft.shard))
    if draft.state.serial < start and not secondary.is_secondary(draft.kv):
        draft.state.serial += start  # a sum keeps the gap that a failover or restore has left
    return Done()


def add_deleted(draft: Draft, command: AddDeleted) -> Done:
    """Merge ranges of deleted segments into those of the shard."""
    collection.add_deleted(draft, command.ranges)
    return Done()


def seed(draft: Draft, command: Seed) -> Done:
    """Replace the inherited state. Raises Refused for a stale command or a shard in use."""
    growth, state = read_growth(draft), draft.state
    if command.number == growth.seed:
        return Done()
    if command.number < growth.seed or state.inodes or state.versions:
        raise Refused(f"shard {draft.shard} is in use, or a later leader has initialised it")
    draft.put(keys.GROWTH, GROWTH.encode(replace(growth, seed=command.number), 0))
    state.serial = max(state.serial, command.serial)
    state.epoch, state.snapshots = command.epoch, command.snapshots
    state.trash_s, state.key_floor = command.trash_s, command.key_floor
    key_floors.raise_to(draft.kv, command.key_floors)
    state.limits, state.quota_term = command.limits, command.quota_term
    numbers = command.local_snapshots
    draft.local = LocalSnapshots(numbers=numbers, highest=max(numbers, default=0))
    draft.put(keys.LOCAL_SNAPSHOTS, LOCAL_SNAPSHOTS.encode(draft.local, 0))
    for domain, _ in list(quota.usages(draft.kv)):
        draft.usage_changes.set_usage(domain, Usage())
    for cap in command.caps:
        draft.usage_changes.set_usage(cap.domain, Usage(cap_bytes=cap.bytes, cap_inodes=cap.inodes))
    if command.secondary:
        return secondary.follow(draft, Follow())
    draft.delete(keys.FOLLOWS)
    return Done()
