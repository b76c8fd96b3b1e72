"""Messages between a client and the leader of a metadata shard.

A client *mutates* with numbered operations (exactly once per session and shard), *reads* with or
without being granted leases, *renews* its session, and answers *recalls* the leader sends it.

Lease modes on an inode (one lease covers attributes, and for a directory all its entries,
absent ones too; for a file its extents and data; for both the extended attributes):

    READ   shared: the client may cache what it reads
    WRITE  exclusive: changes are made at the client first; on a directory a *delegation*
    OPEN   a pin: an unlinked inode lives until it is dropped; never recalled, never conflicts

Every reply carries `at`, the shard's applied index it reflects; a cache keeps the newest.
"""

from __future__ import annotations

import enum
from typing import Annotated, Any, ClassVar, TypeAlias

import msgspec

from cfs.core.api.annex import MakeAnnex as MakeAnnex
from cfs.core.api.annex import SetExempt as SetExempt
from cfs.core.api.attr import Attr as Attr
from cfs.core.api.attr import Caller as Caller
from cfs.core.api.attr import DirectoryEntry as DirectoryEntry
from cfs.core.api.lease_operations import Acquire as Acquire
from cfs.core.api.lease_operations import Release as Release
from cfs.core.api.lease_operations import ReserveInos as ReserveInos
from cfs.core.api.lease_operations import ResumeLeases as ResumeLeases
from cfs.core.api.lease_operations import SuspendLeases as SuspendLeases
from cfs.core.api.locking import GetLock as GetLock
from cfs.core.api.locking import GetLockReply as GetLockReply
from cfs.core.api.locking import Lock as Lock
from cfs.core.api.locking import LockHolder as LockHolder
from cfs.core.api.locking import LockKind as LockKind
from cfs.core.api.locking import LockWait as LockWait
from cfs.core.api.locking import LockWaitReply as LockWaitReply

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.core.api.locking import UnlockHosts as UnlockHosts
from cfs.core.api.protection import PROTECTION_LEVEL, Retention
from cfs.core.api.quota import Charge as Charge
from cfs.core.api.ranges import CopyRange as CopyRange
from cfs.core.api.ranges import MakeOrphan as MakeOrphan
from cfs.core.api.refusal import Refusal as Refusal
from cfs.core.api.session import Empty as Empty
from cfs.core.api.session import Held as Held
from cfs.core.api.session import KeptSpace
from cfs.core.api.session import LossReport as LossReport
from cfs.core.api.session import OpenSession as OpenSession
from cfs.core.api.session import OpenSessionReply as OpenSessionReply
from cfs.core.api.session import Recall as Recall
from cfs.core.api.session import RecallReply as RecallReply
from cfs.core.api.session import Renew as Renew
from cfs.core.api.session import RenewReply as RenewReply
from cfs.core.api.xattr import GetXattr as GetXattr
from cfs.core.api.xattr import ListXattr as ListXattr
from cfs.core.api.xattr import XattrReply as XattrReply
from cfs.core.levels import (
    LAST_WRITERS,
    NOTIFICATIONS,
    RECEIPT_INODES,
    RETURNING_CLIENTS,
    WHOLE_FILES,
    Since,
)


class Lease(enum.IntEnum):
    """The modes of a client's lease on an inode (read, write, open), as combinable bits.

    It is not an `IntFlag`, whose `&` is ten times slower.
    """

    NONE = 0
    READ = 1
    WRITE = 2
    OPEN = 4


class ExtentKind(enum.IntEnum):
    """The storage type of an extent: a hole, a chunk in a segment, or inline data."""

    HOLE = 0
    CHUNK = 1
    INLINE = 2


