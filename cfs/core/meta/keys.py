"""Keys of a shard's records: one byte of kind, then big-endian fields, so order is numeric.

    i ino8                          inode
    d parent8 hash8                 directory entries whose names share hash58
    E parent8 ...                   a large directory's entries by name; see `name_index`
    e ino8 offset8                  page of extents that starts at this file offset
    b ino8 inline8                  encrypted inline chunk
    n inline8 ino8                  mark of an inline chunk; `inline` is the stamp of its commit
    r segment16 ino8 bucket5        count of extents with `offset >> 26 == bucket` in the segment
    z segment16                     segment without any reference here: the collector's input
    x ino8 name                     extended attribute
    s session8                      session
    a session8 seq8                 answer to a session's operation
    w ino8                          holder of the WRITE lease
    W session8 ino8                 the same, by session
    Z session8 block8               which of its leases on 256 consecutive inodes are suspended
    X ino8                          changes since WRITE leases were revoked; see `lost_delegations`
    k ino8 flavour1 session8 owner8 one owner's locks on a file
    K session8 ino8 flavour1 owner8 the same, by session
    R request16                     receipt of a gateway client's request; see `receipts`
    Q stamp8 request16              the same, oldest first
    o ino8                          orphan: nlink 0, to be reclaimed
    u ino8                          file with doomed pages
    t txid                          intent, or the memory of a finished transaction
    T txid                          decision, at the coordinator
    l n parent8 name                lock of a name
    l i ino8                        lock of an inode
    l p ino8                        pins of a directory
    l R                             the cluster's directory rename lock (shard 0)
    c segment16                     condemned segment
    D session8 first8               deleted segments `first..last` of a session
    h key until4, H until4 key      saved version of a record; see `versions`
    N inline8 ino8                  how many tiles of kept pages refer to an inline chunk
    y stamp8 ino8                   trash entries, oldest first; see `trash`
    Y owner8 hash8 ino8             the same, by former directory and name; see `trash_index`
    q kind1 id8                     usage of a tree, user or group; see `quota`
    g epoch4                        deleted snapshot whose versions are still to be trimmed
    f volume2                       the oldest key that a volume's new extents may have
    v key until4, j until4 key      saved version for local snapshots; see `local_snapshots`
    p ino8                          places of an inode in subscribed trees; see `places`
    U ino8                          changed file that has raised no event yet; see `announcing`
    J ino8                          directory whose entries need new places; see `tree_walks`
    B tree8, C tree8 number8        backlog of a subscribed tree, and its events; see `outbox`
    M                               the list of local snapshots
    m                               the shard's own state
    S key                           staged record from the primary site; see `secondary`
    F                               the shard is a secondary
    V                               the staged records are partly applied
    A                               the addition of shards; see `seeding`
    L                               a backup is being restored; see `loading`
    G                               checkpoint of the staged records; see `secondary`
    P                               the current replication pass; see `secondary`

The bucket has five bytes because file offsets reach 2^63. A name's hash is the first 58 bits of
BLAKE2b-64; its cookie is `(hash58 << 4 | slot) + 3`: above the reserved 0 (start), 1 (`.`) and
2 (`..`), below 2^63.

To add a record:

1. Its key here; its struct and `Codec` in `records`; its bytes in
   `tests/unit/core/meta/test_meta_records.py`.
2. A command that writes it, with a new `LEVEL`, in `commands` and its union `Command`; it results
   in `Done`, or in a new member of `results.Result`. Its function in `shard._RUN`. A leader
   proposes it by `ShardLeader.propose`; by `ShardLeader.work` if it changes files for no client.
3. A line for that level in `cfs.core.levels.TABLE`, which has one level a release.

A second site gets the kinds of `secondary.SHARED`; snapshots show those of `versions._VERSIONED`.
The root group has its keys and records in `cfs.core.root.records`.
"""

from __future__ import annotations

from hashlib import blake2b

