"""Results of a shard's commands: tagged msgpack arrays, so that they can cross between meta nodes.

`Failed` stands for any other when a command is refused.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import msgspec

from cfs.core.api.meta import Attr, OpResult
from cfs.core.api.quota import Domain
from cfs.core.errors import CfsError, Malformed
from cfs.core.formats import UNREADABLE


class Failed(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="failed"):
    """The result of a metadata shard command that was refused and changed nothing.

    `error` is `CfsError.to_wire()`.
    """

    error: list[Any]


class Done(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="done"):
    """The result of a metadata command that succeeded or had already taken effect."""


class Opened(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="opened"):
    """The result of opening a client session; `expired` means that it lost its WRITE leases."""

    applied_seq: int
    expired: bool
    leases: tuple[int, ...]
    """The inodes on which the client session holds WRITE leases."""


class Refused(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="refused"):
    """The result of storing a client operation's error reply: the reply that retries now get."""

    answer: OpResult


class Reclaimed(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="reclaimed"):
    """The result of one batch of inode deletion or quota recounting: whether all is done."""

    done: bool


class Emptied(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="emptied"):
    """The inodes purged from the trash, which are now orphans."""

    inos: tuple[int, ...]


class QueueReplayed(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="replayed"):
    """The inodes that have lost their last name in the replay of a queue journal."""

    orphans: tuple[int, ...]
    is_blocked: bool
    """Whether an operation has met a transaction's lock, so that the replay must be repeated."""


class Packed(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="packed"):
    """The number of inline chunks that still existed and have been moved into a data segment."""

    replaced: int


class BatchResult(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="shown"):
    """The result of processing one batch of pending updates from the primary site.

    `left` means that more may remain.
    """

    left: bool


class Scanned(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="scanned"):
    """The result of one batch of a metadata scan: how many records changed, and where to resume.

    The cursor is empty at the end.
    """

    changed: int
    after: bytes = b""


class Relocated(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="relocated"):
    """The number of relocated extents, and the next cursor (empty at the end)."""

    replaced: int
    after: bytes = b""


class Reencrypted(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="resealed"):
    """The number of extents that now refer to re-encrypted chunks."""

    replaced: int


class Condemned(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="condemned"):
    """The reference count of each segment that garbage collection asked to mark for deletion.

    It is -1 if another round holds the segment or this round has ended.
    """

    live: tuple[int, ...]


class CondemnedCount(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="stands"):
    """The number of segments that a garbage collection round has marked for deletion."""

    count: int


class Gone(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="gone"):
    """The result of recording data segments as deleted: those skipped as still referenced."""

    live: tuple[bytes, ...]


class Prepared(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="prepared"):
    """A prepared transaction: the inode that each step creates (or 0), and its token."""

    inos: tuple[int, ...]
    token: int = 0
    event_clock: int = 0
    """The shard's clock for object events; see `outbox`."""


class Decided(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="decided"):
    """A cross-shard transaction's outcome; `error` explains why a requested commit was aborted.

    `attrs` and `inos` are of the coordinator's own part, when it was finished in this entry.
    """

    commit: bool
    error: list[Any] | None = None
    attrs: tuple[Attr | None, ...] = ()
    inos: tuple[int, ...] = ()
    event_clock: int = 0


class Finished(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="finished"):
    """The result of finishing a cross-shard transaction: the inode that each step changed.

    Empty if this shard's part was already finished.
    """

    attrs: tuple[Attr | None, ...] = ()


class CappedRow(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The quota usage, reservations and limits of a directory tree, user or group in one shard."""

    domain: Domain
    bytes: int
    inodes: int
    held: int
    promised: int
    cap_bytes: int
    cap_inodes: int


class Capped(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="capped"):
    """A shard's quota usage and limits after setting limits, in the order of the request."""

    rows: tuple[CappedRow, ...]


class Marked(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="marked"):
    """The progress of tagging a subtree's inodes with the id of their directory quota.

    `ino`, if set, must be marked next.
    """

    marked: int
    end: bool
    ino: int = 0
    hash58: int = 0
    slot: int = -1


Result: TypeAlias = (
    Failed
    | Done
    | Opened
    | Refused
    | Reclaimed
    | Packed
    | Relocated
    | Scanned
    | Reencrypted
    | BatchResult
    | Emptied
    | QueueReplayed
    | Condemned
    | CondemnedCount
    | Gone
    | Prepared
    | Decided
    | Finished
    | Capped
    | Marked
)

_encode = msgspec.msgpack.Encoder().encode
_decode: msgspec.msgpack.Decoder[Result] = msgspec.msgpack.Decoder(Result)


def encode_result(result: Result) -> bytes:
    """Encode a command result."""
    return _encode(result)


def decode_result(result: bytes) -> Result:
    """Decode a command result. Raises `Malformed`."""
    try:
        return _decode.decode(result)
    except UNREADABLE as error:
        raise Malformed(f"result does not decode: {error}") from error


def failed(error: CfsError) -> Failed:
    """Convert an exception into the failure result of a metadata shard command."""
    return Failed(error=error.to_wire())
