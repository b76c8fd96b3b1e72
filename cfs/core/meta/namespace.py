"""POSIX create, unlink, rmdir and link within one metadata shard.

Whatever needs an inode of another shard is refused with EXDEV and `cross=True`; the service runs
it as a transaction. Every function validates first and changes then. Renaming is in `renaming`.
"""

from __future__ import annotations

import errno
import stat

import msgspec

from cfs.core import levels
from cfs.core.api.meta import Attr, Create, Lease, Link, MakeOrphan, ReserveInos, Rmdir, Unlink
from cfs.core.errors import FsError
from cfs.core.meta import (
    access,
    change,
    credit,
    leases,
    links,
    locks,
    lost_delegations,
    protection,
    quota,
    reservations,
    trash,
    volumes,
)
from cfs.core.meta.draft import Draft
from cfs.core.meta.entries import check_name, find, remove_entry, require, set_entry
from cfs.core.meta.records import Inode

TARGET_BYTES_MAX = 4095
RESERVED_MAX = 1 << 16
"""The most inode numbers that one request may reserve."""
_UID_MAX = (1 << 32) - 1
_KINDS = frozenset(
    {
        stat.S_IFREG,
        stat.S_IFDIR,
        stat.S_IFLNK,
        stat.S_IFCHR,
        stat.S_IFBLK,
        stat.S_IFIFO,
        stat.S_IFSOCK,
    }
)


def create(draft: Draft, session: int, op: Create) -> tuple[Attr, ...]:
    """Create an inode and its directory entry.

    Returns the inode's and the directory's attributes.
    """
    now = draft.stamp(op.time_ns)
    parent = links.open_directory(draft, op.parent)
    check_name(op.name)
    access.may_enter(parent, op.caller)
    locks.check_name_free(draft, op.parent, op.name)
    if (existing := find(draft, op.parent, op.name)) is not None:
        raise exists(draft, op.parent, op.name, existing.ino, existing.kind)
    kind = check_new(op)
    protection.check_entries(op.parent, parent, removes=False)
    access.may_make(parent, op)
    is_directory = kind == stat.S_IFDIR
    if is_directory:
        links.check_links(parent, op.parent)
    ino = reservations.take(draft, session, op.ino) if op.ino else draft.new_ino()
    attr = draft.set_inode(
        ino,
        new_inode(
            draft,
            **change.inherit(parent, op),
            rdev=op.rdev,
            target=op.target,
            parent=op.parent if is_directory else 0,
            now=now,
        ),
    )
    set_entry(draft, op.parent, op.name, ino, kind)
    if is_directory:
        links.adopt(draft, parent, ino)
    _lease_new(draft, session, ino, op.lease)
    after = links.change_entries(
        draft, op.parent, entries=1, subdirectories=int(is_directory), now=now
    )
    return attr, after


def make_orphan(draft: Draft, session: int, op: MakeOrphan) -> tuple[Attr, ...]:
    """Create an unnamed file and return its attributes; the directory does not change."""
    parent = links.open_directory(draft, op.parent)
    check_owner(op.uid, op.gid)
    if not stat.S_ISREG(op.mode) or op.mode >> 16:
        raise FsError(errno.EINVAL, f"mode {op.mode:o} is not a file's")
    protection.check_entries(op.parent, parent, removes=False)
    access.may_make(parent, op)
    ino = draft.new_ino()
    inode = new_inode(draft, **change.inherit(parent, op))
    flags = inode.flags | (links.LINKABLE if op.linkable else 0)
    attr = draft.set_inode(ino, msgspec.structs.replace(inode, nlink=0, flags=flags))
    draft.set_orphan(ino)
    _lease_new(draft, session, ino, op.lease)
    return (attr,)


def _lease_new(draft: Draft, session: int, ino: int, modes: int) -> None:
    if modes & Lease.WRITE:
        leases.grant(draft, session, ino)
    elif modes:  # the leader grants these afterwards, when it cannot wait for this record's page
        leases.holder(draft, ino)


