"""The name index: the entries of a large directory in the order of S3 keys.

    E parent8                   `IndexState`; the index is maintained while this record exists
    E parent8 1 key             `Slot` of a file or subdirectory
    E parent8 0 name            `Slot` of an entry whose place in the order is unknown

The key is the name, with `/` appended for a subdirectory. In a *quoted* index, the key of `=REST`
is REST without its percent-encoding. Other names there, and names that are not UTF-8, are ordered
by the gateway alone, and the index serves no listing while the directory has one.

A directory has no index until S3 lists it, and keeps it until it is reclaimed. Snapshots have none.
"""

from __future__ import annotations

import errno
import stat
from itertools import islice
from urllib.parse import quote, unquote_to_bytes

from msgspec.structs import replace

from cfs.core.errors import FsError
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys
from cfs.core.meta.draft import Draft
from cfs.core.meta.index_commands import BATCH_RECORDS, IndexNames
from cfs.core.meta.records import ENTRIES, INDEX_STATE, SLOT, IndexState, Slot
from cfs.core.meta.results import Done

_UNORDERED, _ORDERED = b"\0", b"\1"
_KEY_BYTES_MAX = 256


def state_of(kv: Reader, ino: int) -> IndexState | None:
    """Return the state of a directory's index, or None if it has none."""
    value = kv.get(keys.name_index(ino))
    return None if value is None else INDEX_STATE.decode(value)


def build(draft: Draft, command: IndexNames) -> Done:
    """Index the next batch of a directory's entries. Raises ENOENT, ENOTDIR."""
    ino = command.ino
    if not stat.S_ISDIR(draft.inode(ino).mode):
        raise FsError(errno.ENOTDIR, f"inode {ino} is not a directory")
    index = state_of(draft, ino) or IndexState(quoted=command.quoted)
    if index.complete:
        return Done()
    start, end = keys.entries_range(ino)
    batch = list(islice(draft.scan(max(start, index.after + b"\0"), end), BATCH_RECORDS))
    for _, value in batch:
        for slot in ENTRIES.decode(value).slots:
            _put(draft, ino, index, slot)
    complete = len(batch) < BATCH_RECORDS
    index = replace(index, complete=complete, after=b"" if complete else batch[-1][0])
    draft.put(keys.name_index(ino), INDEX_STATE.encode(index, draft.state.epoch))
    return Done()


def update(draft: Draft, ino: int, old: tuple[Slot, ...], new: tuple[Slot, ...]) -> None:
    """Follow a change to one record of a directory's entries, if the directory has an index."""
    if (index := state_of(draft, ino)) is not None:
        for slot in old:
            draft.delete(_key(ino, index, slot))
        for slot in new:
            _put(draft, ino, index, slot)


def drop(draft: Draft, ino: int) -> None:
    """Remove the index of an empty directory."""
    if draft.get(keys.name_index(ino)) is not None:
        draft.delete(keys.name_index(ino))


def page(kv: Reader, ino: int, first: bytes, limit: int, *, quoted: bool) -> list[Slot] | None:
    """Return up to `limit` entries from the key `first` on; None if the index cannot serve them."""
    prefix = keys.name_index(ino)
    if state_of(kv, ino) != IndexState(complete=True, quoted=quoted):
        return None
    if next(kv.scan(prefix + _UNORDERED, prefix + _ORDERED), None) is not None:
        return None
    records = kv.scan(prefix + _ORDERED + first[: _KEY_BYTES_MAX + 1], prefix_end(prefix))
    return [SLOT.decode(value) for _, value in islice(records, limit)]


def sort_key(name: bytes, kind: int, *, quoted: bool) -> bytes | None:
    """Return the key that orders an entry, or None if only the gateway can order it."""
    if quoted:
        key = unquote_to_bytes(name[1:])
        return key if name == b"=" + quote(key, safe="").encode() else None
    try:
        name.decode()
    except UnicodeDecodeError:
        return None
    return name + b"/" if stat.S_ISDIR(kind) else name


def records_of(kv: Reader, key: bytes, value: bytes) -> dict[bytes, bytes]:
    """Return the index records, with epoch 0, that belong to a record of directory entries."""
    ino = keys.number_at(key, 1)
    if (index := state_of(kv, ino)) is None:
        return {}
    return {_key(ino, index, slot): SLOT.encode(slot, 0) for slot in ENTRIES.decode(value).slots}


def _put(draft: Draft, ino: int, index: IndexState, slot: Slot) -> None:
    draft.put(_key(ino, index, slot), SLOT.encode(slot, draft.state.epoch))


def _key(ino: int, index: IndexState, slot: Slot) -> bytes:
    key = sort_key(slot.name, slot.kind, quoted=index.quoted)
    return keys.name_index(ino) + (_UNORDERED + slot.name if key is None else _ORDERED + key)
