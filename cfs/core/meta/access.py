"""Permission checks shared by shards, clients with delegations, and all gateways.

A *caller* is a uid, a gid and supplementary groups. None stands for the cluster itself or for root
on a mount without squashing, and skips all checks. User 0 has root's privileges (`Caller.is_root`).
A check depends only on the operation and the inode's mode, owner and ACL, so a client that holds
the inode's lease reaches the same decision as the shard.

These are the checks that Linux makes before it calls a file system (path_resolution(7),
`fs/namei.c`, `fs/attr.c`, `fs/xattr.c`), with the same errno: EACCES for permission bits, EPERM for
ownership. A shard checks only the directory or inode that an operation names; the path walk checks
the ancestors. A descriptor's access mode is checked at open.

Capabilities and user namespaces are not modelled. A mount leaves them to the kernel, and passes a
caller only where the kernel's decision is not enough (`cfs.fs.gateway.fuse.permissions`).
"""

from __future__ import annotations

import errno
import stat
from itertools import combinations_with_replacement
from typing import Protocol

from cfs.core.api.meta import Attr, Caller, Create, MakeOrphan, RemoveXattr, SetAttr, SetXattr
from cfs.core.errors import FsError, Refused
from cfs.core.meta import acl as acls

READ, WRITE, SEARCH = 4, 2, 1
_CHANGE = WRITE | SEARCH
_ACCESS_MODE, _READ_ONLY, _WRITE_ONLY, _TRUNCATE, _FOR_EXECUTION = 3, 0, 1, 0o1000, 0x20
"""Linux's O_ACCMODE, O_RDONLY, O_WRONLY, O_TRUNC and FMODE_EXEC."""
_DEVICES = frozenset({stat.S_IFCHR, stat.S_IFBLK})
CAPABILITY = b"security.capability"
"""The extended attribute that holds file capabilities; modifying the file removes it."""
_SPACES = frozenset({b"user", b"trusted", b"security"})
_WITH_USER_XATTRS = frozenset({stat.S_IFREG, stat.S_IFDIR})
COMPARED_IDS_MAX = 16
"""The most users and groups for which `may_withdraw` is exact, because its time is cubic."""


class Subject(Protocol):
    """The fields that a permission check reads; both `Inode` and `Attr` have them."""

    @property
    def mode(self) -> int: ...
    @property
    def uid(self) -> int: ...
    @property
    def gid(self) -> int: ...
    @property
    def acl(self) -> bytes: ...


def permits(inode: Subject, caller: Caller, want: int) -> bool:
    """Return whether the mode or ACL grants the caller all of `want` (READ, WRITE, SEARCH)."""
    mode, uid = inode.mode, caller.uid
    if caller.is_root:
        return want != SEARCH or bool(mode & 0o111) or stat.S_ISDIR(mode)
    if uid == inode.uid:
        return mode >> 6 & want == want
    if inode.acl and mode & 0o070:  # as in Linux, an empty mask falls back to the mode
        return _acl_permits(inode, caller, want)
    if in_group(caller, inode.gid):
        mode >>= 3
    return mode & want == want


def _acl_permits(inode: Subject, caller: Caller, want: int) -> bool:
    acl = acls.of_mode(inode.mode, inode.acl)
    mask = acl.mask or 0
    for number, bits in acl.users:
        if number == caller.uid:
            return bits & mask & want == want
    member = False
    for number, bits in ((inode.gid, acl.group), *acl.groups):
        if in_group(caller, number):
            if bits & mask & want == want:
                return True
            member = True
    return not member and acl.other & want == want


def may_withdraw(before: Subject, after: Subject, want: int) -> bool:
    """Return whether a change of mode, owner or ACL may take all of `want` from any user.

    Two groups stand for any membership: one that granted the permission, and one that denies it.
    """
    if all(getattr(before, f) == getattr(after, f) for f in ("mode", "uid", "gid", "acl")):
        return False
    lists = [acls.of_mode(inode.mode, inode.acl) for inode in (before, after)]
    uids = {before.uid, after.uid, *(uid for acl in lists for uid, _ in acl.users)}
    gids = {before.gid, after.gid, *(gid for acl in lists for gid, _ in acl.groups)}
    if len(uids) + len(gids) > COMPARED_IDS_MAX:
        return True
    memberships = list(combinations_with_replacement((*gids, -1), 2))
    callers = (Caller(uid, gid, (other,)) for uid in (*uids, -1) for gid, other in memberships)
    return any(permits(before, c, want) and not permits(after, c, want) for c in callers)


