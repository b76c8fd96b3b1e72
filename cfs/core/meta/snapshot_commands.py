"""The Raft commands that manage a metadata shard's snapshots and its trash of deleted files.

The `commands` module re-exports them.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.levels import SITE_CONTROLS


class TakeSnapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="snapshot"):
    """The command that takes a numbered snapshot of a metadata shard's current state.

    It is refused if the shard is past that epoch.
    """

    epoch: int


class DropSnapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="unsnapshot"):
    """Delete a snapshot or, if it was not taken here, prevent it from ever being taken."""

    epoch: int


class TakeLocalSnapshot(
    msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="local_snapshot"
):
    """The command that takes a site-local (unreplicated) snapshot of a metadata shard.

    It is refused when a later one was taken or dropped.
    """

    LEVEL: ClassVar[int] = SITE_CONTROLS

    epoch: int


class DropLocalSnapshot(
    msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="drop_local_snapshot"
):
    """Delete a site-local snapshot, and a batch of old record versions that only it needed."""

    LEVEL: ClassVar[int] = SITE_CONTROLS

    epoch: int
    after: bytes = b""


class PurgeRetired(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="purge_retired"):
    """Erase from site-local snapshots a batch of inline file data encrypted with retired keys."""

    LEVEL: ClassVar[int] = SITE_CONTROLS

    after: bytes = b""


class SetTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="trash"):
    """Set the trash retention time in seconds; 0 disables the trash."""

    keep_s: int


class EmptyTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="empty_trash"):
    """The command that permanently deletes listed or expired inodes from the trash.

    It purges `inos`, and a batch of inodes deleted before `before_ns` if that is set.
    """

    before_ns: int = 0
    inos: tuple[int, ...] = ()
