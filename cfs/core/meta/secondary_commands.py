"""The Raft commands with which a secondary site's shards apply the primary's metadata.

The `secondary` module applies them.

`number` identifies the replication pass and increases with each one, so a delayed command of an
earlier pass is refused. 0 skips this check.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from cfs.core.api.backup import BACKUP_LEVEL
from cfs.core.levels import RESTORE_HOLD, SITE_CONTROLS, SITE_RESUME, Since

STEP_RECORDS = 2000


class Stage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="stage"):
    """Store metadata updates from the primary site without making them visible yet.

    An empty value deletes its record.

    `reset` first discards earlier staged records. `whole` marks a full copy: all other replicated
    records will be deleted. The shard becomes a secondary.
    """

    LEVEL: ClassVar[int] = 2

    records: tuple[tuple[bytes, bytes], ...]
    reset: bool = False
    whole: bool = False
    number: int = 0


class ApplyStaged(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="show"):
    """Make up to `count` pending metadata updates from the primary site visible."""

    LEVEL: ClassVar[int] = 2

    count: int = STEP_RECORDS
    number: int = 0


class Unstage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="unstage"):
    """Discard up to `count` pending metadata updates from the primary site.

    This happens before staging restarts or ends.
    """

    LEVEL: ClassVar[int] = 2

    count: int = STEP_RECORDS
    number: int = 0


class SwapCheckpoint(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="checkpoint"):
    """Return the encoded `Checkpoint` of the staged records as a cursor, and store a new one.

    An empty `value` only reads. Showing or discarding the staged records deletes the checkpoint.
    """

    LEVEL: ClassVar[int] = SITE_RESUME

    number: int
    value: bytes = b""


class Evict(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="evict"):
    """Free the data of files that pending updates from the primary site delete or truncate.

    One command handles one batch of extent pages.

    The files stay visible until the next recovery point is shown, but reading them fails.
    """

    LEVEL: ClassVar[int] = SITE_CONTROLS

    number: int
    after: bytes = b""


class Lead(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="lead"):
    """Make a secondary site's shard writable, discarding unapplied updates from the primary."""

    LEVEL: ClassVar[int] = 2


class Follow(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="follow"):
    """Make the metadata shard a secondary, which accepts changes only from the primary site."""

    LEVEL: ClassVar[int] = 2


class BeginLoad(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="load_begin"):
    """Make an empty shard read-only, so that a backup can be loaded into it; see `loading`."""

    LEVEL: ClassVar[int] = BACKUP_LEVEL
    fence: Annotated[int, Since(RESTORE_HOLD)] = 0
    """Identifies this restore, so that the process of an aborted one can load nothing more."""


class Unload(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="load_abort"):
    """Remove the next loaded records from a shard. Once none is left, make it writable."""

    LEVEL: ClassVar[int] = RESTORE_HOLD


class EndLoad(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="load_end"):
    """Make a shard writable after a backup was loaded into it."""

    LEVEL: ClassVar[int] = BACKUP_LEVEL
