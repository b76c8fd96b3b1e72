"""The commands in a metadata shard's Raft log, and their encoding.

A log entry is a `Batch`: the msgpack array `[time_ns, [command, ...]]`, in which each command and
step is a tagged array. `Shard.apply` returns one result per command: the type listed below (see
`results`), or `Failed` if the command was refused and changed nothing.

    ClientOps          list[OpResult]  apply numbered operations of a session
    InitShard          Done            initialise the shard; shard 0 creates the root directory
    OpenSession        Opened          open or reopen a session
    ExpireSession      Done            drop a session's WRITE leases and file locks
    ForgetSession      Done            delete an expired session that no retry can need
    DropLeases         Done            drop recalled WRITE leases
    RevokeLeases       Done            take leases from a silent session, which stays open
    RevokeLocks        Done            take its locks on one file too
    RecordChanges      Done            record the changes of inodes that it is about to lose
    GrantCredit        Done            let it exceed quotas by what it has accepted under them
    RecordEarlyLosses  Done            do both for the leases that it lost at a lower level
    ParkSession        Done            record a long silence, so that no leader waits for a session
    ResumeSession      Done            record that the session's client is back
    NoteDrained        Done            record that it has sent what it had queued before a loss
    Replay             Done            apply a client's journalled writes to their file
    ReplayQueue        QueueReplayed   apply a client's journalled changes of directories
    Refuse             Refused         record a refusal as an operation's reply
    Reclaim            Reclaimed       delete part of an orphan
    Pack               Packed          move inline chunks to a segment
    Relocate           Relocated       point a segment's chunks at other segments
    Reencrypt          Reencrypted     point pages at re-encrypted chunks
    RetireKeys         Done            refuse new extents under older volume keys
    Condemn            Condemned       forbid new references and count existing ones
    Withdraw           Done            lift a round's condemnations
    CountCondemned     CondemnedCount  count a round's condemnations, through the log
    Collected          Gone            record segments as permanently deleted
    TxnPrepare         Prepared        validate and lock this shard's part of a transaction
    TxnDecide          Decided         decide the outcome once, at the coordinator
    TxnFinish          Finished        apply or discard this shard's part
    TxnForget          Done            delete the records of a finished transaction
    `Mend`             Done            fsck: correct an inode's counts
    DropEntry          Done            fsck: remove a dangling directory entry
    TakeSnapshot       Done            take a snapshot
    DropSnapshot       Done            delete a snapshot, or prevent its creation
    SetTrash           Done            set the trash retention time
    EmptyTrash         Emptied         turn inodes in the trash into orphans
    IndexTrash         Done            add a batch of entries to the trash index
    IndexNames         Done            add a batch of entries to a directory's name index
    Reindex            Done            fsck: correct records of these indexes
    SetCaps            Capped          set the shard's shares of quotas
    MarkTree           Marked          assign a page of a directory to a quota tree
    AssignClass        Done            set a directory's own storage class, or remove it
    InheritClass       Done            give inodes the storage class of their directory
    Recount            Reclaimed       fsck: recount quota usage
    Accessed           Done            update access times
    Stage              Done            store records from the primary, not yet visible
    ApplyStaged        BatchResult     make a batch of staged records visible
    SwapCheckpoint     Scanned         read or store the progress of staging
    Unstage            BatchResult     discard a batch of staged records
    Follow             Done            make the shard a read-only secondary
    Lead               Done            make the shard writable
    Evict              Scanned         release data that the primary has deleted
    SetShardCount      Done            record that shards are being added
    StaggerSerials     Done            number new inodes from the shard's own start
    AddDeleted         Done            copy ranges of deleted segments into a new shard
    Seed               Done            give a new shard the state that all shards share
    BeginLoad          Done            make an empty shard read-only for a restore
    LoadRecords        Done            add records from a backup
    EndLoad            Done            make a restored shard writable
    Unload             BatchResult     remove the records of an aborted restore
    TakeLocalSnapshot  Done            take a snapshot at this site only
    DropLocalSnapshot  Scanned         delete a local snapshot and a batch of its versions
    PurgeRetired       Scanned         erase local snapshots' inline data under retired keys
    Subscribe          Done            set the trees that raise object events, and their readers
    WalkTrees          Done            give a batch of inodes their places in those trees
    Announce           Done            raise the events of files that are complete
    Acknowledge        Done            advance a reader's cursor
"""

from __future__ import annotations

from typing import Annotated, ClassVar, TypeAlias

import msgspec