BUCKET_SHIFT = 26
BUCKET_BYTES = 5
KEPT = 1 << 39
"""The flag that marks a data segment reference as coming from extents that only snapshots use.

It is set in the bucket number of the reference's key.
"""
SLOTS_MAX = 16
COOKIE_FIRST = 3
OFFSET_MAX = (1 << 63) - 1

STATE = b"m"
STAGED = b"S"
FOLLOWS = b"F"
SHOWING = b"V"
CHECKPOINT = b"G"
PASS = b"P"
LOADING = b"L"
GROWTH = b"A"
RENAME_LOCK = b"lR"
LOCAL_SNAPSHOTS = b"M"
TRASH_INDEX = b"Y"
PLACES = b"p"
BACKLOGS = b"B"
UNANNOUNCED = b"U"
WALKS = b"J"
LOST_DELEGATIONS = b"X"
KEPT_PAGES = (b"he", b"ve")
"""Key prefixes of the extent map pages that only snapshots use: replicated, then site-local."""


def u64(number: int) -> bytes:
    """Encode a key field as 8 big-endian bytes."""
    return number.to_bytes(8, "big")


def number_at(key: bytes, at: int) -> int:
    """Decode the 8-byte big-endian integer at a byte offset of a metadata key."""
    return int.from_bytes(key[at : at + 8], "big")


def inode(ino: int) -> bytes:
    """Return the database key of an inode's record in the metadata shard's key-value store."""
    return b"i" + ino.to_bytes(8, "big")


def receipt(request_id: bytes) -> bytes:
    """Key of a receipt."""
    return b"R" + request_id


def receipt_by_age(stamp: int, request_id: bytes) -> bytes:
    """Key of a receipt in the order of expiry."""
    return b"Q" + u64(stamp) + request_id


def name_hash(name: bytes) -> int:
    """Return the 58-bit hash of a file name, which orders directory entries."""
    return int.from_bytes(blake2b(name, digest_size=8).digest(), "big") >> 6


def entries(parent: int, hash58: int) -> bytes:
    """Return the database key of the directory entries that share one name hash."""
    return b"d" + parent.to_bytes(8, "big") + hash58.to_bytes(8, "big")


def entries_range(parent: int, hash58: int = 0) -> tuple[bytes, bytes]:
    """Return the database key range of a directory's entries, starting at a given name hash."""
    return entries(parent, hash58), b"d" + u64(parent) + b"\xff"


def name_index(parent: int) -> bytes:
    """Key of the state of a directory's name index, and prefix of its records."""
    return b"E" + parent.to_bytes(8, "big")


def cookie(hash58: int, slot: int) -> int:
    """Return the readdir cookie at which a listing continues after an entry."""
    return (hash58 << 4 | slot) + COOKIE_FIRST


def page(ino: int, offset: int) -> bytes:
    """Key of the page of a file's extent map that starts at file offset `offset`."""
    return b"e" + ino.to_bytes(8, "big") + offset.to_bytes(8, "big")


def inline(ino: int, inline_id: int) -> bytes:
    """Return the database key of an encrypted inline chunk."""
    return b"b" + ino.to_bytes(8, "big") + inline_id.to_bytes(8, "big")


def mark(inline_id: int, ino: int) -> bytes:
    """Return the database key of an inline chunk's reference count (its "mark")."""
    return b"n" + inline_id.to_bytes(8, "big") + ino.to_bytes(8, "big")


def reference(segment: bytes, ino: int, bucket: int) -> bytes:
    """Key of a back reference from a data segment to a file range that uses it."""
    return b"r" + segment + ino.to_bytes(8, "big") + bucket.to_bytes(BUCKET_BYTES, "big")


def references_range(segment: bytes) -> tuple[bytes, bytes]:
    """Key range of the back references from a data segment to the files that use it."""
    start = b"r" + segment
    return start, start + b"\xff" * (8 + BUCKET_BYTES + 1)


