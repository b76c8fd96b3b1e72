"""Renaming within one metadata shard, as rename(2) and renameat2(2), atomic.

No directory may become its own ancestor. Within the shard that is seen by walking up from the new
parent; where the walk leaves the shard (other than at the root) the operation is refused with EXDEV
and `cross=True`, and the service runs it as a transaction that holds every ancestor in place. A
walk that meets a directory which a transaction is moving answers `Locked`.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.api.meta import Attr, Rename
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import access, credit, links, locks, protection, quota, work
from cfs.core.meta.draft import Draft, cross_shard
from cfs.core.meta.entries import NAME_BYTES_MAX, RESERVED, find, remove_entry, require, set_entry
from cfs.core.meta.namespace import check_empty, check_same, exists
from cfs.core.meta.records import Slot

NOREPLACE = 1
EXCHANGE = 2
_DEPTH_MAX = 1 << 20


def rename(draft: Draft, _session: int, op: Rename) -> tuple[Attr, ...]:
    """Rename a directory entry; return the moved inode, both parents, and any replaced inode."""
    if op.flags not in {0, NOREPLACE, EXCHANGE}:
        raise FsError(errno.EINVAL, f"rename flags {op.flags} are unknown or contradict")
    now = draft.stamp(op.time_ns)
    access.may_enter(links.directory(draft, op.parent), op.caller)
    access.may_enter(links.open_directory(draft, op.new_parent), op.caller)
    for name in (op.name, op.new_name):
        check_renamed(name)
    locks.check_name_free(draft, op.parent, op.name)
    locks.check_name_free(draft, op.new_parent, op.new_name)
    source = require(draft, op.parent, op.name)
    target = find(draft, op.new_parent, op.new_name)
    check_same(source.ino, op.ino, op.name)
    check_replaced(op, 0 if target is None else target.ino)
    if target is not None and op.flags & NOREPLACE:
        raise exists(draft, op.new_parent, op.new_name, target.ino, target.kind)
    if op.flags & EXCHANGE:
        if target is None:
            raise FsError(errno.ENOENT, f"{op.new_name!r} is not in directory {op.new_parent}")
        links.open_directory(draft, op.parent)
        return _exchange(draft, op, source, target, now)
    if target is not None and target.ino == source.ino:
        moved = links.local(draft, source.ino).attr(source.ino)
        return moved, _attr(draft, op.parent), _attr(draft, op.new_parent)
    return _move(draft, op, source, target, now)


def check_replaced(op: Rename, target: int) -> None:
    """Raise ESTALE unless the rename target is the expected inode; `target` is 0 if absent."""
    if op.replaces not in {-1, target}:
        raise FsError(errno.ESTALE, f"{op.new_name!r} is not inode {op.replaces}")


def check_renamed(name: bytes) -> None:
    """Validate a rename's old or new name. Raises ENAMETOOLONG, EINVAL, EBUSY."""
    if len(name) > NAME_BYTES_MAX:
        raise FsError(errno.ENAMETOOLONG, f"name has {len(name)} bytes, at most {NAME_BYTES_MAX}")
    if not name or b"/" in name or b"\0" in name:
        raise FsError(errno.EINVAL, f"{name!r} is no name")
    if name in RESERVED:
        raise FsError(errno.EBUSY, f"{name!r} cannot be renamed")


def check_kinds(source: int, target: int, name: bytes) -> None:
    """Raise ENOTDIR or EISDIR if only one of a rename's source and target is a directory."""
    if source == stat.S_IFDIR != target:
        raise FsError(errno.ENOTDIR, f"{name!r} is not a directory, what would replace it is")
    if target == stat.S_IFDIR != source:
        raise FsError(errno.EISDIR, f"{name!r} is a directory, what would replace it is not")


def _move(
    draft: Draft, op: Rename, source: Slot, target: Slot | None, now: int
) -> tuple[Attr, ...]:
    is_directory = source.kind == stat.S_IFDIR
    crosses = op.parent != op.new_parent
    links.local(draft, source.ino)
    _check_allowed(draft, op, source, target)
    parents = draft.inode(op.parent), draft.inode(op.new_parent)
    if crosses and not credit.change_tree(draft, source.ino, *parents):
        _check_tree(draft, source.ino, op.parent, op.new_parent)
    if is_directory and crosses:
        _check_ancestry(draft, source.ino, op.parent, op.new_parent)
        locks.check_movable(draft, source.ino)
    else:
        locks.check_ino_free(draft, source.ino)
    if target is not None:
        check_kinds(source.kind, target.kind, op.new_name)
        replaced = links.local(draft, target.ino)
        if target.kind == stat.S_IFDIR:
            check_empty(replaced, target.ino)
            locks.check_removable(draft, target.ino)
        else:
            locks.check_ino_free(draft, target.ino)
    elif is_directory and crosses:
        links.check_links(draft.inode(op.new_parent), op.new_parent)
    remove_entry(draft, op.parent, op.name)
    set_entry(draft, op.new_parent, op.new_name, source.ino, source.kind)
    if is_directory:
        links.adopt(draft, draft.inode(op.new_parent), source.ino)
    new_parent = op.new_parent if is_directory else None
    moved = links.change_links(draft, source.ino, 0, new_parent, now=now)
    removed = () if target is None else (links.change_links(draft, target.ino, -1, now=now),)
    added = int(is_directory) - int(target is not None and target.kind == stat.S_IFDIR)
    links.change_entries(draft, op.parent, entries=-1, subdirectories=-int(is_directory), now=now)
    links.change_entries(
        draft, op.new_parent, entries=int(target is None), subdirectories=added, now=now
    )
    return moved, _attr(draft, op.parent), _attr(draft, op.new_parent), *removed