from cfs.core import levels
from cfs.core.api.access_times import Accessed as Accessed

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.core.api.backup import LoadRecords as LoadRecords
from cfs.core.api.journal import JournalId, Operations
from cfs.core.api.meta import Caller, Commit, OpResult
from cfs.core.api.meta import ClientOp as ClientOp
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Malformed
from cfs.core.formats import UNREADABLE, Format
from cfs.core.meta.class_commands import AssignClass as AssignClass
from cfs.core.meta.class_commands import InheritClass as InheritClass
from cfs.core.meta.index_commands import IndexNames as IndexNames
from cfs.core.meta.index_commands import IndexTrash as IndexTrash
from cfs.core.meta.index_commands import Reindex as Reindex
from cfs.core.meta.quota_commands import MarkTree as MarkTree
from cfs.core.meta.quota_commands import Recount as Recount
from cfs.core.meta.quota_commands import SetCaps as SetCaps
from cfs.core.meta.secondary_commands import ApplyStaged as ApplyStaged
from cfs.core.meta.secondary_commands import BeginLoad as BeginLoad
from cfs.core.meta.secondary_commands import EndLoad as EndLoad
from cfs.core.meta.secondary_commands import Evict as Evict
from cfs.core.meta.secondary_commands import Follow as Follow
from cfs.core.meta.secondary_commands import Lead as Lead
from cfs.core.meta.secondary_commands import Stage as Stage
from cfs.core.meta.secondary_commands import SwapCheckpoint as SwapCheckpoint
from cfs.core.meta.secondary_commands import Unload as Unload
from cfs.core.meta.secondary_commands import Unstage as Unstage
from cfs.core.meta.seed_commands import AddDeleted as AddDeleted
from cfs.core.meta.seed_commands import Seed as Seed
from cfs.core.meta.seed_commands import SetShardCount as SetShardCount
from cfs.core.meta.seed_commands import StaggerSerials as StaggerSerials
from cfs.core.meta.snapshot_commands import DropLocalSnapshot as DropLocalSnapshot
from cfs.core.meta.snapshot_commands import DropSnapshot as DropSnapshot
from cfs.core.meta.snapshot_commands import EmptyTrash as EmptyTrash
from cfs.core.meta.snapshot_commands import PurgeRetired as PurgeRetired
from cfs.core.meta.snapshot_commands import SetTrash as SetTrash
from cfs.core.meta.snapshot_commands import TakeLocalSnapshot as TakeLocalSnapshot
from cfs.core.meta.snapshot_commands import TakeSnapshot as TakeSnapshot
from cfs.core.meta.watch_commands import Acknowledge as Acknowledge
from cfs.core.meta.watch_commands import Announce as Announce
from cfs.core.meta.watch_commands import CheckPlaces as CheckPlaces
from cfs.core.meta.watch_commands import Place as Place
from cfs.core.meta.watch_commands import Relink as Relink
from cfs.core.meta.watch_commands import Subscribe as Subscribe
from cfs.core.meta.watch_commands import WalkTrees as WalkTrees

_FORMAT = Format("a command of a shard", "the metadata node stops", levels=())


# --- steps of a cross-shard transaction ----------------------------------------------------------


class Attach(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="attach"):
    """A cross-shard transaction step that points the entry `name` in `parent` at `ino`.

    `replaces` is the inode that the entry must refer to now, or 0 if it must not exist. With
    `exchange`, the two file types need not match.
    """

    parent: int
    name: bytes
    ino: int
    kind: int
    replaces: int = 0
    exchange: bool = False
    heritage: bytes = b""
    """The parent directory's expected inheritable attributes, to detect a concurrent change.

    Empty accepts any.
    """
    project: int = -1
    """The id of the directory quota that the parent directory must be under; -1 accepts any.

    Other transaction steps use -1 in the same way.
    """


class Detach(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="detach"):
    """A transaction step that removes a directory entry, which must refer to inode `ino`."""

    parent: int
    name: bytes
    ino: int
    project: int = -1
    of_volume: Annotated[bool, levels.Since(levels.VOLUMES)] = False
    """Whether the entry is a volume's root, which leaves an append-only directory."""


class MakeInode(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="make"):
    """A transaction step that creates a directory inode whose parent is in another shard.

    Its link count is 2.
    """

    parent: int
    mode: int
    uid: int
    gid: int
    acl: bytes = b""
    default_acl: bytes = b""
    project: int = 0
    storage_class: Annotated[str, levels.Since(levels.CLASSES)] = ""
    volume: Annotated[int, levels.Since(levels.VOLUMES)] = 0