def candidate(segment: bytes) -> bytes:
    """Key of a garbage collection candidate: a segment that this shard no longer references."""
    return b"z" + segment


def xattr(ino: int, name: bytes) -> bytes:
    """Return the database key of an extended attribute."""
    return b"x" + ino.to_bytes(8, "big") + name


def xattrs_range(ino: int) -> tuple[bytes, bytes]:
    """Return the database key range of an inode's extended attributes."""
    return xattr(ino, b""), b"x" + u64(ino + 1)


def session(session_id: int) -> bytes:
    """Return the database key of a client session."""
    return b"s" + session_id.to_bytes(8, "big")


def answer(session_id: int, seq: int) -> bytes:
    """Return the database key of the stored reply to a client session's operation."""
    return b"a" + session_id.to_bytes(8, "big") + seq.to_bytes(8, "big")


def lease(ino: int) -> bytes:
    """Return the database key of a WRITE lease."""
    return b"w" + ino.to_bytes(8, "big")


def lease_of(session_id: int, ino: int) -> bytes:
    """Return the database key of a WRITE lease in the index by client session."""
    return b"W" + session_id.to_bytes(8, "big") + ino.to_bytes(8, "big")


def leases_range(session_id: int) -> tuple[bytes, bytes]:
    """Return the database key range of a client session's WRITE leases."""
    return lease_of(session_id, 0), b"W" + u64(session_id) + b"\xff" * 9


def suspended(session_id: int, block: int) -> bytes:
    """Return the database key of a session's suspended leases in one block of inode numbers."""
    return b"Z" + session_id.to_bytes(8, "big") + block.to_bytes(8, "big")


def lost_delegations(ino: int) -> bytes:
    """Key of a directory's changes since sessions have lost their delegation of it."""
    return LOST_DELEGATIONS + ino.to_bytes(8, "big")


def file_lock(ino: int, session_id: int, owner: int, *, flock: bool) -> bytes:
    """Return the database key of an owner's locks on a file."""
    return file_locks(ino, flock=flock) + u64(session_id) + u64(owner)


def file_locks(ino: int, *, flock: bool) -> bytes:
    """Return the database key prefix of the locks of one type (flock or POSIX) on a file."""
    return b"k" + ino.to_bytes(8, "big") + (b"\1" if flock else b"\0")


def file_lock_of(session_id: int, ino: int, owner: int, *, flock: bool) -> bytes:
    """Return the database key of an owner's locks on a file, by session."""
    return b"K" + u64(session_id) + u64(ino) + (b"\1" if flock else b"\0") + u64(owner)


def orphan(ino: int) -> bytes:
    """Return the database key that lists an unlinked inode as awaiting deletion."""
    return b"o" + ino.to_bytes(8, "big")


def doomed(ino: int) -> bytes:
    """Key that lists a truncated file whose excess extents are still to be removed."""
    return b"u" + ino.to_bytes(8, "big")


def intent(txid: bytes) -> bytes:
    """Return the database key of a cross-shard transaction's part in this shard."""
    return b"t" + txid


def decision(txid: bytes) -> bytes:
    """Key of the coordinator's commit or abort decision for a cross-shard transaction."""
    return b"T" + txid


def name_lock(parent: int, name: bytes) -> bytes:
    """Return the database key of a cross-shard transaction's lock on a directory entry."""
    return b"ln" + parent.to_bytes(8, "big") + name


def ino_lock(ino: int) -> bytes:
    """Return the database key of a cross-shard transaction's lock on an inode."""
    return b"li" + ino.to_bytes(8, "big")


def pins(ino: int) -> bytes:
    """Key of the transaction holds (pins) that keep a directory from being removed or moved."""
    return b"lp" + ino.to_bytes(8, "big")


def condemned(segment: bytes) -> bytes:
    """Return the database key of a data segment that garbage collection has marked for deletion."""
    return b"c" + segment