class Extent(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A contiguous byte range of a file, and where its data is stored.

    The extents of a file tile `[0, size)`, with explicit holes.

    Bytes `[skip, skip + length)` of the chunk's plain text are the file's
    `[offset, offset + length)`.
    """

    offset: int
    length: int
    kind: ExtentKind = ExtentKind.HOLE
    chunk_id: bytes = b""
    raw: int = 0
    """The plaintext length of the whole chunk."""
    skip: int = 0
    key_version: int = 0
    segment: bytes = b""
    data: int = 0
    """The number of data fragments of the extent's segment; 1 means that it is replicated."""
    parity: int = 0
    segment_length: int = 0
    at: int = 0
    """The offset of the encrypted chunk in the data segment."""
    stored: int = 0
    """The length of the encrypted chunk."""
    inline: bytes = b""
    """The encrypted chunk itself, for an INLINE extent."""
    inline_id: int = 0
    """Identifies the stored inline chunk within the inode; assigned by the metadata shard."""
    frames: Annotated[bytes, Since(4)] = b""
    """The chunk's frame index (`cfs.core.data.frames`); without it, the chunk is read whole."""


# --- mutations ---------------------------------------------------------------------------------


class Op(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag=True):
    """Base class of the operations that are replicated through Raft.

    If an operation has a `caller`, the shard checks that user's permissions and raises EACCES or
    EPERM. None skips the check.
    """


class Create(Op, frozen=True, kw_only=True, tag="create"):
    """Create a file, directory, symlink or special file in `parent` and its shard.

    `mode` includes the type bits. A setgid parent passes on its group and, to directories, its
    setgid bit. The creating session gets the modes in `lease` on the new inode. Raises ENOENT (no
    parent), ENOTDIR, EEXIST (detail `attr`: the existing inode), ENAMETOOLONG, EMLINK, EINVAL.
    """

    parent: int
    name: bytes
    mode: int
    uid: int
    gid: int
    rdev: int = 0
    target: bytes = b""
    lease: int = 0
    ino: int = 0
    """The new inode's number if the client reserved one, or 0 to have one allocated.

    It comes from `ReserveInos` in this shard.
    """
    time_ns: int = 0
    """The timestamp that the client assigned under a delegation; 0 uses the apply time."""
    umask: int = 0
    """The umask for the new inode's mode; ignored if its directory has a default ACL."""
    caller: Caller | None = None
    request_id: Annotated[bytes, Since(4)] = b""
    """Makes the operation exactly-once across gateways; see `cfs.core.meta.receipts`."""
    volume: Annotated[int, Since(7)] = 0
    """If not 0, the new directory is this volume's root. Only metadata nodes may set it."""
    in_receipt: Annotated[bool, Since(RECEIPT_INODES)] = False
    """Whether the receipt for `request_id` names the new inode."""


class Unlink(Op, frozen=True, kw_only=True, tag="unlink"):
    """Remove the directory entry of a non-directory. Raises ENOENT, EISDIR."""

    parent: int
    name: bytes
    ino: int = 0
    """The inode that the directory entry must refer to (otherwise ESTALE); 0 accepts any."""
    time_ns: int = 0
    caller: Caller | None = None
    keeps_versions: Annotated[bool, Since(4)] = False
    """Whether the operation comes from an S3 gateway, which may move WORM-protected files.

    The links of retention-locked files may then change.

    A gateway may unlink, link and rename locked files.
    """
    request_id: Annotated[bytes, Since(4)] = b""
    cause: Annotated[int, Since(NOTIFICATIONS)] = 0
    """The S3 request that the operation is part of; see `object_events.Cause`."""


class Rmdir(Op, frozen=True, kw_only=True, tag="rmdir"):
    """Remove an empty directory. Raises ENOENT, ENOTDIR, ENOTEMPTY."""

    parent: int
    name: bytes
    ino: int = 0
    """The inode that the directory entry must refer to (otherwise ESTALE); 0 accepts any."""
    time_ns: int = 0
    caller: Caller | None = None
    request_id: Annotated[bytes, Since(4)] = b""
    volume: Annotated[int, Since(7)] = 0
    """If not 0, this is a volume's root, whose parent is append-only. Only for metadata nodes."""
    if_unused: Annotated[bool, Since(RETURNING_CLIENTS)] = False
    """Whether to raise ENOTEMPTY also if a client may return with queued names in the directory."""


class Link(Op, frozen=True, kw_only=True, tag="link"):
    """Create a hard link. Raises EEXIST, ENOENT, EPERM (directory), EMLINK."""

    ino: int
    parent: int
    name: bytes
    time_ns: int = 0
    caller: Caller | None = None
    keeps_versions: Annotated[bool, Since(4)] = False
    request_id: Annotated[bytes, Since(4)] = b""
    cause: Annotated[int, Since(NOTIFICATIONS)] = 0


class Rename(Op, frozen=True, kw_only=True, tag="rename"):
    """Rename as rename(2); `flags`: 1 NOREPLACE, 2 EXCHANGE. Replacing is atomic.

    Raises ENOENT, EEXIST, ENOTEMPTY, EISDIR, ENOTDIR, EINVAL (into its own subtree).
    """

    parent: int
    name: bytes
    new_parent: int
    new_name: bytes
    flags: int = 0
    ino: int = 0
    """The inode that the rename expects at its source name (otherwise ESTALE); 0 accepts any."""
    replaces: int = -1
    """The inode that the rename expects to replace (otherwise ESTALE); 0 for none, -1 for any."""
    time_ns: int = 0
    caller: Caller | None = None
    keeps_versions: Annotated[bool, Since(4)] = False
    request_id: Annotated[bytes, Since(4)] = b""
    cause: Annotated[int, Since(NOTIFICATIONS)] = 0


class SetAttr(Op, frozen=True, kw_only=True, tag="setattr"):
    """Change inode attributes; None leaves one unchanged. Sets ctime.

    The group bits of `mode` are the ACL mask. A new owner or group clears the set-id bits. `size`
    truncates the file or extends it with a hole. Raises EFBIG, EINVAL, EISDIR, ENOENT.
    """

    ino: int
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    time_ns: int = 0
    caller: Caller | None = None
    now: bool = False
    """Whether atime and mtime are both set to now, for which write permission suffices."""
    drop_ids: bool = False
    """Whether to clear the set-id bits, as after a write by a user other than root."""


class SetXattr(Op, frozen=True, kw_only=True, tag="setxattr"):
    """Set an extended attribute; `flags`: 1 CREATE, 2 REPLACE. Raises EEXIST, ENODATA, E2BIG...

    The attributes named in `core.meta.acl` hold the inode's ACLs.
    """

    ino: int
    name: bytes
    value: bytes
    flags: int = 0
    caller: Caller | None = None
    time_ns: int = 0


class RemoveXattr(Op, frozen=True, kw_only=True, tag="rmxattr"):
    """Remove an extended attribute. Raises ENODATA."""

    ino: int
    name: bytes
    caller: Caller | None = None
    time_ns: int = 0


class Commit(Op, frozen=True, kw_only=True, tag="commit"):
    """Replace ranges of a file with `extents`, which are sorted and disjoint.

    `size` is the minimum new size; with None the file grows only to the end of the extents. Gaps
    left by growth become holes. ctime advances to `ctime_ns`, the time of the write, or if that is
    None to `mtime_ns`, which may have been set since. Requires the WRITE lease (otherwise ESTALE).
    Only buffered writes have `ctime_ns`. Raises Condemned if a segment may no longer be referenced.
    """

    ino: int
    extents: tuple[Extent, ...]
    size: int | None = None
    mtime_ns: int | None = None
    ctime_ns: int | None = None


class Store(Op, frozen=True, kw_only=True, tag="store"):
    """Create a regular file with its data and attributes, replacing any file of that name.

    `caller` needs the permissions for a rename to that name. It does not restrict the owner, mode
    or attributes, which the sender has decided. The file gets no ACL from its directory, and no
    lease is granted. Its data version is 2, or 1 without extents. Raises ENOENT, EISDIR, ESTALE,
    EDQUOT, Condemned, and EXDEV if the replaced file or `kept_as` is in another shard.
    """

    LEVEL: ClassVar[int] = WHOLE_FILES

    parent: int
    name: bytes
    ino: int
    """The new file's number, from `ReserveInos` in this shard."""
    mode: int
    """The nine permission bits."""
    uid: int
    gid: int
    xattrs: tuple[tuple[bytes, bytes], ...] = ()
    extents: tuple[Extent, ...] = ()
    mtime_ns: int | None = None
    kept_as: tuple[int, bytes] | None = None
    """A directory and a name that the replaced file gets first, unless that name is taken."""
    replaces: int = -1
    """As in `Rename`, like the remaining fields."""
    caller: Caller | None = None
    keeps_versions: bool = False
    cause: int = 0


class Protect(Op, frozen=True, kw_only=True, tag="protect"):
    """Change an inode's chattr flags, retention or legal hold, and update its ctime.

    None leaves a part as it is.

    The leader first recalls the WRITE lease, from the sender too. Only root may set `immutable`
    and `append_only`; the owner may set the rest. Raises EPERM, ENOENT, EINVAL, ENOTDIR.
    """

    LEVEL: ClassVar[int] = PROTECTION_LEVEL

    ino: int
    immutable: bool | None = None
    append_only: bool | None = None
    sets_retention: bool = False
    retention: Retention | None = None
    """The file's new retention period, or None to remove it.

    Used only if `sets_retention` is set.
    """
    bypass_governance: bool = False
    legal_hold: bool | None = None
    anchor: bool = False
    caller: Caller | None = None


ClientOp: TypeAlias = (
    Create
    | Unlink
    | Rmdir
    | Link
    | Rename
    | SetAttr
    | SetXattr
    | RemoveXattr
    | Commit
    | Acquire
    | Release
    | SuspendLeases
    | ResumeLeases
    | ReserveInos
    | Lock
    | CopyRange
    | MakeOrphan
    | Charge
    | Protect
    | MakeAnnex
    | SetExempt
    | UnlockHosts
    | Refusal
    | Store
)
"""The union of all metadata-changing operations that a client can send.

Each has a row in `cfs.core.meta.operations`.
"""


class Mutate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Apply operations in order, each exactly once, in one Raft entry when they can be.

    Operations are numbered from `first_seq`. The client has received every reply below `acked`.
    """

    shard: int
    session: int
    first_seq: int
    acked: int
    ops: tuple[ClientOp, ...]
    caller: Caller = Caller()
    """An unused credentials field, kept for compatibility with older log entries and clients.

    Each operation carries its own credentials.
    """
    chained: bool = False
    """Whether one failed operation makes all later ones in the batch fail with EIO."""
    tentative: tuple[int, ...] = ()
    """The positions of the renames and releases to skip, with an empty result, if they would wait.

    From level 7; see `cfs.fs.meta.shard.tentative`.
    """
    versions: dict[int, int] = {}
    """For operations that the client has acknowledged, the versions of the inodes before them.

    From level 8, the first operation on an inode fails with ESTALE if the session has lost its
    WRITE lease and the inode has another version. From level 12, only a conflict does that.
    """
    users: dict[int, Caller | None] = {}
    """The user behind the acknowledged operations from each position on; None if it is unknown.

    From level 12, a permission that was withdrawn from other users is then no conflict.
    """
    expires: tuple[int, int] | None = None
    """A Raft term, and the time in its leader's monotonic milliseconds at which the request ends.

    A leader proposes nothing of it later or in another term. It raises Refused, with its present
    term and time in `detail["clock"]`. Leaders of releases before 1.3 ignore the field.
    """


class OpResult(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of one operation: an error, or the attributes of the changed inodes."""

    error: list[Any] | None = None
    """The error as `CfsError.to_wire` encodes it, or None on success."""
    attrs: tuple[Attr, ...] = ()
    """The new attributes of the inodes that a metadata operation changed.

    Their order depends on the operation:

    Create, Link    the inode, the directory
    Unlink, Rmdir   the removed inode with its new nlink, the directory
    Rename          the moved inode, the old and new directories, the replaced inode if any
    Store           the inode, the directory, the replaced inode and its new directory if any
    others          the inode

    A cross-shard operation returns none if it had nothing to do or its driver died. It has still
    taken effect.
    """
    ino: int = 0
    """The first inode number of a reserved range, or the inode made by a cross-shard create.

    It is set for `ReserveInos` and for a cross-shard `Create`.
    """
    own_since: Annotated[tuple[int, ...], Since(LAST_WRITERS)] = ()
    """For each inode of an `Acquire`, the data version since which only this session changed it.

    It is 0 if another session made the last change, and the tuple is empty if all are 0.
    """


class MutateReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The results of a batch of operations, in order."""

    at: int
    results: tuple[OpResult, ...]
    limits: int = 0
    """A change counter for the set of directory trees, users and groups that have quotas.

    It is 0 if no quota ever existed. See `GetLimits`.
    """
    full: bool = False
    """Whether the shard's disks are full, so the client must refuse changes needing space."""
    loaded: bool = False
    """Whether the shard spreads new directories automatically; see `cfs.core.meta.spreading`."""


# --- reads -------------------------------------------------------------------------------------


class Lookup(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Look up a directory entry.

    `lease` requests READ on the directory and, if it is in this shard, on the inode.
    """

    shard: int
    session: int
    parent: int
    name: bytes
    lease: bool = True
    snapshot: int = 0
    """The number (epoch) of the snapshot to read from, or 0 for the live file system.

    Snapshots have no leases. Raises ESTALE.
    """
    on_behalf: int = 0
    """The client session on whose behalf another shard performs this lookup.

    That shard is planning a change for the session, whose leases are not recalled.
    """
    committed: bool = False
    """For diagnosis: recall no lease and grant none, and so miss uncommitted changes."""
    layout: int = 0
    """Also return the extents of this many bytes at the start of a regular file (level 7)."""
    following: int = 0
    """Also return up to this many of the entries that follow in a listing (level 7)."""
    entry_only: bool = False
    """Whether `lease` leaves out the directory (level 8)."""
    xattrs: bool = False
    """Also return the inode's extended attributes, if they are few; an older leader does not."""
    others: tuple[bytes, ...] | None = None
    """Also return the directory itself, and its entries with these names (level 14)."""


LOOKUP_OTHERS_MAX = 16
"""The most names in `Lookup.others`."""


class LookupReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of a lookup; `entry` is None if the name does not exist.

    A missing directory raises ENOENT instead.
    """

    at: int
    entry: DirectoryEntry | None
    directory_lease: int
    """The lease modes that the client now holds on the directory."""
    lease: int
    """The lease modes that the client now holds on the inode that it looked up."""
    layout: LayoutReply | None = None
    following: tuple[DirectoryEntry, ...] = ()
    """Some of the entries that follow, each with attributes and a READ lease on its inode."""
    xattrs: dict[bytes, bytes] | None = None
    """All extended attributes of the inode, if they come with its lease."""
    directory: Attr | None = None
    directory_xattrs: dict[bytes, bytes] | None = None
    """All extended attributes of `directory`, unless they are too large."""
    others: tuple[DirectoryEntry, ...] = ()
    """Those of `Lookup.others` that exist, without attributes."""


class GetAttr(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read an inode's attributes, optionally requesting a lease on it.

    `lease` may ask for READ and OPEN; `on_behalf` and `committed` are as in `Lookup`.
    Raises ENOENT.
    """

    shard: int
    session: int
    ino: int
    lease: int = 0
    snapshot: int = 0
    on_behalf: int = 0
    committed: bool = False
    flushes: bool = False
    """Without `lease`: a delegation may be flushed instead of recalled (level 11)."""
    layout: int = 0
    """As in `Lookup`, for the file that such a flush brings."""


class GetAttrReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An inode's attributes, and the lease modes that the client now holds on it."""

    at: int
    attr: Attr
    lease: int
    assigned: bool | None = None
    """Whether the storage class is the directory's own. Only `committed` and snapshot reads say."""
    newest: LookupReply | None = None
    """After the flush of a delegation, the directory's newest file."""


class ReadDir(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List a directory's entries, with their attributes and leases.

    Returns up to `limit` entries after `cookie` (0: from the start).
    """

    shard: int
    session: int
    ino: int
    cookie: int
    limit: int
    lease: bool = True
    snapshot: int = 0
    plain: bool = False  # names only, with a lease on just the directory
    ahead: bool = False  # prefetch: fail with EAGAIN instead of recalling a lease
    skips_overdue: bool = False  # omit the attributes that a silent or slow writer would delay


class ReadDirReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A batch of directory entries in readdir cookie order, with the leases granted.

    `lease` has the modes held on the directory, `leased` those on each inode.
    """

    at: int
    entries: tuple[DirectoryEntry, ...]
    end: bool
    lease: int
    leased: tuple[int, ...]


class Layout(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read the extents of a file that overlap `[offset, offset + length)`.

    `lease` is as in `GetAttr`; requesting OPEN opens the file.
    """

    shard: int
    session: int
    ino: int
    offset: int
    length: int
    lease: int = 0
    snapshot: int = 0
    committed: bool = False
    """As in `Lookup`; an older leader ignores it."""


class LayoutReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A file's attributes and its unclipped extents from `offset` on, including inline data.

    A reply has a size limit. `end` is the file offset at which the next request continues.
    """

    at: int
    attr: Attr
    extents: tuple[Extent, ...]
    end: int
    lease: int
    xattrs: dict[bytes, bytes] | None = None
    """As in `LookupReply`."""


class StatFs(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard for its inode and byte totals, for statfs."""

    shard: int


class StatFsReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The inode and byte totals of one metadata shard."""

    inodes: int
    logical_bytes: int
    """The sum of the file sizes, excluding holes."""
    inline_bytes: int
    """The bytes of encrypted inline data stored in the metadata shard itself."""
    losses: dict[str, LossReport] = {}
    """The recent loss reports of clients, by client name."""
    newest_ms: int = 0
    """The later of the shard's clock and the time of its newest trash entry."""
    at: int = 0
    """The index of the shard's last applied Raft entry; 0 from an older release."""
    kept: tuple[KeptSpace, ...] = ()