def unlink(draft: Draft, _session: int, op: Unlink) -> tuple[Attr, ...]:
    """Unlink a file; return its updated attributes and the directory's."""
    now = draft.stamp(op.time_ns)
    parent = links.directory(draft, op.parent)
    access.may_enter(parent, op.caller)
    locks.check_name_free(draft, op.parent, op.name)
    slot = require(draft, op.parent, op.name)
    if slot.kind == stat.S_IFDIR:
        raise FsError(errno.EISDIR, f"{op.name!r} in directory {op.parent} is a directory")
    check_same(slot.ino, op.ino, op.name)
    access.may_remove(parent, links.local(draft, slot.ino), op.caller)
    locks.check_ino_free(draft, slot.ino)
    protection.check_entries(op.parent, parent, removes=True)
    protection.check_names(draft, slot.ino, -1, keeps_versions=op.keeps_versions)
    remove_entry(draft, op.parent, op.name)
    attr = links.change_links(draft, slot.ino, -1, now=now)
    trash.move_to_trash(draft, slot.ino, op.parent, op.name)
    return attr, links.change_entries(draft, op.parent, entries=-1, subdirectories=0, now=now)


def rmdir(draft: Draft, _session: int, op: Rmdir) -> tuple[Attr, ...]:
    """Remove an empty directory; return its attributes and its parent's."""
    now = draft.stamp(op.time_ns)
    parent = links.directory(draft, op.parent)
    access.may_enter(parent, op.caller)
    if op.name == b".":
        raise FsError(errno.EINVAL, "'.' cannot be removed")
    if op.name == b"..":
        raise FsError(errno.ENOTEMPTY, "'..' cannot be removed")
    locks.check_name_free(draft, op.parent, op.name)
    slot = require(draft, op.parent, op.name)
    if slot.kind != stat.S_IFDIR:
        raise FsError(errno.ENOTDIR, f"{op.name!r} in directory {op.parent} is not a directory")
    check_same(slot.ino, op.ino, op.name)
    removed = links.local(draft, slot.ino)
    access.may_remove(parent, removed, op.caller)
    protection.check_entries(op.parent, parent, removes=not op.volume)
    protection.check_names(draft, slot.ino, -1)
    check_empty(removed, slot.ino)
    if op.if_unused:
        lost_delegations.check_unused(draft, slot.ino)
    locks.check_removable(draft, slot.ino)
    remove_entry(draft, op.parent, op.name)
    attr = links.change_links(draft, slot.ino, -1, now=now)
    trash.move_to_trash(draft, slot.ino, op.parent, op.name)
    return attr, links.change_entries(draft, op.parent, entries=-1, subdirectories=-1, now=now)


def link(draft: Draft, _session: int, op: Link) -> tuple[Attr, ...]:
    """Create a hard link; return the inode's and the directory's attributes."""
    now = draft.stamp(op.time_ns)
    parent = links.open_directory(draft, op.parent)
    check_name(op.name)
    access.may_enter(parent, op.caller)
    locks.check_name_free(draft, op.parent, op.name)
    inode = links.local(draft, op.ino)
    if stat.S_ISDIR(inode.mode):
        raise FsError(errno.EPERM, f"inode {op.ino} is a directory: it has one name")
    if (existing := find(draft, op.parent, op.name)) is not None:
        raise exists(draft, op.parent, op.name, existing.ino, existing.kind)
    access.may_add(parent, op.caller)
    protection.check_entries(op.parent, parent, removes=False)
    protection.check_names(draft, op.ino, 1, keeps_versions=op.keeps_versions)
    links.check_links(inode, op.ino)
    locks.check_ino_free(draft, op.ino)
    volumes.check_same(inode, parent, op.ino)
    if inode.project != parent.project:
        if not inode.nlink:  # an inode without links is not bound to a quota tree
            draft.set_inode(op.ino, msgspec.structs.replace(inode, project=parent.project))
        elif not credit.change_tree(draft, op.ino, None, parent):
            raise quota.cross_tree_error(op.ino)
    set_entry(draft, op.parent, op.name, op.ino, stat.S_IFMT(inode.mode))
    attr = links.change_links(draft, op.ino, 1, now=now)
    return attr, links.change_entries(draft, op.parent, entries=1, subdirectories=0, now=now)


