"""The cluster-wide Raft commands that manage snapshots and the retention of deleted files.

They belong to the root group, and the `snapshots` module applies them.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.levels import SITE_CONTROLS, VOLUMES, Since
from cfs.core.root.records import Share


class BeginSnapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="snapshot"):
    """Start a snapshot and return its epoch. Refused if the name is in use."""

    name: str
    scope: int
    path: str
    now_ms: int
    schedule: str = ""
    volume: Annotated[int, Since(VOLUMES)] = DEFAULT_VOLUME
    shares: Annotated[tuple[Share, ...], Since(VOLUMES)] = ()
    """With `ALL_VOLUMES`: the volumes that share the epoch; see `SnapshotRecord.shares`."""


class BeginLocalSnapshot(BeginSnapshot, frozen=True, kw_only=True, tag="local_snapshot"):
    """Start a site-local (unreplicated) snapshot; its epoch identifies it as local."""

    LEVEL: ClassVar[int] = SITE_CONTROLS


class SettleSnapshot(
    msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="settle_snapshot"
):
    """The command that ends a snapshot's creation, by making it readable or abandoning it.

    `ready` means that every shard has taken it.
    """

    epoch: int
    ready: bool


class DeleteSnapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="unshot"):
    """Hide a snapshot and start deleting it."""

    epoch: int
    volumes: Annotated[tuple[int, ...], Since(VOLUMES)] = ()
    """The volumes that give up a shared epoch, which is deleted when none is left."""


class ForgetSnapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="forget"):
    """Delete the record of a snapshot that every metadata shard has dropped."""

    epoch: int


class SetSchedule(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="schedule"):
    """Set a directory's snapshot schedule; an empty `keep` removes it."""

    scope: int
    path: str
    keep: dict[str, int]
    volume: Annotated[int, Since(VOLUMES)] = DEFAULT_VOLUME


class SetLocalSchedule(SetSchedule, frozen=True, kw_only=True, tag="local_schedule"):
    """Set the schedule of a directory's site-local (unreplicated) snapshots."""

    LEVEL: ClassVar[int] = SITE_CONTROLS


class KeepTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="trash"):
    """Set the trash retention in seconds; `told` means that every shard has received it."""

    keep_s: int
    told: bool = False