def in_group(caller: Caller, gid: int) -> bool:
    """Return whether the calling user is a member of a POSIX group."""
    return gid == caller.gid or gid in caller.groups


def check(inode: Subject, caller: Caller | None, want: int) -> None:
    """Raise EACCES unless the caller has all the permissions in `want`."""
    if caller is not None and not permits(inode, caller, want):
        raise FsError(errno.EACCES, f"user {caller.uid} may not: mode {inode.mode & 0o7777:o}")


def may_enter(directory: Subject, caller: Caller | None) -> None:
    """Check that the caller may search a directory. Raises EACCES."""
    if caller is not None:
        check(directory, caller, SEARCH)


def wanted(flags: int) -> int:
    """Return the permissions that open(2) requires for these flags."""
    access_mode = flags & _ACCESS_MODE
    if access_mode == _READ_ONLY:
        want = SEARCH if flags & _FOR_EXECUTION else READ
    else:
        want = WRITE if access_mode == _WRITE_ONLY else READ | WRITE
    return want | WRITE if flags & _TRUNCATE else want


# --- directory entries


def may_add(directory: Subject, caller: Caller | None) -> None:
    """Check that the caller may add an entry to a directory. Raises EACCES."""
    if caller is not None:
        check(directory, caller, _CHANGE)


def may_make(directory: Subject, op: Create | MakeOrphan) -> None:
    """Check that the caller may create an inode.

    Raises EACCES, or EPERM for a device or an owner other than the caller.
    """
    caller = op.caller
    if caller is None:
        return
    check(directory, caller, _CHANGE)
    if caller.is_root:
        return
    if stat.S_IFMT(op.mode) in _DEVICES:
        raise FsError(errno.EPERM, f"user {caller.uid} may not make a device")
    if op.uid != caller.uid or not in_group(caller, op.gid):
        raise FsError(errno.EPERM, f"user {caller.uid} may not make what is another's")


def may_remove(directory: Subject, inode: Subject, caller: Caller | None) -> None:
    """Check that the caller may remove a directory entry. Raises EACCES, EPERM (sticky bit)."""
    if caller is None:
        return
    check(directory, caller, _CHANGE)
    if (
        directory.mode & stat.S_ISVTX
        and not caller.is_root
        and caller.uid not in {inode.uid, directory.uid}
    ):
        raise FsError(errno.EPERM, f"user {caller.uid} may not: the directory is sticky")


def may_rename(
    caller: Caller | None,
    old: Subject,
    new: Subject,
    moved: Subject,
    replaced: Subject | None,
    *,
    crosses: bool,
    exchange: bool = False,
) -> None:
    """Check that the caller may rename `moved` from directory `old` to directory `new`.

    `replaced` is the inode at the new name, if any. `crosses` means that the directories differ.
    Raises EACCES, EPERM.
    """
    if caller is None:
        return
    may_remove(old, moved, caller)
    if replaced is None:
        may_add(new, caller)
    else:
        may_remove(new, replaced, caller)
    if crosses and stat.S_ISDIR(moved.mode):
        check(moved, caller, WRITE)  # its `..` changes
    if crosses and exchange and replaced is not None and stat.S_ISDIR(replaced.mode):
        check(replaced, caller, WRITE)


# --- attributes ----------------------------------------------------------------------------------


def may_set(inode: Subject, op: SetAttr) -> None:
    """Check that the caller may set these attributes.

    Raises EPERM (not the owner) or EACCES (no write permission to truncate or touch).
    """
    caller = op.caller
    if caller is None or caller.is_root:
        return
    owner = caller.uid == inode.uid
    gid_allowed = op.gid is None or (owner and (op.gid == inode.gid or in_group(caller, op.gid)))
    uid_allowed = op.uid is None or (owner and op.uid == inode.uid)
    if not gid_allowed or not uid_allowed or not (owner or op.mode is None):
        raise FsError(errno.EPERM, f"user {caller.uid} may not change owner or mode")
    if op.size is not None:
        check(inode, caller, WRITE)
    elif not owner and (op.atime_ns is not None or op.mtime_ns is not None):
        if not op.now or op.atime_ns is None or op.mtime_ns is None:
            raise FsError(errno.EPERM, f"user {caller.uid} may not set times")
        check(inode, caller, WRITE)


