"""The stored record formats of a metadata shard.

    byte 0      version of the record (1)
    bytes 1..4  since, u32 big endian: the shard's history epoch when this version became current
    bytes 5..   msgpack array of the record's fields, in the order of its class below

New fields go last, with a default and the level they came with (`cfs.core.levels`). A change that
this cannot express is a new record under a key of its own. The store has every value under a
checksum, so another version is no damage.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, ClassVar, Generic, TypeVar

import msgspec

from cfs.core import levels
from cfs.core.api.meta import Attr
from cfs.core.api.protection import Protection
from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE, Format

_FORMAT = Format("a record of a shard", "the metadata node stops")
VERSION = _FORMAT.version
HEAD_BYTES = 5

RecordT = TypeVar("RecordT")


class Inode(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A stored inode: the fields of `Attr` except the number, plus shard-internal ones.

    A directory's `size` is the number of its entries, its `nlink` 2 and one per subdirectory.
    """

    mode: int
    nlink: int
    uid: int
    gid: int
    rdev: int = 0
    size: int = 0
    allocated: int = 0
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    generation: int
    version: int = 1
    data_version: int = 1
    parent: int = 0
    target: bytes = b""
    project: int = 0
    flags: int = 0
    """The inode's internal flag bits.

    See `links` and `cfs.core.api.annex`.
    """
    hlc: int = 0
    """The hybrid logical clock timestamp of the inode's last change."""
    doomed: int = 0
    """The end of the truncated file range whose extents are still to be removed. See `trimming`.

    Pages that start in `[size, doomed)` are not part of the file.
    """
    acl: bytes = b""
    default_acl: bytes = b""
    """The stored access ACL and default ACL; see `acl`."""
    trashed: int = 0
    """The timestamp of the inode's trash entry, or 0 if it is not in the trash."""
    charged: int = 0
    """The size to which the file may grow using quota already reserved for it.

    See `quota`.
    """
    protection: Annotated[Protection | None, levels.Since(4)] = None
    """The inode's chattr flags, retention and legal hold; see `protection`."""
    storage_class: Annotated[str, levels.Since(levels.CLASSES)] = ""
    assigned: Annotated[bool, levels.Since(levels.CLASSES)] = False
    """Whether the storage class was set on this directory, not inherited; see `classes`."""
    volume: Annotated[int, levels.Since(levels.VOLUMES)] = 0
    xattr_bytes: Annotated[int, levels.Since(levels.VOLUMES)] = 0
    """The space that extended attributes take; always 0 in the default volume. See `quota`."""
    writer: Annotated[int, levels.Since(levels.LAST_WRITERS)] = 0
    writer_since: Annotated[int, levels.Since(levels.LAST_WRITERS)] = 0
    """The session that has made all of a file's data versions above this one; see `last_writer`."""

    def attr(self, ino: int) -> Attr:
        """Return the inode's attributes as `stat` shows them."""
        return Attr(
            ino=ino,
            mode=self.mode,
            nlink=self.nlink,
            uid=self.uid,
            gid=self.gid,
            rdev=self.rdev,
            size=self.size,
            allocated=min(self.allocated, self.size) if self.doomed else self.allocated,
            atime_ns=self.atime_ns,
            mtime_ns=self.mtime_ns,
            ctime_ns=self.ctime_ns,
            btime_ns=self.btime_ns,
            generation=self.generation,
            version=self.version,
            data_version=self.data_version,
            parent=self.parent,
            target=self.target,
            acl=self.acl,
            default_acl=self.default_acl,
            project=self.project,
            charged=self.charged,
            protection=self.protection,
            storage_class=self.storage_class,
            volume=self.volume,
        )


class Slot(msgspec.Struct, frozen=True, array_like=True):
    """A stored directory entry, with a stable slot number that resolves name hash collisions."""

    slot: int
    name: bytes
    ino: int
    kind: int


class Entries(msgspec.Struct, frozen=True, array_like=True):
    """The directory entries that share one name hash, sorted by slot."""

    slots: tuple[Slot, ...]


class SegmentRef(msgspec.Struct, frozen=True, array_like=True):
    """A segment listed once in an extent map page, so that extents can refer to it by index."""

    segment: bytes
    data: int
    parity: int
    segment_length: int


