"""The steps of a cross-shard transaction: checked, held, then applied or released.

`check` validates against the state and everybody's locks and changes nothing; `hold` takes the
locks a step needs; `release` drops them; `apply` makes the change, which the locks have kept
possible. What each holds:

    Attach, Detach   the name; a pin on the directory
    MakeInode        a quota reservation only, since its number is not visible yet
    Adjust           the inode
    Empty            the inode, shut: no entry comes in
    PinParent        a pin on the directory and on its parent
    RenameLock       the rename lock
    Relink           the inode
    CheckPlaces      nothing

`watching` applies the last two.
"""

from __future__ import annotations

import errno
import stat
from typing import assert_never

from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import (
    change,
    keys,
    limiting,
    links,
    locks,
    lost_delegations,
    namespace,
    protection,
    trash,
)
from cfs.core.meta.commands import (
    Adjust,
    Attach,
    CheckPlaces,
    Detach,
    Empty,
    MakeInode,
    PinParent,
    Relink,
    RenameLock,
    Step,
)
from cfs.core.meta.draft import Draft
from cfs.core.meta.entries import check_name, find, remove_entry, require, set_entry
from cfs.core.meta.records import Inode, Lock, Pin
from cfs.core.meta.renaming import check_kinds


def check(draft: Draft, step: Step) -> None:
    """Validate a cross-shard transaction step.

    Raises its errno, `Locked`, or `Unavailable` if the expected state has changed.
    """
    match step:
        case Attach():
            _check_attach(draft, step)
        case Detach():
            _check_detach(draft, step)
        case MakeInode():
            _check_make(step)
        case Adjust():
            _check_adjust(draft, step)
        case Empty():
            _check_empty(draft, step)
        case PinParent():
            _check_pin_parent(draft, step)
        case RenameLock():
            locks.check_rename_lock_free(draft)
        case Relink():
            locks.check_ino_free(draft, step.ino)
        case CheckPlaces():
            _check_visited(draft, step)
        case _:
            assert_never(step)


def hold(draft: Draft, txid: bytes, coordinator: int, step: Step) -> int:
    """Take a cross-shard transaction step's locks; return the inode number it will create, or 0."""
    lock = Lock(txid, coordinator)
    match step:
        case Attach() | Detach():
            locks.take(draft, keys.name_lock(step.parent, step.name), lock)
            locks.pin(draft, step.parent, Pin(txid, coordinator, stay=False))
        case MakeInode():
            limiting.hold(draft, step, 1)
            return draft.new_ino()
        case Adjust():
            locks.take(draft, keys.ino_lock(step.ino), lock)
        case Empty():
            locks.take(draft, keys.ino_lock(step.ino), Lock(txid, coordinator, shut=True))
        case PinParent():
            locks.pin(draft, step.ino, Pin(txid, coordinator, stay=True))
        case RenameLock():
            locks.take(draft, keys.RENAME_LOCK, lock)
        case Relink() if step.ino:
            locks.take(draft, keys.ino_lock(step.ino), lock)
        case Relink() | CheckPlaces():
            pass
        case _:
            assert_never(step)
    return 0


def release(draft: Draft, txid: bytes, step: Step) -> None:
    """Release a cross-shard transaction step's locks and quota reservation."""
    match step:
        case Attach() | Detach():
            locks.drop(draft, keys.name_lock(step.parent, step.name), txid)
            locks.unpin(draft, step.parent, txid)
        case MakeInode():
            limiting.hold(draft, step, -1)
        case Adjust() | Empty() | Relink():
            locks.drop(draft, keys.ino_lock(step.ino), txid)
        case CheckPlaces():
            pass
        case PinParent():
            locks.unpin(draft, step.ino, txid)
        case RenameLock():
            locks.drop(draft, keys.RENAME_LOCK, txid)
        case _:
            assert_never(step)


def apply(draft: Draft, step: Step, new_ino: int) -> int | None:
    """Apply a cross-shard transaction step and return the number of the inode that it changed."""
    match step:
        case Attach():
            return _attach(draft, step)
        case Detach():
            slot = find(draft, step.parent, step.name)
            assert slot is not None
            remove_entry(draft, step.parent, step.name)
            lost_delegations.removed(draft, step.parent, step.name)
            subdirectories = -int(slot.kind == stat.S_IFDIR)
            links.change_entries(draft, step.parent, entries=-1, subdirectories=subdirectories)
            return step.parent
        case MakeInode():
            inode = namespace.new_inode(
                draft,
                mode=step.mode,
                uid=step.uid,
                gid=step.gid,
                parent=step.parent,
                acl=step.acl,
                default_acl=step.default_acl,
                project=step.project,
                storage_class=step.storage_class,
                volume=step.volume,
            )
            draft.set_inode(new_ino, inode)
            return new_ino
        case Adjust():
            after = links.change_links(draft, step.ino, step.nlink_delta, step.parent)
            lost_delegations.relinked(draft, after)
            _move_to_trash(draft, step)
            return step.ino
        case Empty():
            links.change_links(draft, step.ino, -1)
            _move_to_trash(draft, step)
            return step.ino
        case PinParent() | RenameLock() | Relink() | CheckPlaces():
            return None
        case _:
            assert_never(step)