class Adjust(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="adjust"):
    """A transaction step that changes an inode's nlink or parent, and updates its ctime.

    An inode left without links becomes an orphan.
    """

    ino: int
    nlink_delta: int = 0
    parent: int | None = None
    thrown_from: tuple[int, bytes] = (0, b"")
    """The directory and name of the removed link, recorded in the trash."""
    project: int = -1
    keeps_versions: Annotated[bool, levels.Since(4)] = False
    """Whether the operation comes from an S3 gateway, which may move WORM-protected files.

    The links of retention-locked files may then change.
    """


class Empty(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="empty"):
    """A transaction step that removes an empty directory and blocks new entries meanwhile."""

    ino: int
    thrown_from: tuple[int, bytes] = (0, b"")
    """The parent and name of the removed directory, recorded in the trash."""
    if_unused: Annotated[bool, levels.Since(levels.RETURNING_CLIENTS)] = False
    """See `Rmdir.if_unused`."""


class PinParent(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="stay"):
    """A cross-shard transaction step that keeps a directory from being moved out of `parent`.

    A transaction that moves a directory names every ancestor of its new place, so no concurrent
    move can close a cycle.
    """

    ino: int
    parent: int


class RenameLock(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="rename_lock"):
    """The cluster's one lock for moving directories across shards; on shard 0."""


Step: TypeAlias = (
    Attach | Detach | MakeInode | Adjust | Empty | PinParent | RenameLock | Relink | CheckPlaces
)


# --- commands ------------------------------------------------------------------------------------


class ClientOps(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="ops"):
    """A Raft log command that carries a batch of one client session's operations.

    See `cfs.core.api.meta.Mutate`.
    """

    session: int
    first_seq: int
    acked: int
    ops: tuple[ClientOp, ...]
    caller: Caller = Caller()
    """An unused credentials field, kept for compatibility with older log entries and clients.

    Each operation carries its own credentials.
    """
    chained: bool = False
    volume: Annotated[int | None, levels.Since(levels.VOLUMES)] = None
    """The volume to which the client is confined, or `ALL_VOLUMES`; None below level 7."""


class InitShard(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="init"):
    """The command that initialises a metadata shard, optionally with the root directory.

    `root` creates the root directory, inode 1.
    """

    root: bool


class OpenSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="open"):
    """Open a client session, or open an expired one again."""

    session: int
    name: str = ""
    no_grace: Annotated[bool, levels.Since(levels.WRITE_GRACE)] = False
    of_gateway: Annotated[bool, levels.Since(levels.NOTIFICATIONS)] = False


class ExpireSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="expire"):
    """Revoke a session's WRITE leases and file locks; refuse its operations until reopened."""

    session: int


class ForgetSession(
    msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="forget_session"
):
    """Delete an expired session and its stored replies, if the client has received them all."""

    LEVEL: ClassVar[int] = 4

    session: int
    answered: int
    """The sequence number up to which the client has all replies."""


class DropLeases(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="drop"):
    """Remove the WRITE leases that a client session gave up in response to a recall."""

    session: int
    inos: tuple[int, ...]


class RevokeLeases(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="revoke"):
    """Take all READ leases, and the WRITE leases on `inos`, from a session that does not answer.

    The session stays open, with its locks and its other WRITE leases.
    """

    LEVEL: ClassVar[int] = 6

    session: int
    inos: tuple[int, ...]


class RevokeLocks(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="revoke_locks"):
    """Like `RevokeLeases` for one file, and take the session's locks on that file too."""

    LEVEL: ClassVar[int] = 9

    session: int
    ino: int


class RecordChanges(
    msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="record_changes"
):
    """Start the histories of the inodes among `inos` on which a session holds WRITE.

    It precedes their revocation in the same entry; see `lost_delegations`.
    """

    LEVEL: ClassVar[int] = levels.LOST_DELEGATIONS

    session: int
    inos: tuple[int, ...]
    is_exact: Annotated[bool, levels.Since(levels.EXACT_HISTORIES)] = False
    """See `History.is_exact`."""


class GrantCredit(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="credit"):
    """Keep quotas from refusing a session's accepted changes when it returns; see `credit`.

    It precedes, in the same entry, the loss of the WRITE leases on `inos`, or of all if None.
    """

    LEVEL: ClassVar[int] = levels.RETURNING_CLIENTS

    session: int
    inos: tuple[int, ...] | None = None


class EarlyLoss(msgspec.Struct, frozen=True, array_like=True):
    """An inode whose WRITE lease was revoked, with its version at that time."""

    LEVEL: ClassVar[int] = levels.RETURNING_CLIENTS

    ino: int
    version: int


