"""The trash index, which finds trash entries by their former directory and name.

    Y                           `IndexState`; the index is maintained while this record exists
    Y owner8 hash8 ino8         `Present`, with the stamp of the trash entry of `ino`

The owner is the directory that the entry was deleted from, and the hash is that of its name. A link
note is indexed as the link that it stands for, and a second time with its file as the owner. The
entries of an owner are thus all those that cannot be restored without it.
"""

from __future__ import annotations

from itertools import islice

from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, link_notes
from cfs.core.meta.draft import Draft
from cfs.core.meta.index_commands import BATCH_RECORDS, IndexTrash
from cfs.core.meta.records import INDEX_STATE, INODE, PRESENT, TRASHED, IndexState, Inode, Present
from cfs.core.meta.results import Done


def is_complete(kv: Reader) -> bool:
    """Return whether the index exists and covers the entire trash."""
    return _state(kv).complete


def build(draft: Draft, _command: IndexTrash) -> Done:
    """Index the next batch of trash entries."""
    index = _state(draft)
    if index.complete:
        return Done()
    records = draft.scan(max(b"y", index.after + b"\0"), prefix_end(b"y"))
    batch = [key for key, _ in islice(records, BATCH_RECORDS)]
    index = IndexState(complete=True) if len(batch) < BATCH_RECORDS else IndexState(after=batch[-1])
    draft.put(keys.TRASH_INDEX, INDEX_STATE.encode(index, draft.state.epoch))
    for key in batch:
        add(draft, keys.number_at(key, 1), keys.number_at(key, 9))
    return Done()


def add(draft: Draft, stamp: int, ino: int) -> None:
    """Index a trash entry after its record is written."""
    for key in _keys(draft, stamp, ino):
        draft.put(key, PRESENT.encode(Present(stamp), draft.state.epoch))


def remove(draft: Draft, stamp: int, ino: int) -> None:
    """Remove a trash entry from the index before its record is deleted."""
    for key in _keys(draft, stamp, ino):
        draft.delete(key)


def find(
    kv: Reader, owner: int, name_hash: int | None, after: tuple[int, int], limit: int
) -> list[int]:
    """Return the inodes of an owner's entries that follow `after`, a name hash and an inode."""
    prefix = keys.TRASH_INDEX + keys.u64(owner)
    if name_hash is not None:
        prefix += keys.u64(name_hash)
    start, end = max(prefix, keys.trash_index(owner, *after) + b"\0"), prefix_end(prefix)
    return [keys.number_at(key, 17) for key, _ in islice(kv.scan(min(start, end), end), limit)]


def records_of(kv: Reader, key: bytes, value: bytes) -> dict[bytes, bytes]:
    """Return the index records, with epoch 0, that belong to a trash record."""
    stamp, ino = keys.number_at(key, 1), keys.number_at(key, 9)
    inode = kv.get(keys.TRASH_INDEX) and kv.get(keys.inode(ino))
    if not inode:
        return {}
    return dict.fromkeys(
        _keys_of(ino, INODE.decode(inode), value), PRESENT.encode(Present(stamp), 0)
    )


def _state(kv: Reader) -> IndexState:
    value = kv.get(keys.TRASH_INDEX)
    return IndexState() if value is None else INDEX_STATE.decode(value)


def _keys(draft: Draft, stamp: int, ino: int) -> list[bytes]:
    """Return the index keys of a trash entry; there are none while the shard has no index."""
    value = draft.get(keys.TRASH_INDEX) and draft.get(keys.trashed(stamp, ino))
    if not value or (inode := draft.find(ino)) is None:
        return []
    return _keys_of(ino, inode, value)


def _keys_of(ino: int, inode: Inode, value: bytes) -> list[bytes]:
    if inode.rdev and (link := link_notes.read(inode.attr(ino))) is not None:
        name_hash = keys.name_hash(link.name)
        return [keys.trash_index(owner, name_hash, ino) for owner in (link.parent, link.ino)]
    record = TRASHED.decode(value)
    return [keys.trash_index(record.parent, keys.name_hash(record.name), ino)]