def _move_to_trash(draft: Draft, step: Adjust | Empty) -> None:
    parent, name = step.thrown_from
    if parent:
        trash.move_to_trash(draft, step.ino, parent, name)


def _check_empty(draft: Draft, step: Empty) -> None:
    removed = links.directory(draft, step.ino)
    protection.check_names(draft, step.ino, -1)
    namespace.check_empty(removed, step.ino)
    if step.if_unused:
        lost_delegations.check_unused(draft, step.ino)
    locks.check_removable(draft, step.ino)


def _check_attach(draft: Draft, step: Attach) -> None:
    parent = links.open_directory(draft, step.parent)
    check_name(step.name)
    locks.check_name_free(draft, step.parent, step.name)
    existing = find(draft, step.parent, step.name)
    if existing is not None and not step.replaces:
        raise namespace.exists(draft, step.parent, step.name, existing.ino, existing.kind)
    if (0 if existing is None else existing.ino) != step.replaces:
        raise _changed(f"{step.name!r} in directory {step.parent}")
    protection.check_entries(step.parent, parent, removes=existing is not None)
    if existing is not None and not step.exchange:
        check_kinds(step.kind, existing.kind, step.name)
    if step.heritage and step.heritage != change.heritage(parent):
        raise _changed(f"what directory {step.parent} passes on")
    _check_project(parent, step.project, step.parent)
    if step.kind == stat.S_IFDIR and (existing is None or existing.kind != stat.S_IFDIR):
        links.check_links(parent, step.parent)


def _check_detach(draft: Draft, step: Detach) -> None:
    _check_project(links.directory(draft, step.parent), step.project, step.parent)
    locks.check_name_free(draft, step.parent, step.name)
    if require(draft, step.parent, step.name).ino != step.ino:
        raise _changed(f"{step.name!r} in directory {step.parent}")
    protection.check_entries(step.parent, draft.inode(step.parent), removes=not step.of_volume)


def _check_visited(draft: Draft, step: CheckPlaces) -> None:
    if step.visited:
        locks.check_name_free(draft, step.directory, step.visited)
        entry = find(draft, step.directory, step.visited)
        if entry is None or entry.ino != step.ino:
            raise _changed(f"{step.visited!r} in directory {step.directory}")


def _check_make(step: MakeInode) -> None:
    namespace.check_owner(step.uid, step.gid)
    if not stat.S_ISDIR(step.mode) or step.mode >> 16:
        raise FsError(errno.EINVAL, f"mode {step.mode:o} is not a directory's")


def _check_pin_parent(draft: Draft, step: PinParent) -> None:
    inode = links.directory(draft, step.ino)
    locks.check_ino_free(draft, step.ino)
    if inode.parent != step.parent:
        raise _changed(f"the parent of directory {step.ino}")


def _check_adjust(draft: Draft, step: Adjust) -> None:
    inode = links.local(draft, step.ino)
    _check_project(inode, step.project, step.ino)
    if not inode.nlink and step.nlink_delta <= 0:
        raise FsError(errno.ENOENT, f"inode {step.ino} is removed")
    is_directory = stat.S_ISDIR(inode.mode)
    if step.nlink_delta not in {-1, 0, 1}:
        raise FsError(errno.EINVAL, f"links change by one, not {step.nlink_delta}")
    if step.nlink_delta and is_directory:
        raise FsError(errno.EPERM, f"inode {step.ino} is a directory: it has one name")
    protection.check_names(draft, step.ino, step.nlink_delta, keeps_versions=step.keeps_versions)
    if step.nlink_delta > 0:
        links.check_links(inode, step.ino)
    if step.parent is None:
        locks.check_ino_free(draft, step.ino)
        return
    if not is_directory:
        raise FsError(errno.ENOTDIR, f"inode {step.ino} is not a directory")
    locks.check_movable(draft, step.ino)


def _check_project(inode: Inode, expected: int, ino: int) -> None:
    if expected not in {-1, inode.project}:
        raise _changed(f"the quota tree of inode {ino}")


def _attach(draft: Draft, step: Attach) -> int:
    existing = find(draft, step.parent, step.name)
    set_entry(draft, step.parent, step.name, step.ino, step.kind)
    was_directory = existing is not None and existing.kind == stat.S_IFDIR
    links.change_entries(
        draft,
        step.parent,
        entries=int(existing is None),
        subdirectories=int(step.kind == stat.S_IFDIR) - int(was_directory),
    )
    return step.parent


def _changed(what: str) -> Unavailable:
    return Unavailable(f"{what} has changed meanwhile: look again")
