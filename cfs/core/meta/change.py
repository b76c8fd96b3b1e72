"""The attribute changes that each operation makes, shared by shards and clients.

A shard stores `Inode`, and a client with a delegation caches `Attr`. Both replace exactly the
fields returned here, so the attributes that a client shows before the shard applies an operation
match the shard's result. `now` is the operation's time in nanoseconds.
"""

from __future__ import annotations

import errno
import stat
from typing import Any

from cfs.core.api.attr import Attr
from cfs.core.api.meta import Create, MakeOrphan, SetAttr
from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import access
from cfs.core.meta import acl as acls
from cfs.core.meta.records import Inode


def initial_fields(
    now: int,
    *,
    mode: int,
    uid: int,
    gid: int,
    rdev: int = 0,
    parent: int = 0,
    target: bytes = b"",
    acl: bytes = b"",
    default_acl: bytes = b"",
    project: int = 0,
    storage_class: str = "",
    volume: int = 0,
) -> dict[str, Any]:
    """Return the fields of a new inode, with one link (two for a directory)."""
    return {
        "mode": mode,
        "nlink": 2 if stat.S_ISDIR(mode) else 1,
        "uid": uid,
        "gid": gid,
        "rdev": rdev,
        "size": len(target),
        "allocated": 0,
        "atime_ns": now,
        "mtime_ns": now,
        "ctime_ns": now,
        "btime_ns": now,
        "generation": now,
        "version": 1,
        "data_version": 1,
        "parent": parent,
        "target": target,
        "acl": acl,
        "default_acl": default_acl,
        "project": project,
        "storage_class": storage_class,
        "volume": volume,
    }


def entries(inode: Inode | Attr, now: int, *, came: int, subdirectories: int) -> dict[str, Any]:
    """Return a directory's changed fields after adding entries (removing, if negative)."""
    return {
        "nlink": inode.nlink + subdirectories,
        "size": inode.size + came,
        "mtime_ns": now,
        "ctime_ns": now,
        "version": inode.version + 1,
        "data_version": inode.data_version + 1,
    }


def links(
    inode: Inode | Attr, now: int, difference: int, parent: int | None = None
) -> dict[str, Any]:
    """Return the inode fields that change when a link is added, removed or moved.

    `parent` is a new `..`.

    A directory loses its own `.` with its only name.
    """
    gone = difference < 0 and stat.S_ISDIR(inode.mode)
    return {
        "nlink": 0 if gone else inode.nlink + difference,
        "parent": inode.parent if parent is None else parent,
        "ctime_ns": now,
        "version": inode.version + 1,
    }


def attributes(inode: Inode | Attr, op: SetAttr, now: int, *, resized: bool) -> dict[str, Any]:
    """Return the fields that a `SetAttr` changes, except `size` and `allocated`."""
    mtime_ns = inode.mtime_ns if op.size is None else now
    return {
        "mode": inode.mode if _keeps_mode(op) else access.mode_after(inode, op),
        "uid": inode.uid if op.uid is None else op.uid,
        "gid": inode.gid if op.gid is None else op.gid,
        "atime_ns": inode.atime_ns if op.atime_ns is None else op.atime_ns,
        "mtime_ns": mtime_ns if op.mtime_ns is None else op.mtime_ns,
        "ctime_ns": now,
        "version": inode.version + 1,
        "data_version": inode.data_version + resized,
    }


def xattrs(inode: Inode | Attr, now: int) -> dict[str, Any]:
    """Return the inode fields that change when its extended attributes change."""
    return {"ctime_ns": now, "version": inode.version + 1}


def _keeps_mode(op: SetAttr) -> bool:
    return op.mode is None and op.uid is None and op.gid is None and not op.drop_ids


def inherit(parent: Inode | Attr, op: Create | MakeOrphan) -> dict[str, Any]:
    """Return the mode, owner, ACLs, quota tree, storage class and volume of a new inode.

    A setgid directory passes on its group, and its setgid bit to subdirectories. A default ACL
    takes the place of the umask, and subdirectories inherit it as their default ACL too. The root
    of a volume inherits only the storage class.
    """
    mode, gid, acl, default = op.mode, op.gid, b"", b""
    if isinstance(op, Create) and op.volume:
        own = {"mode": mode, "uid": op.uid, "gid": gid, "project": 0, "volume": op.volume}
        return own | {"storage_class": parent.storage_class}
    if parent.volume == ALL_VOLUMES:
        raise FsError(errno.EPERM, "only cfs volume create adds to the directory of volumes")
    if parent.default_acl and not stat.S_ISLNK(mode):
        mode, acl = acls.inherit(parent.default_acl, mode)
        default = parent.default_acl if stat.S_ISDIR(mode) else b""
    elif op.umask and not stat.S_ISLNK(mode):
        mode &= ~(op.umask & 0o777)
    if parent.mode & stat.S_ISGID:
        gid = parent.gid
        if stat.S_ISDIR(mode):
            mode |= stat.S_ISGID
        elif mode & stat.S_ISGID and mode & stat.S_IXGRP and not _keeps_group(parent, op):
            mode &= ~stat.S_ISGID
    return {
        "mode": mode,
        "uid": op.uid,
        "gid": gid,
        "acl": acl,
        "default_acl": default,
        "project": parent.project,
        "storage_class": parent.storage_class,
        "volume": parent.volume,
    }


def _keeps_group(parent: Inode | Attr, op: Create | MakeOrphan) -> bool:
    caller = op.caller
    return caller is None or caller.is_root or access.in_group(caller, parent.gid)


def heritage(parent: Inode | Attr) -> bytes:
    """Encode what new inodes inherit from a directory, so that a change can be detected.

    The results are compared for equality.
    """
    passed = parent.gid if parent.mode & stat.S_ISGID else -1
    tree = parent.project.to_bytes(8, "big") if parent.project else b""
    return passed.to_bytes(5, "big", signed=True) + tree + parent.default_acl