def new_inode(
    draft: Draft,
    *,
    mode: int,
    uid: int,
    gid: int,
    rdev: int = 0,
    parent: int = 0,
    target: bytes = b"",
    now: int = 0,
    acl: bytes = b"",
    default_acl: bytes = b"",
    project: int = 0,
    storage_class: str = "",
    volume: int = 0,
) -> Inode:
    """Build an inode with one link (two for a directory) and add it to the shard's count."""
    draft.state.inodes += 1
    fields = change.initial_fields(
        now or draft.now,
        mode=mode,
        uid=uid,
        gid=gid,
        rdev=rdev,
        parent=parent,
        target=target,
        acl=acl,
        default_acl=default_acl,
        project=project,
        storage_class=storage_class,
        volume=volume,
    )
    return Inode(**fields, flags=links.BARE, hlc=draft.now)


def check_same(ino: int, expected: int, name: bytes) -> None:
    """Raise ESTALE if a directory entry does not refer to the expected inode; 0 accepts any."""
    if expected not in {0, ino}:
        raise FsError(errno.ESTALE, f"{name!r} is inode {ino} now, not {expected}")


def check_empty(inode: Inode | Attr, ino: int) -> None:
    """Raise ENOTEMPTY when a directory has entries."""
    if inode.size:
        raise FsError(errno.ENOTEMPTY, f"directory {ino} has {inode.size} entries")


def exists(draft: Draft, parent: int, name: bytes, ino: int, kind: int) -> FsError:
    """Return an EEXIST error that describes the existing inode.

    The detail has `ino`, `kind` and, if the inode is in this shard, `attr`, which
    `msgspec.convert(detail["attr"], Attr)` decodes.
    """
    detail: dict[str, object] = {"ino": ino, "kind": kind}
    if (inode := draft.find(ino)) is not None:
        detail["attr"] = levels.plain(inode.attr(ino))
    return FsError(errno.EEXIST, f"{name!r} is in directory {parent} already", **detail)


def check_owner(uid: int | None, gid: int | None) -> None:
    """Raise EINVAL for an out-of-range uid or gid."""
    for number in (uid, gid):
        if number is not None and not 0 <= number <= _UID_MAX:
            raise FsError(errno.EINVAL, f"{number} is no user or group")


def check_new(op: Create) -> int:
    kind = stat.S_IFMT(op.mode)
    if kind not in _KINDS or op.mode >> 16:
        raise FsError(errno.EINVAL, f"mode {op.mode:o} has no file type")
    check_owner(op.uid, op.gid)
    if kind == stat.S_IFLNK:
        if not op.target:
            raise FsError(errno.ENOENT, "a symbolic link needs a target")
        if len(op.target) > TARGET_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG, f"target has {len(op.target)} bytes")
    elif op.target:
        raise FsError(errno.EINVAL, "only a symbolic link has a target")
    if not 0 <= op.rdev < 1 << 64:
        raise FsError(errno.EINVAL, f"{op.rdev} is no device")
    return kind


def reserve(draft: Draft, session: int, op: ReserveInos) -> int:
    """Reserve a range of inode numbers and return the first."""
    if not 0 < op.count <= RESERVED_MAX:
        raise FsError(errno.EINVAL, f"{op.count} numbers at once, at most {RESERVED_MAX}")
    first = draft.reserve_inos(op.count)
    reservations.record(draft, session, first, op.count)
    return first
