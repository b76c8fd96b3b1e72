"""Messages for listing snapshots and for the stages of taking one.

The root leader takes all shard leaders through FREEZE, then MARK, then THAW. A frozen shard has
committed its clients' writes and blocks mutations. It thaws automatically after a timeout, and then
refuses MARK.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME
from cfs.core.levels import VOLUMES, Since

FAILBACK_PREFIX = "failback-"
"""The name prefix of the snapshots that a failback takes.

One of them has the path `/` and, as its scope, a copy of the other site's root directory:
`/.snapshots/NAME` shows that copy.
"""
ROOT_PREFIX = "@"
"""`/.snapshots/.trash/@NAME`, which is not listed, is the root directory in the snapshot NAME.

It lets root reach a snapshot whose own directory has been deleted.
"""
PATH_XATTR = "user.cfs.snapshot."
"""With a snapshot's name appended, the xattr of the trash that holds the snapshot's path."""
LOCAL = 1 << 31
"""The bit in a snapshot's epoch that marks it as site-local, that is, not replicated."""


def is_local(epoch: int) -> bool:
    """Return whether a snapshot epoch denotes a site-local (unreplicated) snapshot."""
    return epoch >= LOCAL


class Stage(enum.IntEnum):
    """A stage of taking a snapshot or a replication recovery point in one metadata shard."""

    FREEZE = 0
    """The snapshot stage that flushes clients' buffered changes and then blocks new ones."""
    MARK = 1
    """The snapshot protocol stage in which a quiesced metadata shard takes the snapshot.

    Raises Refused when the shard is not frozen for it any more.
    """
    THAW = 2
    """The snapshot protocol stage in which a metadata shard resumes accepting changes."""
    HOLD = 3
    """The stage that blocks a metadata shard's changes without flushing clients' buffers.

    Raises Refused if requests in flight do not finish soon.
    """
    REMEMBER = 4
    """The stage in which a quiesced metadata shard marks a site replication recovery point.

    Raises Refused as `MARK` does.
    """
    HIDE = 5
    """The stage that blocks a secondary site's reads while replicated changes are applied.

    It also recalls the readers' leases on the records that are about to change.
    """
    SEEN = 6
    """The stage that unblocks a secondary site's reads after replicated changes are applied."""
    FLUSH = 7
    """From level 8, the stage in which clients commit what they have buffered. Nothing is blocked.

    Raises Refused if a client of the required volume does not, as do `DRAIN` and `FREEZE`. The
    snapshot has no epoch yet; `RunStage.epoch` only identifies the repetitions of one request.
    """
    DRAIN = 8
    """From level 8, the stage that blocks new changes of the required volume, and flushes it."""
    QUIESCE = 9
    """From level 8, the stage that blocks all new changes, and ends the cross-shard ones."""


class Coverage(msgspec.Struct, frozen=True, array_like=True):
    """The volumes whose buffered changes a snapshot includes; of others, it has those stored."""

    required: int | None = ALL_VOLUMES
    """The volume without whose buffered changes the snapshot fails."""
    others: bool = False
    """Whether those of the other volumes are included too, if their clients store them promptly."""


EVERYTHING = Coverage()
PROMPT_CLIENTS = Coverage(None, others=True)
"""The coverage of a snapshot that serves many volumes, and so must not fail for one client."""


class RunStage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard's leader for one stage of taking the snapshot `epoch`."""

    shard: int
    epoch: int
    stage: Stage
    coverage: Coverage = EVERYTHING


class Snapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True, gc=False):
    """A completed, readable snapshot."""

    epoch: int
    name: str
    scope: int
    """The inode number of the directory whose subtree the snapshot shows."""
    path: str
    """The path of the snapshot's directory when the snapshot was taken.

    It starts at the volume's root, except in replies to members that reach all volumes.
    """
    created_ms: int
    """The wall-clock time at which the snapshot was taken."""
    schedule: str = ""
    """The schedule that took the snapshot, as `PERIOD of PATH`; empty if taken manually."""
    volume: Annotated[int, Since(VOLUMES)] = DEFAULT_VOLUME
    """Names and epochs are unique within a volume."""


class GetSnapshots(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the cluster leader for the snapshots of a volume, or of `ALL_VOLUMES`."""

    volume: int = DEFAULT_VOLUME
    """A member that reaches only one volume gets the snapshots of that one."""


class GetSnapshotsReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Readable snapshots, oldest first."""

    snapshots: tuple[Snapshot, ...]
    epochs: tuple[int, ...] = ()
    """For a member that reaches all volumes: the epochs of the snapshots of all of them."""


DIFF_LEVEL = 4
"""The feature level from which shards answer `GetChanged` and `FindNames`."""
ENTRY_DIFF_LEVEL = 5
"""The feature level from which shards answer `CompareEntries`."""


class GetChanged(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a shard for the next inodes of the snapshot `base` that may differ in `later`.

    Both snapshots are local, or neither is. A `later` of 0 is the live tree. Raises ESTALE.
    """

    shard: int
    base: int
    later: int
    after: int = 0


class Changed(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Inodes that may have changed. Deleted ones are omitted, since their directories changed."""

    directories: tuple[int, ...]
    files: dict[int, int]
    """The other inodes, with their link counts in the base."""
    after: int
    """The cursor for the next request; 0 at the end."""


class FindNames(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Search a batch of a snapshot's directory entries, backwards from a key, for some inodes."""

    shard: int
    snapshot: int
    inos: frozenset[int]
    before: bytes
    limit: int


class FoundNames(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Entries as (inode, directory, name), and the key to continue from; empty at the end."""

    entries: tuple[tuple[int, int, bytes], ...]
    before: bytes


class CompareEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Compare a batch of the entries of directory `ino` in two versions, as for `GetChanged`."""

    shard: int
    session: int
    ino: Annotated[int, msgspec.Meta(ge=0)]
    base: int
    later: int
    before: bytes = b""


class ChangedEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Added, removed or replaced names, and the key to continue from; empty at the end."""

    names: frozenset[bytes]
    before: bytes
