"""Protected inodes: the operations that a metadata shard refuses with EPERM, for root too.

                  contents     attributes           its names            a directory's entries
    immutable     fixed        fixed                fixed                fixed
    append-only   may grow     only touch(1)        fixed                may be added
    locked        fixed        all but size, mtime  see below
    anchored                                        cannot be renamed

Immutable and append-only are the file attributes of chattr(1), with ext4's rules. A file is
*locked* (S3 Object Lock) while it has a legal hold or its retention period has not ended. Only an
operation that says `keeps_versions` may add, move or remove a name of a locked file, and none may
remove its last name.

Protection changes only while no session holds the inode's WRITE lease. So buffered writes are
committed first, and the protection that a client receives with that lease stays true for as long
as the client accepts writes under it. For the same reason no rule about contents depends on time:
an expired retention period lets names change at once, but must be removed before the contents can.
Time is the cluster's (`Batch.expiry_ns`), never the time that a client puts into an operation.
"""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api.attr import TIME_MAX
from cfs.core.api.meta import Attr, Protect, RemoveXattr, SetAttr, SetXattr
from cfs.core.api.protection import UNPROTECTED, Protection, Retention, RetentionMode
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import access, change, leases, links, locks
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import Inode

_APPEND, _TRUNCATE = 0o2000, 0o1000
"""The values of Linux's open(2) flags O_APPEND and O_TRUNC."""


def protect(draft: Draft, _session: int, op: Protect) -> tuple[Attr, ...]:
    """Change an inode's flags, retention or legal hold; `Protect` lists the errors."""
    inode = draft.inode(op.ino)
    _check_request(inode, op)
    locks.check_removable(draft, op.ino)  # a prepared transaction was checked without this
    if (holder := leases.holder(draft, op.ino)) is not None:
        raise Unavailable(f"session {holder} holds WRITE on inode {op.ino}", session=holder)
    before = inode.protection or UNPROTECTED
    if op.sets_retention and not _may_replace(before.retention, op, draft.expiry_ns):
        raise _refusal(op.ino, replace(UNPROTECTED, retention=before.retention))
    after = Protection(
        immutable=before.immutable if op.immutable is None else op.immutable,
        append_only=before.append_only if op.append_only is None else op.append_only,
        retention=op.retention if op.sets_retention else before.retention,
        legal_hold=before.legal_hold if op.legal_hold is None else op.legal_hold,
        anchored=before.anchored or op.anchor,
    )
    stored = None if after == UNPROTECTED else after
    fields = change.xattrs(inode, draft.now)
    return (draft.set_inode(op.ino, replace(inode, **fields, protection=stored, hlc=draft.now)),)


def is_locked(protection: Protection | None, now_ns: int) -> bool:
    """Return whether a file has a legal hold or an unexpired retention period."""
    if protection is None:
        return False
    retention = protection.retention
    return protection.legal_hold or (retention is not None and now_ns < retention.until_ns)


# --- names


def check_entries(ino: int, directory: Inode | Attr, *, removes: bool) -> None:
    """Check that a directory may gain or (`removes`) lose or replace an entry. Raises EPERM."""
    protection = directory.protection
    if protection is not None and (protection.flagged if removes else protection.immutable):
        raise _refusal(ino, protection)


def check_names(draft: Draft, ino: int, difference: int, *, keeps_versions: bool = False) -> None:
    """Check that an inode may be linked (1), unlinked (-1) or renamed (0). Raises EPERM."""
    inode = draft.inode(ino)
    protection = inode.protection
    if protection is None:
        return
    if protection.flagged or (protection.anchored and not difference):
        raise _refusal(ino, protection)
    if is_locked(protection, draft.expiry_ns) and not (
        keeps_versions and inode.nlink + difference > 0
    ):
        raise _refusal(ino, protection)


# --- contents


def permits_write(protection: Protection | None, *, appends: bool) -> bool:
    """Return whether a file may be written; `appends` means that no existing byte changes."""
    if protection is None:
        return True
    if protection.immutable or protection.legal_hold or protection.retention is not None:
        return False
    return appends or not protection.append_only


