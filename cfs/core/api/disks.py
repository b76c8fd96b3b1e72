"""Messages with which the root leader drains one disk of a storage node (feature level 7)."""

from __future__ import annotations

import msgspec


class DrainDisk(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Move the next fragments of a disk to the node's other disks, or remove it if it is empty.

    The disk takes no new fragments until a minute after the last call. Raises NoSpace, Refused if
    the disk has failed and cannot list its fragments, and Unavailable if it is missing.
    """

    disk_id: bytes
    bytes_max: int = 0
    """The step ends with the fragment that reaches this size."""
    after: bytes = b""
    after_index: int = 0
    stop: bool = False
    """Move nothing, and let the disk take new fragments again."""


class DrainedDisk(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of one step of a disk's drain. Sizes are in bytes."""

    moved: int = 0
    left: int = 0
    after: bytes = b""
    """The cursor of the next step; empty at the end of a pass."""
    after_index: int = 0
    error: str = ""
    """Why a fragment was skipped, if any was."""
    removed: bool = False


class BalanceDisks(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Move some fragments from a node's fullest disk to emptier ones (feature level 12)."""

    bytes_max: int
    """The step ends with the fragment that reaches this size."""
    depth: int = 0
    """In the first pass, the most fragments of a segment on the node; see `balance.Levels`."""
    after: dict[bytes, bytes | None] = {}
    """The cursors of the last reply; empty at the start of a pass."""


class BalancedDisks(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of one step of balancing a node's disks."""

    moved: int = 0
    """The bytes that have moved."""
    after: dict[bytes, bytes | None] = {}
    """The cursor of each disk by its id, or None after its last fragment. Empty after the pass."""
    error: str = ""
    """Why a fragment was skipped, if any was."""
