"""The shard commands that prepare the addition of shards; `seeding` applies them."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from cfs.core.levels import SHARD_GROWTH, STAGGERED_SERIALS, VOLUMES, Since
from cfs.core.meta.quota_commands import Cap


class SetShardCount(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="shard_count"):
    """Record that transactions may involve this many shards from now on."""

    LEVEL: ClassVar[int] = SHARD_GROWTH

    count: int


class StaggerSerials(msgspec.Struct, frozen=True, array_like=True, tag="stagger_serials"):
    """Number new inodes from the shard's own start, `cfs.core.ids.serial_start`."""

    LEVEL: ClassVar[int] = STAGGERED_SERIALS


class AddDeleted(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="add_deleted"):
    """Refuse references to segments that were deleted before the shard existed."""

    LEVEL: ClassVar[int] = SHARD_GROWTH

    ranges: tuple[tuple[int, int, int], ...]
    """The session, and the first and last sequence number, of each range of segment ids."""


class Seed(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="seed"):
    """Initialise an unused shard with the state that all shards share; see `records.State`."""

    LEVEL: ClassVar[int] = SHARD_GROWTH

    number: int
    """Increases with each attempt, so that a delayed command changes nothing."""
    serial: int = 0
    epoch: int = 0
    snapshots: tuple[int, ...] = ()
    local_snapshots: tuple[int, ...] = ()
    trash_s: int = 0
    key_floor: int = 0
    limits: int = 0
    quota_term: int = 0
    caps: tuple[Cap, ...] = ()
    secondary: bool = False
    key_floors: Annotated[tuple[int, ...], Since(VOLUMES)] = ()