def _exchange(draft: Draft, op: Rename, source: Slot, target: Slot, now: int) -> tuple[Attr, ...]:
    links.local(draft, source.ino)
    links.local(draft, target.ino)
    _check_allowed(draft, op, source, target)
    pairs = ((source, op.parent, op.new_parent), (target, op.new_parent, op.parent))
    for slot, old, new in pairs:
        if old != new:
            _check_tree(draft, slot.ino, old, new)
        if slot.kind == stat.S_IFDIR and old != new:
            _check_ancestry(draft, slot.ino, old, new)
            locks.check_movable(draft, slot.ino)
        else:
            locks.check_ino_free(draft, slot.ino)
    if source.ino == target.ino:
        attr = draft.inode(source.ino).attr(source.ino)
        return attr, _attr(draft, op.parent), _attr(draft, op.new_parent), attr
    added = int(source.kind == stat.S_IFDIR) - int(target.kind == stat.S_IFDIR)
    if added and op.parent != op.new_parent:
        gaining = op.new_parent if added > 0 else op.parent
        links.check_links(draft.inode(gaining), gaining)
    set_entry(draft, op.parent, op.name, target.ino, target.kind)
    set_entry(draft, op.new_parent, op.new_name, source.ino, source.kind)
    for slot, _, new in pairs:
        links.change_links(draft, slot.ino, 0, new if slot.kind == stat.S_IFDIR else None, now=now)
    links.change_entries(draft, op.parent, entries=0, subdirectories=-added, now=now)
    links.change_entries(draft, op.new_parent, entries=0, subdirectories=added, now=now)
    return (
        draft.inode(source.ino).attr(source.ino),
        _attr(draft, op.parent),
        _attr(draft, op.new_parent),
        draft.inode(target.ino).attr(target.ino),
    )


def _check_allowed(draft: Draft, op: Rename, source: Slot, target: Slot | None) -> None:
    if op.caller is not None:
        access.may_rename(
            op.caller,
            draft.inode(op.parent),
            draft.inode(op.new_parent),
            draft.inode(source.ino),
            None if target is None else links.local(draft, target.ino),
            crosses=op.parent != op.new_parent,
            exchange=bool(op.flags & EXCHANGE),
        )
    protection.check_entries(op.parent, draft.inode(op.parent), removes=True)
    protection.check_entries(op.new_parent, draft.inode(op.new_parent), removes=target is not None)
    protection.check_names(draft, source.ino, 0, keeps_versions=op.keeps_versions)
    if target is not None and draft.is_local(target.ino):  # else a transaction follows, and checks
        difference = 0 if op.flags & EXCHANGE else -1
        protection.check_names(draft, target.ino, difference, keeps_versions=op.keeps_versions)


def _check_tree(draft: Draft, moved: int, old_parent: int, new_parent: int) -> None:
    quota.check_move(draft.inode(moved), moved, draft.inode(old_parent), draft.inode(new_parent))


def _check_ancestry(draft: Draft, moved: int, old_parent: int, new_parent: int) -> None:
    """Raise EINVAL if a move would form a cycle, or EXDEV if the check needs another shard.

    Reaching the root or the old parent without having met `moved` proves that it is not above.
    """
    ino = new_parent
    for _ in range(_DEPTH_MAX):
        if ino == moved:
            raise FsError(errno.EINVAL, f"directory {moved} cannot go into its own subtree")
        if ino in {ROOT_INO, old_parent}:
            return
        if not draft.is_local(ino):
            raise cross_shard(ino)
        locks.check_ino_free(draft, ino)
        ancestor = draft.inode(ino)
        work.spend(draft, ancestor.volume, 1)
        ino = ancestor.parent
    raise FsError(errno.ELOOP, f"directory {new_parent} is nested too deeply")


def _attr(draft: Draft, ino: int) -> Attr:
    return draft.inode(ino).attr(ino)