def mode_after(inode: Subject, op: SetAttr) -> int:
    """Return the inode's mode after a `SetAttr`.

    A change of owner, or `drop_ids`, clears setuid, and setgid on a group-executable file. A caller
    outside the file's group cannot set setgid.
    """
    mode = inode.mode if op.mode is None else stat.S_IFMT(inode.mode) | op.mode & 0o7777
    caller = op.caller
    if op.mode is not None and mode & stat.S_ISGID and caller is not None and not caller.is_root:
        gid = inode.gid if op.gid is None else op.gid
        if not in_group(caller, gid):
            mode &= ~stat.S_ISGID
    if (op.drop_ids or op.uid is not None or op.gid is not None) and not stat.S_ISDIR(mode):
        mode = without_ids(mode)
        if op.drop_ids and not keeps_group_id(inode, caller):
            mode &= ~stat.S_ISGID
    return mode


def keeps_group_id(inode: Subject, caller: Caller | None) -> bool:
    """Return whether the caller's write preserves setgid on a file without group execute."""
    return caller is None or caller.is_root or in_group(caller, inode.gid)


def without_ids(mode: int) -> int:
    """Return a file's mode after an unprivileged write has cleared its set-id bits."""
    mode &= ~stat.S_ISUID
    return mode & ~stat.S_ISGID if mode & stat.S_IXGRP else mode


# --- extended attributes -------------------------------------------------------------------------


def may_set_xattr(inode: Subject, op: SetXattr | RemoveXattr) -> None:
    """Check that the caller may set or remove an xattr. Raises EPERM, EACCES, EOPNOTSUPP."""
    caller = op.caller
    if caller is None or caller.is_root:
        return
    space = op.name.partition(b".")[0]
    owner = caller.uid == inode.uid
    if op.name in acls.NAMES:
        if not owner:
            raise FsError(errno.EPERM, f"user {caller.uid} may not set an access list")
    elif space == b"user":
        kind = stat.S_IFMT(inode.mode)
        sticky = kind == stat.S_IFDIR and inode.mode & stat.S_ISVTX
        if kind not in _WITH_USER_XATTRS or (sticky and not owner):
            raise FsError(errno.EPERM, f"user {caller.uid} may not set {op.name!r} here")
        check(inode, caller, WRITE)
    elif op.name == CAPABILITY and isinstance(op, RemoveXattr):
        check(inode, caller, WRITE)  # Linux sends this with the credentials of a fallocate caller
    elif space in {b"trusted", b"security"}:
        raise FsError(errno.EPERM, f"only root sets {op.name!r}")
    else:
        check_namespace(op.name)


def check_namespace(name: bytes) -> None:
    """Raise EOPNOTSUPP if an extended attribute name is in no supported namespace."""
    if name not in acls.NAMES and name.partition(b".")[0] not in _SPACES:
        raise FsError(errno.EOPNOTSUPP, f"{name!r} is in no namespace of extended attributes")


def may_get_xattr(inode: Subject, name: bytes, caller: Caller | None) -> None:
    """Check that the caller may read an xattr. Raises EACCES, or ENODATA if it is hidden."""
    if caller is None or caller.is_root:
        return
    if name.startswith(b"trusted."):
        raise FsError(errno.ENODATA)
    if name.startswith(b"user."):
        if stat.S_IFMT(inode.mode) not in _WITH_USER_XATTRS:
            raise FsError(errno.ENODATA)
        check(inode, caller, READ)


def check_successor(path: str, former: Attr, present: Attr) -> None:
    """Refuse to recover the files of a private directory into one that a third user has made."""
    is_private = former.acl or not former.mode & stat.S_IXOTH
    if is_private and present.uid not in {0, former.uid}:
        raise Refused(
            f"{path} has replaced a private directory, and belongs to user {present.uid}; move it "
            f"away, or give it to user {former.uid}"
        )