class Tile(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of an extent, whose offset follows from the lengths of earlier extents.

    The offset within its page is the sum of the lengths before it.
    """

    length: int
    kind: int = 0
    chunk_id: bytes = b""
    raw: int = 0
    skip: int = 0
    key_version: int = 0
    ref: int = 0
    at: int = 0
    stored: int = 0
    inline_id: int = 0


class Page(msgspec.Struct, frozen=True, array_like=True):
    """One page of a file's extent map: up to 64 consecutive extents, at most about 8 KiB."""

    segments: tuple[SegmentRef, ...]
    tiles: tuple[Tile, ...]
    frames: Annotated[tuple[bytes, ...], levels.Since(4)] = ()
    """The frame index of each tile; empty if no tile has one."""


class Inline(msgspec.Struct, frozen=True, array_like=True):
    """An encrypted chunk stored inline in the metadata shard."""

    ciphertext: bytes
    chunk_id: bytes
    raw: int
    key_version: int


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """The reference count of a chunk of inline file data, and the file range that uses it."""

    refs: int
    stored: int
    offset: int
    length: int


class Count(msgspec.Struct, frozen=True, array_like=True):
    """The number of extents in one 64 MiB file range that refer to one data segment."""

    extents: int


class Xattr(msgspec.Struct, frozen=True, array_like=True):
    """The value of an extended attribute."""

    value: bytes


class Session(msgspec.Struct, frozen=True, array_like=True):
    """A client session: open or expired, and how far its operations are applied."""

    name: str
    open: bool
    opened_hlc: int
    applied: int
    acked: int
    """The sequence number below which replies kept for the client's retries are discarded."""
    revocations: Annotated[int, levels.Since(6)] = 0
    """How often leases were taken without the client's answer; see `RevokeLeases`."""
    reserved: Annotated[tuple[tuple[int, int], ...], levels.Since(levels.VOLUMES)] = ()
    """The first and the end of each range of reserved inode numbers; see `reservations`."""
    no_grace: Annotated[bool, levels.Since(levels.WRITE_GRACE)] = False
    """Whether the client loses its WRITE leases after one lease term of silence."""
    silent_since_ns: Annotated[int, levels.Since(levels.SILENT_SESSIONS)] = 0
    """When the client of a parked session was last heard, or 0; see `ParkSession`."""
    pins: Annotated[tuple[int, ...], levels.Since(levels.SILENT_SESSIONS)] = ()
    """The inodes that the client of a parked session may have open."""
    lost_locks: Annotated[tuple[int, ...], levels.Since(levels.SILENT_SESSIONS)] = ()
    """The files whose locks were revoked, until the client has acknowledged that."""
    of_gateway: Annotated[bool, levels.Since(levels.NOTIFICATIONS)] = False
    """Whether the client is a gateway, whose own clients go on elsewhere while it is silent."""
    first_loss: Annotated[int, levels.Since(levels.RETURNING_CLIENTS)] = 0
    """One above `State.limits` when it first lost a WRITE lease, or 0; see `credit`."""
    drained: Annotated[int, levels.Since(levels.RETURNING_CLIENTS)] = 0
    """The `revocations` from before which the client has no queued operation left."""


class Holder(msgspec.Struct, frozen=True, array_like=True):
    """The client session that holds a WRITE lease."""

    session: int
    number: Annotated[int, levels.Since(levels.NUMBERED_GRANTS)] = 0
    """The highest `Acquire.number` under which it was granted."""


class Suspended(msgspec.Struct, frozen=True, array_like=True):
    """The suspended WRITE leases in one block of inode numbers."""

    bitmap: bytes
    """A little-endian number, whose lowest bit stands for the block's first inode."""


class History(msgspec.Struct, frozen=True, array_like=True):
    """Other sessions' changes of an inode since a session has lost its WRITE lease."""

    session: int
    version: int
    """The version of a file up to which the history is complete; 0 for a directory."""
    changes: bytes
    """An 8-byte `keys.name_hash` of each change."""
    is_exact: Annotated[bool, levels.Since(levels.EXACT_HISTORIES)] = False
    """Whether it omits attributes that were set to their value, and follows cross-shard links."""


class LostDelegations(msgspec.Struct, frozen=True, array_like=True):
    """The histories of an inode, oldest loss first; see `lost_delegations`."""

    LEVEL: ClassVar[int] = levels.LOST_DELEGATIONS

    histories: tuple[History, ...]


class Range(msgspec.Struct, frozen=True, array_like=True):
    """An inclusive locked byte range; see `LockKind`."""

    start: int
    end: int
    kind: int
    pid: int


class Ranges(msgspec.Struct, frozen=True, array_like=True):
    """One owner's locked ranges in a file, sorted and disjoint."""

    ranges: tuple[Range, ...]
    boot: Annotated[int, levels.Since(4)] = 0
    """See `Lock.boot`."""


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """How much of the primary site's metadata a shard has staged (level 5)."""

    base: tuple[int, int, int]
    """The site's term, its visible recovery point, and its next garbage collection round."""
    mark: int
    """The staged records are those of this recovery point, or newer."""
    after: bytes
    """The last key of an unfinished full copy; empty if the shard is complete."""
    lacking: tuple[bytes, ...]
    """The keys of the pages that were skipped because the primary had deleted their data."""


class Present(msgspec.Struct, frozen=True, array_like=True):
    """The placeholder value of a metadata record that matters only by its key's existence.

    `hlc` is its creation time.
    """

    hlc: int


class Receipt(msgspec.Struct, frozen=True, array_like=True):
    """The time at which an NFS call took effect, and the inode that it created, if known."""

    hlc: int
    ino: Annotated[int, levels.Since(levels.RECEIPT_INODES)] = 0


class Lock(msgspec.Struct, frozen=True, array_like=True):
    """A cross-shard transaction's lock on a directory entry or inode.

    A `shut` directory takes no new entries.
    """

    txid: bytes
    coordinator: int
    shut: bool = False


class Pin(msgspec.Struct, frozen=True, array_like=True):
    """A cross-shard transaction's hold that keeps a directory from being removed.

    With `stay`, the directory cannot be moved either.
    """

    txid: bytes
    coordinator: int
    stay: bool


class Pins(msgspec.Struct, frozen=True, array_like=True):
    """All transaction holds (pins) that keep one directory from being removed or moved."""

    pins: tuple[Pin, ...]


class Condemnation(msgspec.Struct, frozen=True, array_like=True):
    """The garbage collection round that marked a data segment for deletion."""

    round: int


class Deleted(msgspec.Struct, frozen=True, array_like=True):
    """The last sequence number in a range of deleted segment ids."""

    last: int


class Trim(msgspec.Struct, frozen=True, array_like=True):
    """The progress of removing the old metadata versions that a deleted snapshot preserved.

    It covers the versions that ended before the epoch `end`.
    """

    end: int
    after: bytes


class LocalSnapshots(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored list of a metadata shard's site-local (unreplicated) snapshots.

    See `local_snapshots`.
    """

    LEVEL: ClassVar[int] = levels.SITE_CONTROLS

    numbers: tuple[int, ...] = ()
    """The numbers of the site-local (unreplicated) snapshots, oldest first."""
    highest: int = 0
    """The highest number of any site-local (unreplicated) snapshot ever taken or deleted."""


class Growth(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A shard's record of the addition of shards; see `seeding`."""

    LEVEL: ClassVar[int] = levels.SHARD_GROWTH

    shard_count: int = 0
    seed: int = 0
    """The number of the last `Seed` command that was applied."""


class KeyFloor(msgspec.Struct, frozen=True, array_like=True):
    """The oldest key version that the new extents of a volume may have; see `key_floors`."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    version: int


class Trashed(msgspec.Struct, frozen=True, array_like=True):
    """The last name and parent directory of an inode in the trash."""

    parent: int
    name: bytes


class IndexState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The build progress of the trash index, or of a directory's name index."""

    LEVEL: ClassVar[int] = levels.SHARD_INDEXES

    complete: bool = False
    after: bytes = b""
    """The key of the last record that an incomplete build has indexed."""
    quoted: bool = False
    """Whether a name index orders its names as percent-encoded S3 keys."""


class Credit(msgspec.Struct, frozen=True, array_like=True):
    """The amounts by which returning clients have exceeded a domain's caps; see `credit`."""

    version: int = 0
    """The `State.limits` of the first limit, if a session had lost a lease by then."""
    early_bytes: int = 0
    """The excess of the sessions that had."""
    bytes: int = 0
    inodes: int = 0


class Usage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The usage of a tree, user or group in this shard, and its caps (-1 means unlimited)."""

    bytes: int = 0
    inodes: int = 0
    held: int = 0
    """The quota bytes reserved for files to grow beyond their current size."""
    promised: int = 0
    """The inodes reserved for prepared transactions."""
    cap_bytes: int = -1
    cap_inodes: int = -1
    share_bytes: int = -1
    share_inodes: int = -1
    """The lower quota limits that this shard adopts as its usage falls; -1 if already adopted."""
    credit: Annotated[Credit | None, levels.Since(levels.RETURNING_CLIENTS)] = None


class State(msgspec.Struct, array_like=True, kw_only=True):
    """The shard-wide counters of a metadata shard.

    This is the only record changed in place, by the draft that owns it.
    """

    serial: int = 0
    """The per-shard serial number of the most recently allocated inode."""
    epoch: int = 0
    """The current snapshot generation (epoch), stamped on each metadata record written.

    It is stored as `since`.
    """
    hlc: int = 0
    """Hybrid logical clock, nanoseconds; never goes back, no two operations share a stamp."""
    inodes: int = 0
    logical_bytes: int = 0
    inline_bytes: int = 0
    locks: int = 0
    """The number of transaction locks and pins; lock checks are skipped while it is 0."""
    condemned: int = 0
    deleted: int = 0
    """The number of stored ranges of deleted segments."""
    round_closed: int = 0
    """The highest closed garbage collection round; rounds are sequential."""
    changes: int = 0
    """The number of operations that have changed this metadata shard."""
    doomed: int = 0
    """The number of truncated files whose excess extents are still to be removed.

    Each log entry trims a few extent pages.
    """
    file_locks: int = 0
    """The number of (file, owner) lock records; lock scans are skipped while it is 0."""
    snapshots: tuple[int, ...] = ()
    """The numbers (epochs) of the metadata shard's snapshots, oldest first.

    See `versions`.
    """
    versions: int = 0
    """The number of old record versions kept for snapshots."""
    trims: int = 0
    """The number of deleted snapshots whose old record versions are still to be removed."""
    trash_s: int = 0
    """The trash retention time in seconds; 0 means that the trash is disabled."""
    trashed: int = 0
    """Inodes in the trash."""
    counted: int = 0
    """The highest inode number that quota accounting covers so far."""
    limits: int = 0
    """A change counter for the set of directory trees, users and groups that have quotas.

    It is 0 if no quota ever existed.
    """
    quota_term: int = 0
    """The Raft term of the cluster leader that last set this shard's quota limits.

    Commands from root leaders of older terms are refused.
    """
    key_floor: Annotated[int, levels.Since(2)] = 0
    """The oldest volume encryption key version that new extents may be encrypted with."""
    unrecorded: Annotated[int, levels.Since(levels.VOLUMES)] = 0
    """The last serial from before reservations were recorded; 0 until they are."""
    event_clock: Annotated[int, levels.Since(levels.NOTIFICATIONS)] = 0
    """The stamp of the latest object event that this shard knows of; see `outbox`."""
    event_bytes: Annotated[int, levels.Since(levels.NOTIFICATIONS)] = 0
    subscriptions: Annotated[int, levels.Since(levels.NOTIFICATIONS)] = 0
    """The number of `Subscribe` commands that were applied."""


class Codec(Generic[RecordT]):
    """Encodes and decodes one type of stored metadata record."""

    def __init__(self, type_: type[RecordT]) -> None:
        self._type = type_
        self._decode = msgspec.msgpack.Decoder(type_).decode
        self._pack: Callable[[RecordT], bytes] = self._first

    def encode(self, record: RecordT, since: int) -> bytes:
        """Encode a record for storage; `since` is the metadata shard's snapshot epoch."""
        return b"\x01" + since.to_bytes(4, "big") + self._pack(record)

    def _first(self, record: RecordT) -> bytes:
        """Encode the first metadata record of this type, building the encoder on demand.

        Building it takes milliseconds.
        """
        self._pack = levels.packer(self._type)
        return self._pack(record)

    def decode(self, value: bytes) -> RecordT:
        """Decode a stored metadata record. Raises `Corrupt`, `Newer`."""
        try:
            if value[0] == VERSION:
                return self._decode(value[HEAD_BYTES:])
        except (IndexError, *UNREADABLE) as error:
            raise Corrupt(f"{self._type.__name__} record does not decode: {error}") from error
        raise _FORMAT.later(value[0], f"{self._type.__name__} of a shard")


def since_of(value: bytes) -> int:
    """Return the snapshot epoch at which a stored value became current."""
    return int.from_bytes(value[1:HEAD_BYTES], "big")


INODE = Codec(Inode)
ENTRIES = Codec(Entries)
PAGE = Codec(Page)
INLINE = Codec(Inline)
MARK = Codec(Mark)
COUNT = Codec(Count)
XATTR = Codec(Xattr)
SESSION = Codec(Session)
HOLDER = Codec(Holder)
SUSPENDED = Codec(Suspended)
LOST_DELEGATIONS = Codec(LostDelegations)
RANGES = Codec(Ranges)
CHECKPOINT = Codec(Checkpoint)
PRESENT = Codec(Present)
RECEIPT = Codec(Receipt)
LOCK = Codec(Lock)
PINS = Codec(Pins)
CONDEMNATION = Codec(Condemnation)
DELETED = Codec(Deleted)
TRIM = Codec(Trim)
LOCAL_SNAPSHOTS = Codec(LocalSnapshots)
GROWTH = Codec(Growth)
KEY_FLOOR = Codec(KeyFloor)
TRASHED = Codec(Trashed)
INDEX_STATE = Codec(IndexState)
SLOT = Codec(Slot)
USAGE = Codec(Usage)
STATE = Codec(State)
