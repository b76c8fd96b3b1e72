"""Stores a complete file under its name in one operation (`Store`).

The result is that of creating a file under another name, filling it, and renaming it.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.api.meta import Attr, Commit, Link, MakeOrphan, SetXattr, Store
from cfs.core.errors import FsError
from cfs.core.meta import access, change, files, links, locks, protection, reservations, xattrs
from cfs.core.meta.draft import Draft
from cfs.core.meta.entries import check_name, find, set_entry
from cfs.core.meta.namespace import check_owner, link, new_inode
from cfs.core.meta.records import Inode, Slot
from cfs.core.meta.renaming import check_kinds

XATTRS_MAX = 8
"""The most extended attributes of one operation, which bounds its work."""


def store(draft: Draft, session: int, op: Store) -> tuple[Attr, ...]:
    """Return the new file, its directory, any replaced file, and the directory that keeps that."""
    parent = links.open_directory(draft, op.parent)
    check_name(op.name)
    access.may_enter(parent, op.caller)
    locks.check_name_free(draft, op.parent, op.name)
    check_owner(op.uid, op.gid)
    if op.mode >> 9 or len(op.xattrs) > XATTRS_MAX:
        raise FsError(errno.EINVAL, f"mode {op.mode:o} or {len(op.xattrs)} attributes are invalid")
    target = find(draft, op.parent, op.name)
    if op.replaces not in {-1, 0 if target is None else target.ino}:
        raise FsError(errno.ESTALE, f"{op.name!r} is not inode {op.replaces}")
    keeper = () if target is None else _keep(draft, session, op, target)
    _check_allowed(draft, op, parent, target)
    ino = reservations.take(draft, session, op.ino)
    inherited = change.inherit(parent, MakeOrphan(parent=op.parent, mode=0, uid=0, gid=0))
    own = {"mode": stat.S_IFREG | op.mode, "uid": op.uid, "gid": op.gid, "acl": b""}
    draft.set_inode(ino, new_inode(draft, **inherited | own))
    for name, value in op.xattrs:
        xattrs.set_xattr(draft, session, SetXattr(ino=ino, name=name, value=value))
    commit = Commit(ino=ino, extents=op.extents, mtime_ns=op.mtime_ns, ctime_ns=draft.now)
    attr = files.write(draft, session, draft.inode(ino), commit)
    set_entry(draft, op.parent, op.name, ino, stat.S_IFREG)
    replaced = () if target is None else (links.change_links(draft, target.ino, -1),)
    after = links.change_entries(draft, op.parent, entries=int(target is None), subdirectories=0)
    return attr, after, *replaced, *keeper


def _keep(draft: Draft, session: int, op: Store, target: Slot) -> tuple[Attr, ...]:
    if op.kept_as is None:
        return ()
    parent, name = op.kept_as
    if parent == op.parent:
        raise FsError(errno.EINVAL, "a replaced file is kept in another directory")
    check_name(name)
    if find(draft, parent, name) is not None:
        return ()
    step = Link(ino=target.ino, parent=parent, name=name, keeps_versions=op.keeps_versions)
    return link(draft, session, step)[1:]


def _check_allowed(draft: Draft, op: Store, parent: Inode, target: Slot | None) -> None:
    access.may_add(parent, op.caller)
    protection.check_entries(op.parent, parent, removes=target is not None)
    if target is not None:
        check_kinds(stat.S_IFREG, target.kind, op.name)
        access.may_remove(parent, links.local(draft, target.ino), op.caller)
        locks.check_ino_free(draft, target.ino)
        protection.check_names(draft, target.ino, -1, keeps_versions=op.keeps_versions)
