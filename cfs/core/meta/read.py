"""Reads of a metadata shard: pure functions on a `Reader`, no mutation, no locks taken.

A reader that must not see a state in doubt asks `locked` first: what a prepared transaction will
change may already be decided elsewhere.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Iterator
from itertools import islice

import msgspec

from cfs.core.api.meta import Attr, DirectoryEntry, Extent, ExtentKind
from cfs.core.errors import Corrupt, FsError
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import (
    collection,
    conflict,
    entries,
    file_locks,
    intents,
    keys,
    leases,
    locks,
    pages,
)
from cfs.core.meta import sessions as _sessions
from cfs.core.meta.records import (
    CONDEMNATION,
    ENTRIES,
    INLINE,
    INODE,
    SESSION,
    STATE,
    XATTR,
    Inline,
    Inode,
    Session,
    Slot,
    State,
)

_EXTENT_BYTES = 160
"""An upper bound on an extent's encoded size in a reply, excluding inline data."""

answer = _sessions.answer
write_lease = leases.holder
is_suspended = leases.is_suspended
conflicting_locks = file_locks.conflicting
locks_of_others = file_locks.of_others


class InlineCandidate(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An inline chunk that is ready to be moved into a data segment.

    `inline_id` is its commit time in nanoseconds.
    """

    ino: int
    inline_id: int
    ciphertext: bytes
    chunk_id: bytes
    raw: int
    key_version: int


class OpenTransaction(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A metadata shard's record of a transaction; `hlc` is the time of its last change.

    `phase` None: only a decision is here. `decided` None: only a part is.
    """

    txid: bytes
    phase: intents.Phase | None
    coordinator: int
    decided: bool | None
    hlc: int
    inos: tuple[int, ...] = ()
    """The inodes of this metadata shard that the in-doubt transaction will change."""
    token: int = 0
    """The token that must be presented to commit or abort this in-doubt transaction.

    `TxnFinish` carries it.
    """


def inode(kv: Reader, ino: int) -> Inode | None:
    """Return an inode record, or None."""
    value = kv.get(keys.inode(ino))
    return None if value is None else INODE.decode(value)


def has_own_class(kv: Reader, found: Attr) -> bool:
    """Return whether an inode is a directory whose storage class was assigned, not inherited."""
    stored = inode(kv, found.ino) if stat.S_ISDIR(found.mode) else None
    return stored is not None and stored.assigned


def attr(kv: Reader, ino: int) -> Attr:
    """Return an inode's attributes. Raises ENOENT."""
    record = inode(kv, ino)
    if record is None:
        raise FsError(errno.ENOENT, f"inode {ino} does not exist")
    return record.attr(ino)


def lookup(kv: Reader, parent: int, name: bytes) -> DirectoryEntry | None:
    """Look up a directory entry. Raises ENOENT or ENOTDIR for the directory, or ENAMETOOLONG."""
    _directory(kv, parent)
    if len(name) > entries.NAME_BYTES_MAX:
        raise FsError(errno.ENAMETOOLONG, f"name has {len(name)} bytes")
    slot = entries.find(kv, parent, name)
    return None if slot is None else _entry(kv, keys.name_hash(name), slot)


def entries_named(kv: Reader, parent: int, names: Iterable[bytes]) -> tuple[DirectoryEntry, ...]:
    """Return a directory's entries that have one of some names, without attributes."""
    slots = filter(None, (entries.find(kv, parent, name) for name in names))
    return tuple(_entry(kv, keys.name_hash(slot.name), slot, plain=True) for slot in slots)


def listing(
    kv: Reader, ino: int, cookie: int, limit: int, *, plain: bool = False
) -> tuple[tuple[DirectoryEntry, ...], bool]:
    """List up to `limit` directory entries after `cookie`, and whether the listing is complete.

    `plain`: without attributes.
    A removed directory is empty. Raises ENOENT, ENOTDIR.
    """
    _directory(kv, ino)
    position = cookie - keys.COOKIE_FIRST
    first, after = (position >> 4, position & 15) if position >= 0 else (0, -1)
    page: list[DirectoryEntry] = []
    for key, value in kv.scan(*keys.entries_range(ino, first)):
        hash58 = keys.number_at(key, 9)
        for slot in ENTRIES.decode(value).slots:
            if hash58 == first and slot.slot <= after:
                continue
            if len(page) >= limit:
                return tuple(page), False
            page.append(_entry(kv, hash58, slot, plain=plain))
    return tuple(page), True


def layout(
    kv: Reader, ino: int, offset: int, length: int, bytes_max: int
) -> tuple[tuple[Extent, ...], int]:
    """Return the whole extents that overlap `[offset, offset + length)`, with inline data.

    The reply is limited to about `bytes_max`, but the first extent is always included. The second
    value is the offset reached, which is below `offset + length` only if the limit applied. Raises
    ENOENT, or Corrupt if damage has left a gap in the extents.
    """
    extents: list[Extent] = []
    weight = 0
    file = attr(kv, ino)
    stop = min(offset + length, file.size if stat.S_ISREG(file.mode) else 0)  # else no extents
    reached = -1
    for extent in pages.read(kv, ino, offset, stop):
        if extent.offset > offset if reached < 0 else extent.offset != reached:
            break
        reached = extent.offset + extent.length
        weight += _EXTENT_BYTES + (extent.stored if extent.kind is ExtentKind.INLINE else 0)
        if extents and weight > bytes_max:
            return tuple(extents), extent.offset
        extents.append(_with_inline(kv, ino, extent))
    if reached < stop and offset < stop:
        raise Corrupt(f"the extents of inode {ino} do not tile it at {max(offset, reached)}")
    reach = extents[-1].offset + extents[-1].length if extents else 0
    return tuple(extents), max(reach, offset + length)


def xattr(kv: Reader, ino: int, name: bytes) -> bytes:
    """Return the value of an extended attribute. Raises ENOENT, ENODATA."""
    if kv.get(keys.inode(ino)) is None:
        raise FsError(errno.ENOENT, f"inode {ino} does not exist")
    value = kv.get(keys.xattr(ino, name)) if len(name) <= entries.NAME_BYTES_MAX else None
    if value is None:
        raise FsError(errno.ENODATA, f"inode {ino} has no xattr {name!r}")
    return XATTR.decode(value).value


def xattr_names(kv: Reader, ino: int) -> tuple[bytes, ...]:
    """List the names of extended attributes. Raises ENOENT."""
    if kv.get(keys.inode(ino)) is None:
        raise FsError(errno.ENOENT, f"inode {ino} does not exist")
    return tuple(key[9:] for key, _ in kv.scan(*keys.xattrs_range(ino)))


def totals(kv: Reader) -> State:
    """Return the metadata shard's counters; treat them as read-only."""
    value = kv.get(keys.STATE)
    return State() if value is None else STATE.decode(value)


def locked(kv: Reader, what: int | tuple[int, bytes]) -> tuple[bytes, int] | None:
    """Return `(txid, coordinator)` of an in-doubt transaction on an inode or entry, or None.

    A directory in which a name is in doubt is in doubt itself: its times and links will change.
    So is an inode that is still to be made: where that was decided its name shows already.
    """
    if isinstance(what, tuple):
        lock = locks.held(kv, keys.name_lock(*what))
        return None if lock is None else (lock.txid, lock.coordinator)
    lock = locks.held(kv, keys.ino_lock(what))
    if lock is not None:
        return lock.txid, lock.coordinator
    for pin in locks.pins_of(kv, what):
        if not pin.stay:
            return pin.txid, pin.coordinator
    return None if kv.get(keys.inode(what)) is not None else _creating_transaction(kv, what)


def _creating_transaction(kv: Reader, ino: int) -> tuple[bytes, int] | None:
    """Return `(txid, coordinator)` of the prepared transaction that will create an inode."""
    for key, value in kv.scan(b"t", prefix_end(b"t")):
        part = intents.INTENT.decode(value)
        if part.phase is intents.Phase.PREPARED and ino in part.inos:
            return key[1:], part.coordinator
    return None


def orphans(kv: Reader, after: int, limit: int) -> tuple[int, ...]:
    """List the unlinked inodes awaiting deletion whose number is above `after`."""
    return tuple(_numbers(kv, b"o", after, limit))


def sessions(kv: Reader, first: int = 0, limit: int | None = None) -> dict[int, Session]:
    """Return up to `limit` client sessions from the id `first` on, including expired ones."""
    rows = islice(kv.scan(keys.session(first), prefix_end(b"s")), limit)
    return {keys.number_at(key, 1): SESSION.decode(value) for key, value in rows}


def session(kv: Reader, session_id: int) -> Session | None:
    """Return one client session, or None."""
    return _sessions.find(kv, session_id)


def leases_of(kv: Reader, session: int) -> tuple[int, ...]:
    """List the inodes on which a client session holds a WRITE lease."""
    return tuple(leases.held_by(kv, session))


def has_inline_chunks(kv: Reader) -> bool:
    """Return whether `inline_candidates` has any chunk to list, now or later."""
    prefix = keys.mark(0, 0)[:1]
    return any(True for _ in kv.scan(prefix, prefix_end(prefix)))


def inline_candidates(
    kv: Reader, older_than_ns: int, limit: int, first_id: int = 0
) -> tuple[InlineCandidate, ...]:
    """List inline chunks committed before `older_than_ns`, oldest first, from an id on."""
    chunks: list[InlineCandidate] = []
    for key, _ in kv.scan(keys.mark(min(first_id, older_than_ns), 0), keys.mark(older_than_ns, 0)):
        if len(chunks) >= limit:
            break
        inline_id, ino = keys.number_at(key, 1), keys.number_at(key, 9)
        inline = _inline(kv, ino, inline_id)
        chunks.append(
            InlineCandidate(
                ino=ino,
                inline_id=inline_id,
                ciphertext=inline.ciphertext,
                chunk_id=inline.chunk_id,
                raw=inline.raw,
                key_version=inline.key_version,
            )
        )
    return tuple(chunks)


def candidates(kv: Reader, limit: int, after: bytes = b"") -> tuple[bytes, ...]:
    """List the segments that lost their last reference in this shard, in order after a cursor."""
    segments: list[bytes] = []
    start = b"z" + after + b"\0" if after else b"z"
    for key, _ in kv.scan(start, prefix_end(b"z")):
        if len(segments) >= limit:
            break
        segments.append(key[1:])
    return tuple(segments)


def condemned(kv: Reader) -> dict[bytes, int]:
    """Return the segments that garbage collection has marked for deletion, each with its round."""
    return {
        key[1:]: CONDEMNATION.decode(value).round for key, value in kv.scan(b"c", prefix_end(b"c"))
    }


def count_condemned(kv: Reader, number: int) -> int:
    """Count the data segments that a garbage collection round has marked for deletion."""
    return collection.count_condemned(kv, number).count


def is_deleted(kv: Reader, segment: bytes) -> bool:
    """Return whether a data segment is recorded as permanently deleted."""
    return collection.is_deleted(kv, segment)


def references(kv: Reader, segment: bytes) -> int:
    """Count the extents that refer to a data segment."""
    return collection.references(kv, segment)


def referrers(kv: Reader, segment: bytes) -> Iterator[tuple[int, Extent]]:
    """Yield every extent that refers to a data segment, with its inode; of snapshots too."""
    for key, _ in kv.scan(*keys.references_range(segment)):
        ino = keys.number_at(key, 17)
        bucket = int.from_bytes(key[25:], "big")
        if bucket & keys.KEPT:
            for extent in _kept_extents(kv, ino):
                at = keys.KEPT | extent.offset >> keys.BUCKET_SHIFT
                if at == bucket and extent.segment == segment:
                    yield ino, extent
            continue
        start = bucket << keys.BUCKET_SHIFT
        stop = start + (1 << keys.BUCKET_SHIFT)
        for extent in pages.read(kv, ino, start, stop):
            if extent.segment == segment and extent.offset >= start:
                yield ino, extent


def _kept_extents(kv: Reader, ino: int) -> Iterator[Extent]:
    """Yield a file's old extents that only snapshots still use."""
    for key, value in pages.kept(kv, ino):
        tiles: list[Extent] = []
        pages.decode_into(tiles, keys.number_at(keys.of_version(key)[0], 9), value)
        yield from tiles


def distinct_live(kv: Reader, segment: bytes) -> int:
    """Sum the stored sizes of a data segment's referenced chunks, counting each once."""
    return sum({e.at: e.stored for _, e in referrers(kv, segment)}.values())


def open_transactions(kv: Reader) -> tuple[OpenTransaction, ...]:
    """List the cross-shard transactions on record: in doubt, finished or decided."""
    by_txid: dict[bytes, OpenTransaction] = {}
    for key, value in kv.scan(b"t", prefix_end(b"t")):
        part = intents.INTENT.decode(value)
        in_doubt = part.phase is intents.Phase.PREPARED
        by_txid[key[1:]] = OpenTransaction(
            txid=key[1:],
            phase=part.phase,
            coordinator=part.coordinator,
            decided=None,
            hlc=part.hlc,
            inos=conflict.inos_of(part.steps) if in_doubt else (),
            token=part.hlc if in_doubt else 0,
        )
    for key, value in kv.scan(b"T", prefix_end(b"T")):
        decision = intents.DECISION.decode(value)
        part_here = by_txid.get(key[1:])
        by_txid[key[1:]] = OpenTransaction(
            txid=key[1:],
            phase=None if part_here is None else part_here.phase,
            coordinator=decision.coordinator,
            decided=decision.commit,
            hlc=decision.hlc,
            inos=() if part_here is None else part_here.inos,
            token=0 if part_here is None else part_here.token,
        )
    return tuple(by_txid.values())


def _directory(kv: Reader, ino: int) -> Inode:
    record = inode(kv, ino)
    if record is None:
        raise FsError(errno.ENOENT, f"inode {ino} does not exist")
    if not stat.S_ISDIR(record.mode):
        raise FsError(errno.ENOTDIR, f"inode {ino} is not a directory")
    return record


def _entry(kv: Reader, hash58: int, slot: Slot, *, plain: bool = False) -> DirectoryEntry:
    record = None if plain else inode(kv, slot.ino)
    return DirectoryEntry(
        name=slot.name,
        ino=slot.ino,
        kind=slot.kind,
        cookie=keys.cookie(hash58, slot.slot),
        attr=None if record is None else record.attr(slot.ino),
    )


def _with_inline(kv: Reader, ino: int, extent: Extent) -> Extent:
    if extent.kind is not ExtentKind.INLINE:
        return extent
    ciphertext = _inline(kv, ino, extent.inline_id).ciphertext
    return msgspec.structs.replace(extent, inline=ciphertext)


def _inline(kv: Reader, ino: int, inline_id: int) -> Inline:
    value = kv.get(keys.inline(ino, inline_id))
    if value is None:
        raise Corrupt(f"inline chunk {inline_id} of inode {ino} is missing")
    return INLINE.decode(value)


def _numbers(kv: Reader, kind: bytes, after: int, limit: int) -> Iterator[int]:
    for count, (key, _) in enumerate(kv.scan(kind + keys.u64(after + 1), prefix_end(kind))):
        if count >= limit:
            return
        yield keys.number_at(key, 1)