class RecordEarlyLosses(
    msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="early_losses"
):
    """Make up for the `GrantCredit` and `RecordChanges` that a lower level did not allow.

    Only an inode that is unchanged since the loss gets a history.
    """

    LEVEL: ClassVar[int] = levels.RETURNING_CLIENTS

    session: int
    losses: tuple[EarlyLoss, ...]


class NoteDrained(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="drained"):
    """Record that a client's queue was empty after it had learned of that many revocations."""

    LEVEL: ClassVar[int] = levels.RETURNING_CLIENTS

    session: int
    revocations: int


class ParkSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="park"):
    """Take all READ leases from a session that has long been silent, and store its pins."""

    LEVEL: ClassVar[int] = 9

    session: int
    since_ns: int
    pins: tuple[int, ...]


class ResumeSession(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="resume"):
    """Undo `ParkSession`, and forget the lost locks if the client knows all `revocations`."""

    LEVEL: ClassVar[int] = 9

    session: int
    revocations: int


class Replay(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="replay"):
    """Apply the writes recorded in an fsync journal, if it is still open, and close it.

    See `journal`.
    """

    LEVEL: ClassVar[int] = 3

    journal: JournalId
    commits: tuple[Commit, ...]


class ReplayQueue(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="replay_queue"):
    """Apply the operations of a queue journal that have no reply yet; see `queue_journal`."""

    LEVEL: ClassVar[int] = levels.DIRECTORY_JOURNALS

    journal: JournalId
    operations: Operations


class Refuse(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="refuse"):
    """Store the error reply of a client operation that was refused before Raft replication.

    An operation that already has a reply keeps it.
    """

    session: int
    seq: int
    answer: OpResult


class Reclaim(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="reclaim"):
    """Incrementally delete an unlinked inode: up to `budget` of its records, finally the inode."""

    ino: int
    budget: int = 256


class Pack(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="pack"):
    """Replace inline chunks with their copies in a data segment, skipping overwritten ones."""

    ino: int
    replacements: tuple[tuple[int, ChunkRef], ...]


class Relocate(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="relocate"):
    """The command that points file extents at new copies of a data segment's chunks.

    `refs` holds the new locations of the chunks of `segment`.

    Processes a limited number of reverse references after key `after`; see `relocation`.
    """

    segment: bytes
    refs: tuple[ChunkRef, ...]
    after: bytes = b""


class Reencrypt(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="reseal"):
    """Point file extents at chunks re-encrypted with a newer volume encryption key.

    `pages` holds page keys. `chunks` maps old chunk ids to new locations; see `reencryption`.
    """

    LEVEL: ClassVar[int] = 2

    pages: tuple[bytes, ...]
    chunks: tuple[tuple[bytes, ChunkRef], ...]


class RetireKeys(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="retirekeys"):
    """Refuse new extents whose encryption key is older than the given version."""

    LEVEL: ClassVar[int] = 2

    below: int
    floors: Annotated[tuple[int, ...], levels.Since(levels.VOLUMES)] = ()
    """The same for volumes other than the default one; each version names its volume."""


class Condemn(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="condemn"):
    """Refuse new references to these data segments during a garbage collection round."""

    round: int
    segments: tuple[bytes, ...]


class Withdraw(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="withdraw"):
    """End a garbage collection round without deleting segments."""

    round: int


class CountCondemned(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="standing"):
    """Count the data segments that a garbage collection round marked for deletion in a shard.

    The count goes through the Raft log.
    """

    round: int


class Collected(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="collected"):
    """Record that these data segments are deleted, and refuse references to them permanently."""

    round: int
    segments: tuple[bytes, ...]


class TxnPrepare(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="prepare"):
    """Prepare a metadata shard's part of a two-phase commit: validate, lock and store its steps.

    This is all or nothing.
    """

    txid: bytes
    coordinator: int
    steps: tuple[Step, ...]
    session: int = 0


class TxnDecide(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="decide"):
    """Decide a cross-shard transaction at its coordinator and record the reply to the client.

    The first decision is final. `steps` is the coordinator's own part, unless that was prepared
    earlier. The steps are prepared and applied in this entry; if that fails, the decision is to
    abort and the operation gets no reply. A part prepared here earlier is also finished in this
    entry.

    A request to commit, or one with an `answer`, comes only from the coordinator's own leader,
    directly into its log: unlike all other messages, it must not arrive again after `TxnForget`
    while its sequence number is open. Any node may request an abort without an `answer` at any
    time.
    """

    txid: bytes
    commit: bool
    session: int = 0
    seq: int = 0
    answer: OpResult | None = None
    steps: tuple[Step, ...] = ()
    request_id: Annotated[bytes, levels.Since(4)] = b""
    """The receipt to store with a commit; see `receipts`."""
    event_clock: Annotated[int, levels.Since(levels.NOTIFICATIONS)] = 0
    """The latest `Prepared.event_clock` of the other parts."""
    created: Annotated[int, levels.Since(levels.RECEIPT_INODES)] = 0
    """The new directory in another shard, for the receipt."""


