"""Storage of directory entries, keyed by the hash of their name.

Entries with the same hash occupy numbered slots.

An entry keeps its slot for as long as it exists, so its readdir cookie is stable. A new entry takes
the lowest free slot of its hash. The caller maintains entry and link counts.
"""

from __future__ import annotations

import errno

from cfs.core.errors import FsError
from cfs.core.kv import Reader
from cfs.core.meta import keys, name_index
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import ENTRIES, Entries, Slot

NAME_BYTES_MAX = 255
SNAPSHOTS = b".snapshots"
"""The name of the virtual subdirectory that shows a directory's snapshots."""
DOTS = frozenset({b".", b".."})
RESERVED = DOTS | {SNAPSHOTS}


def check_name(name: bytes) -> None:
    """Validate the name of a new directory entry.

    Raises ENAMETOOLONG, EINVAL, EEXIST (`RESERVED`).
    """
    if len(name) > NAME_BYTES_MAX:
        raise FsError(errno.ENAMETOOLONG, f"name has {len(name)} bytes, at most {NAME_BYTES_MAX}")
    if not name or b"/" in name or b"\0" in name:
        raise FsError(errno.EINVAL, f"{name!r} is no name")
    if name in RESERVED:
        raise FsError(errno.EEXIST, f"{name!r} is in every directory")


def find(kv: Reader, parent: int, name: bytes) -> Slot | None:
    """Return a directory entry, or None if it does not exist."""
    value = kv.get(keys.entries(parent, keys.name_hash(name)))
    if value is None:
        return None
    for slot in ENTRIES.decode(value).slots:
        if slot.name == name:
            return slot
    return None


def require(kv: Reader, parent: int, name: bytes) -> Slot:
    """Return a directory entry. Raises ENOENT, ENAMETOOLONG."""
    if len(name) > NAME_BYTES_MAX:
        raise FsError(errno.ENAMETOOLONG, f"name has {len(name)} bytes, at most {NAME_BYTES_MAX}")
    slot = find(kv, parent, name)
    if slot is None:
        raise FsError(errno.ENOENT, f"{name!r} is not in directory {parent}")
    return slot


def set_entry(draft: Draft, parent: int, name: bytes, ino: int, kind: int) -> None:
    """Create or replace a directory entry.

    A new one takes the lowest free slot among the entries with its name hash.

    Raises ENOSPC when sixteen other names have the same 58-bit hash.
    """
    key = keys.entries(parent, keys.name_hash(name))
    value = draft.get(key)
    slots = () if value is None else ENTRIES.decode(value).slots
    number = next((s.slot for s in slots if s.name == name), None)
    if number is None:
        taken = {s.slot for s in slots}
        number = next((n for n in range(keys.SLOTS_MAX) if n not in taken), None)
        if number is None:
            raise FsError(errno.ENOSPC, f"no slot left for names that hash like {name!r}")
    others = [s for s in slots if s.slot != number]
    others.append(Slot(number, name, ino, kind))
    if len(others) > 1:
        others.sort(key=_number)
    name_index.update(draft, parent, slots, tuple(others))
    draft.put(key, ENTRIES.encode(Entries(tuple(others)), draft.state.epoch))


def remove_entry(draft: Draft, parent: int, name: bytes) -> None:
    """Remove an existing directory entry."""
    key = keys.entries(parent, keys.name_hash(name))
    value = draft.get(key)
    assert value is not None
    slots = ENTRIES.decode(value).slots
    others = tuple(s for s in slots if s.name != name)
    name_index.update(draft, parent, slots, others)
    if others:
        draft.put(key, ENTRIES.encode(Entries(others), draft.state.epoch))
    else:
        draft.delete(key)


def _number(slot: Slot) -> int:
    return slot.slot