def check_write(ino: int, protection: Protection | None, *, appends: bool) -> None:
    """Raise EPERM if a file's chattr flags, retention or legal hold forbid the write."""
    if protection is not None and not permits_write(protection, appends=appends):
        raise _refusal(ino, protection)


def check_open(attr: Attr, flags: int) -> None:
    """Check that a file's protection allows these open(2) flags. Raises EPERM."""
    if access.wanted(flags) & access.WRITE:
        appends = flags & (_APPEND | _TRUNCATE) == _APPEND
        check_write(attr.ino, attr.protection, appends=appends)


# --- attributes


def check_attributes(draft: Draft, inode: Inode, op: SetAttr) -> None:
    """Check that an inode's protection allows an attribute change. Raises EPERM."""
    protection = inode.protection
    if protection is None:
        return
    if op.size is not None:
        check_write(op.ino, protection, appends=False)
    chosen_times = not op.now and (op.atime_ns, op.mtime_ns) != (None, None)
    restricted = chosen_times or (op.mode, op.uid, op.gid) != (None, None, None)
    if protection.immutable or (protection.append_only and restricted):
        raise _refusal(op.ino, protection)
    if op.mtime_ns is not None and is_locked(protection, draft.expiry_ns):
        raise _refusal(op.ino, protection)


def check_xattr(inode: Inode, op: SetXattr | RemoveXattr) -> None:
    """Check that an inode's protection allows an xattr change. Raises EPERM.

    An append-only file may lose its file capabilities, because an append removes them.
    """
    protection = inode.protection
    if protection is None or not protection.flagged:
        return
    if protection.immutable or not (isinstance(op, RemoveXattr) and op.name == access.CAPABILITY):
        raise _refusal(op.ino, protection)


def _check_request(inode: Inode, op: Protect) -> None:
    sets_flags = (op.immutable, op.append_only) != (None, None)
    sets_lock = op.sets_retention or op.legal_hold is not None
    is_file, is_directory = stat.S_ISREG(inode.mode), stat.S_ISDIR(inode.mode)
    if inode.trashed or (sets_lock and not inode.nlink and not inode.flags & links.LINKABLE):
        raise FsError(errno.ENOENT, f"inode {op.ino} is removed")
    if op.anchor and not is_directory:
        raise FsError(errno.ENOTDIR, f"inode {op.ino} is not a directory")
    if not is_file and (sets_lock or not is_directory):
        raise FsError(errno.EINVAL, f"inode {op.ino} is not a regular file")
    if op.retention is not None and not 0 < op.retention.until_ns <= TIME_MAX:
        raise FsError(errno.EINVAL, "a retention period must end between 1970 and 2262")
    caller = op.caller
    if caller is not None and not caller.is_root and (sets_flags or caller.uid != inode.uid):
        raise FsError(errno.EPERM, f"user {caller.uid} may not protect inode {op.ino}")


def _may_replace(old: Retention | None, op: Protect, now_ns: int) -> bool:
    if old is None or old.until_ns <= now_ns:
        return True
    if old.mode is RetentionMode.GOVERNANCE and op.bypass_governance:
        return True
    new = op.retention
    return new is not None and new.mode is old.mode and new.until_ns >= old.until_ns


def _refusal(ino: int, protection: Protection) -> FsError:
    if protection.immutable:
        fact = "is immutable: clear the attribute with chattr -i"
    elif protection.append_only:
        fact = "is append-only: clear the attribute with chattr -a"
    elif protection.legal_hold:
        fact = "is under a legal hold: remove the hold first"
    elif protection.retention is not None:
        fact = f"is under {protection.retention.mode.name.lower()} retention: wait until it ends"
    else:
        fact = "is on the path to locked objects and cannot be renamed"
    return FsError(errno.EPERM, f"inode {ino} {fact}", protected=True)