def deleted(session_id: int, first: int) -> bytes:
    """Return the database key of a range of deleted segments."""
    return b"D" + session_id.to_bytes(8, "big") + first.to_bytes(8, "big")


def version(key: bytes, until: int) -> bytes:
    """Key of an old record version, kept for snapshots, that was current until epoch `until`."""
    return b"h" + key + until.to_bytes(4, "big")


def of_version(version_key: bytes) -> tuple[bytes, int]:
    """Split the key of an old record version into the original key and the version's end epoch."""
    return version_key[1:-4], int.from_bytes(version_key[-4:], "big")


def version_ended(until: int, key: bytes) -> bytes:
    """Key that indexes an old record version by the snapshot epoch at which it was replaced."""
    return b"H" + until.to_bytes(4, "big") + key


def local_version(key: bytes, until: int) -> bytes:
    """Return the key under which a record's old value is kept for unreplicated snapshots.

    `of_version` decodes it.
    """
    return b"v" + key + until.to_bytes(4, "big")


def local_version_index(until: int, key: bytes) -> bytes:
    """Key that indexes an old record version by the number of a site-local snapshot."""
    return b"j" + until.to_bytes(4, "big") + key


def kept_page_ranges(ino: int, start: int, stop: int) -> list[tuple[bytes, bytes]]:
    """Key ranges of a file's snapshot-only extent map pages that start in `[start, stop)`."""
    return [(kind + u64(ino) + u64(start), kind + u64(ino) + u64(stop)) for kind in KEPT_PAGES]


def page_position(key: bytes) -> tuple[int, int]:
    """Return the inode number and file offset of a live or snapshot extent map page."""
    at = 1 if key[:1] == b"e" else 2
    return number_at(key, at), number_at(key, at + 8)


def trashed(stamp: int, ino: int) -> bytes:
    """Return the database key of a trash entry, ordered by deletion time."""
    return b"y" + stamp.to_bytes(8, "big") + ino.to_bytes(8, "big")


def trash_index(owner: int, hash58: int, ino: int) -> bytes:
    """Key of a trash entry in the index by former directory and name."""
    return TRASH_INDEX + u64(owner) + u64(hash58) + u64(ino)


def usage(kind: int, number: int) -> bytes:
    """Return the database key of the quota usage of a directory tree, user or group."""
    return b"q" + kind.to_bytes(1, "big") + number.to_bytes(8, "big")


def key_floor(volume: int) -> bytes:
    """Return the database key of the oldest key version that a volume's new extents may have."""
    return b"f" + volume.to_bytes(2, "big")


def kept_inline(inline_id: int, ino: int) -> bytes:
    """Return the database key of the count of snapshot extents that refer to an inline chunk."""
    return b"N" + inline_id.to_bytes(8, "big") + ino.to_bytes(8, "big")


def trim(epoch: int) -> bytes:
    """Key of a deleted snapshot whose old record versions are still to be removed."""
    return b"g" + epoch.to_bytes(4, "big")


def places(ino: int) -> bytes:
    """Key of an inode's places in the trees that are subscribed to object events."""
    return PLACES + ino.to_bytes(8, "big")


def unannounced(ino: int) -> bytes:
    """Key that lists a file in a subscribed tree as changed since its last event."""
    return UNANNOUNCED + u64(ino)


def walk(ino: int) -> bytes:
    """Key that lists a directory whose changed places are being passed on to its entries."""
    return WALKS + u64(ino)


def backlog(tree: int) -> bytes:
    """Key of the range of a subscribed tree's events, with the cursors of their readers."""
    return BACKLOGS + u64(tree)


def event(tree: int, number: int) -> bytes:
    """Key of one object event of a subscribed tree."""
    return b"C" + u64(tree) + u64(number)


def epoch_at(key: bytes, at: int) -> int:
    """Decode the snapshot number (epoch) at a byte offset of a metadata key."""
    return int.from_bytes(key[at : at + 4], "big")