class TxnFinish(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="finish"):
    """Commit or abort a metadata shard's prepared part of a cross-shard transaction.

    `token` is what the preparation gave. A late repeat of a preparation that is finished and
    forgotten has another, so a late repeat of its finish cannot apply it again. 0: any.
    """

    txid: bytes
    commit: bool
    token: int = 0
    event_clock: Annotated[int, levels.Since(levels.NOTIFICATIONS)] = 0
    """`Decided.event_clock`."""


class TxnForget(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="forget"):
    """Delete the records of a cross-shard transaction that has finished in every shard.

    The coordinator forgets it first, then the other shards.

    At the coordinator `answer` replaces the recorded answer to the client's operation, if given.
    """

    txid: bytes
    answer: OpResult | None = None


class Mend(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="mend"):
    """Correct an inode's link count and size, unless they changed since fsck read them.

    `size` applies only to directories, where it is the entry count. An inode without links becomes
    an orphan.
    """

    ino: int
    nlink_was: int
    size_was: int
    nlink: int
    size: int


class DropEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="dropentry"):
    """Remove a directory entry whose inode does not exist."""

    parent: int
    name: bytes
    ino: int


Command: TypeAlias = (
    ClientOps
    | InitShard
    | OpenSession
    | ExpireSession
    | ForgetSession
    | DropLeases
    | RevokeLeases
    | RevokeLocks
    | RecordChanges
    | GrantCredit
    | RecordEarlyLosses
    | NoteDrained
    | ParkSession
    | ResumeSession
    | Replay
    | ReplayQueue
    | Refuse
    | Reclaim
    | Pack
    | Relocate
    | Reencrypt
    | RetireKeys
    | Condemn
    | Withdraw
    | CountCondemned
    | Collected
    | TxnPrepare
    | TxnDecide
    | TxnFinish
    | TxnForget
    | Mend
    | DropEntry
    | TakeSnapshot
    | DropSnapshot
    | SetTrash
    | EmptyTrash
    | IndexTrash
    | IndexNames
    | Reindex
    | SetCaps
    | MarkTree
    | AssignClass
    | InheritClass
    | Recount
    | Accessed
    | Stage
    | ApplyStaged
    | Unstage
    | SwapCheckpoint
    | Evict
    | TakeLocalSnapshot
    | DropLocalSnapshot
    | PurgeRetired
    | SetShardCount
    | StaggerSerials
    | AddDeleted
    | Seed
    | BeginLoad
    | LoadRecords
    | EndLoad
    | Unload
    | Follow
    | Lead
    | Subscribe
    | WalkTrees
    | Announce
    | Acknowledge
)


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """The batch of commands in one Raft log entry; `time_ns` is the cluster's time."""

    time_ns: int
    commands: tuple[Command, ...]
    expiry_ns: Annotated[int, levels.Since(levels.TRUSTED_TIME)] = 0
    """A time that has certainly been reached, by which retention ends; 0 uses the shard's clock."""
    records_writers: Annotated[bool, levels.Since(levels.LAST_WRITERS)] = False
    """Whether a change of a file's data records its session; see `last_writer`."""


_encode = msgspec.msgpack.Encoder().encode
_decode_batch = msgspec.msgpack.Decoder(Batch).decode
_decode_command: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_batch(batch: Batch) -> bytes:
    """Encode a batch of commands as a Raft entry."""
    return levels.pack(batch)


def decode_batch(entry: bytes) -> Batch:
    """Decode a Raft log entry into its batch of shard commands. Raises `Malformed`."""
    try:
        return _decode_batch(entry)
    except UNREADABLE as error:
        raise Malformed(f"batch does not decode: {error}") from error


def encode_command(command: Command) -> bytes:
    """Encode one command, to send to a shard leader on another metadata node."""
    return _encode(command)


def decode_command(command: bytes) -> Command:
    """Decode one metadata shard command. Raises `Malformed`."""
    try:
        return _decode_command.decode(command)
    except UNREADABLE as error:
        raise Malformed(f"command does not decode: {error}") from error
