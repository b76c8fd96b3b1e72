"""The trash, which retains deleted inodes and their former location for a while.

An inode that loses its last link stays in the trash for `trash_s` seconds; a trash record is
written instead of the orphan record. It keeps its data and, if it is a directory, its parent, so
paths can be reconstructed. A new link restores it (`links`); expiry or a purge makes it an orphan.
Inodes replaced by a rename, and those that never had a name, bypass the trash. For a link that was
not the last, clients leave a note (`link_notes`).

From an annex, only non-empty files other than uploads are kept, as entries of the annex's parent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from cfs.core.api.annex import IN_ANNEX, TRASHED_PREFIX, UPLOADS
from cfs.core.api.meta import Attr
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import entries, keys, trash_index
from cfs.core.meta.commands import EmptyTrash, SetTrash
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import INODE, STATE, TRASHED, Inode, Trashed
from cfs.core.meta.results import Done, Emptied

EMPTIED_MAX = 256
"""The most inodes that one Raft log entry purges from the trash."""


class TrashRow(msgspec.Struct, frozen=True, array_like=True):
    """A trash entry: deletion time, inode, and former parent and name."""

    stamp: int
    ino: int
    parent: int
    name: bytes


def move_to_trash(draft: Draft, ino: int, parent: int, name: bytes) -> None:
    """Move an inode to the trash if it just lost its last link and the trash is enabled."""
    if not draft.state.trash_s:
        return
    inode = draft.inode(ino)
    if inode.nlink or inode.flags & IN_ANNEX:
        return
    if chain := annex_ancestors(lambda i: draft.find(i) if draft.is_local(i) else None, parent):
        parent, name = annex_entry(draft, chain, inode, name)
        if not parent:
            return
    draft.delete(keys.orphan(ino))
    record = TRASHED.encode(Trashed(parent, name), draft.state.epoch)
    draft.put(keys.trashed(draft.now, ino), record)
    trash_index.add(draft, draft.now, ino)
    draft.state.trashed += 1
    draft.set_inode(ino, replace(inode, trashed=draft.now))


def annex_entry(kv: Reader, chain: list[int], file: Inode | Attr, name: bytes) -> tuple[int, bytes]:
    """Return the parent and name in the trash of a file from an annex; parent 0 bypasses it."""
    uploads = entries.find(kv, chain[-2], UPLOADS)
    if not file.size or file.target or (uploads is not None and uploads.ino in chain):
        return 0, b""
    return chain[-1], TRASHED_PREFIX + name


def annex_ancestors(find: Callable[[int], Inode | None], ino: int) -> list[int]:
    """List a directory and its ancestors if it lies in a gateway's hidden state directory.

    The list ends at the parent of that annex, and is empty for any other directory.
    """
    chain = [ino]
    while (inode := find(ino)) and inode.flags & IN_ANNEX:
        ino = inode.parent
        chain.append(ino)
    return chain if len(chain) > 1 else []


def take_out(draft: Draft, ino: int, inode: Inode) -> Inode:
    """Remove an inode's trash entry."""
    trash_index.remove(draft, inode.trashed, ino)
    draft.delete(keys.trashed(inode.trashed, ino))
    draft.state.trashed -= 1
    return replace(inode, trashed=0)


def set_trash(draft: Draft, command: SetTrash) -> Done:
    """Set the metadata shard's trash retention time."""
    draft.state.trash_s = max(0, command.keep_s)
    return Done()


def empty(draft: Draft, command: EmptyTrash) -> Emptied:
    """Purge a batch of listed or expired inodes from the trash."""
    wanted = list(command.inos)
    if command.before_ns:
        for entry in listing(draft, b"", EMPTIED_MAX):
            if entry.stamp >= command.before_ns:
                break
            wanted.append(entry.ino)
    purged: list[int] = []
    for ino in wanted[:EMPTIED_MAX]:
        inode = draft.find(ino)
        if inode is not None and inode.trashed:
            draft.set_inode(ino, take_out(draft, ino, inode))
            draft.set_orphan(ino)
            purged.append(ino)
    return Emptied(inos=tuple(purged))


def listing(kv: Reader, after: bytes, limit: int, *, reverse: bool = False) -> Iterator[TrashRow]:
    """Yield trash entries, oldest first unless `reverse`; `after` is the last key seen."""
    start, end = b"y", prefix_end(b"y")
    if after:
        start, end = (start, after) if reverse else (after + b"\0", end)
    for count, (key, value) in enumerate(kv.scan(start, end, reverse=reverse)):
        if count >= limit:
            return
        record = TRASHED.decode(value)
        yield TrashRow(keys.number_at(key, 1), keys.number_at(key, 9), record.parent, record.name)


def entry_of(kv: Reader, ino: int) -> TrashRow | None:
    """Return the trash entry of an inode, or None if it has none."""
    inode = kv.get(keys.inode(ino))
    stamp = 0 if inode is None else INODE.decode(inode).trashed
    value = kv.get(keys.trashed(stamp, ino))
    if value is None:
        return None
    record = TRASHED.decode(value)
    return TrashRow(stamp, ino, record.parent, record.name)


def size(kv: Reader) -> int:
    """Return the number of trash entries."""
    value = kv.get(keys.STATE)
    return 0 if value is None else STATE.decode(value).trashed


def is_enabled(kv: Reader) -> bool:
    """Return whether the trash is enabled."""
    value = kv.get(keys.STATE)
    return value is not None and bool(STATE.decode(value).trash_s)


def is_due(kv: Reader, now_ns: int) -> int:
    """Return the expiry cutoff time if any trash entry has expired, otherwise 0."""
    value = kv.get(keys.STATE)
    if value is None:
        return 0
    state = STATE.decode(value)
    before_ns = now_ns - state.trash_s * 10**9
    oldest = next(listing(kv, b"", 1), None) if state.trashed else None
    return before_ns if oldest is not None and oldest.stamp < before_ns else 0
