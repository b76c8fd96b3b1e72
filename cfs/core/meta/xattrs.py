"""Extended attributes: names in the key, values up to 64 KiB, and ACLs in the inode."""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api.meta import Attr, RemoveXattr, SetXattr
from cfs.core.errors import FsError
from cfs.core.meta import access, change, keys, protection
from cfs.core.meta import acl as acls
from cfs.core.meta.draft import Draft
from cfs.core.meta.links import BARE
from cfs.core.meta.records import XATTR, Inode, Xattr

CREATE = 1
REPLACE = 2
XATTR_NAME_BYTES_MAX = 255
VALUE_BYTES_MAX = 64 << 10
LIST_BYTES_MAX = 64 << 10
"""The maximum total size of an inode's xattr names, which is what listxattr can return.

The names' terminators count.
"""
TOTAL_BYTES_MAX = 1 << 20
"""The limit on an inode's total xattr size, because setting one scans them all."""
_RECORD_BYTES = 64
"""About the space that the record of an empty attribute takes."""
SPACES = (b"user.", b"trusted.", b"security.", b"system.posix_acl_")
"""The supported namespace prefixes of extended attribute names."""


def check_space(name: bytes) -> None:
    """Validate an xattr's namespace. Raises ENOTSUP if unknown, or EINVAL for a bare prefix."""
    for space in SPACES:
        if name.startswith(space):
            if len(name) == len(space):
                raise FsError(errno.EINVAL, f"xattr name {name!r} is only a prefix")
            return
    raise FsError(errno.ENOTSUP, f"xattr name {name!r} begins with none of {SPACES}")


def set_xattr(draft: Draft, _session: int, op: SetXattr) -> tuple[Attr, ...]:
    """Set an extended attribute (`SetXattr`).

    Raises ERANGE (name), E2BIG (value), EEXIST, ENODATA, EINVAL, ENOENT.
    """
    inode = draft.inode(op.ino)
    protection.check_xattr(inode, op)
    check(inode, op)
    if op.name in acls.NAMES:
        return (_set_acl(draft, inode, op),)
    key = keys.xattr(op.ino, op.name)
    if op.flags:
        check_existence(op, there=draft.get(key) is not None)
    if inode.flags & BARE:  # the first attribute always fits
        draft.set_inode(op.ino, replace(inode, flags=inode.flags & ~BARE))
    else:
        _check_limits(draft, op, key)
    _count(draft, op.ino, key, stored_bytes(op.name, op.value))
    draft.put(key, XATTR.encode(Xattr(op.value), draft.state.epoch))
    return (_touch(draft, op),)


def remove_xattr(draft: Draft, _session: int, op: RemoveXattr) -> tuple[Attr, ...]:
    """Remove an extended attribute (`RemoveXattr`). Raises ENODATA, ENOENT."""
    inode = draft.inode(op.ino)
    protection.check_xattr(inode, op)
    check(inode, op)
    if op.name in acls.NAMES:
        if not (inode.acl if op.name == acls.ACCESS else inode.default_acl):
            raise FsError(errno.ENODATA, f"inode {op.ino} has no xattr {op.name!r}")
        return (_store_acl(draft, op.ino, inode, op.name, b"", inode.mode),)
    key = keys.xattr(op.ino, op.name)
    check_existence(op, there=draft.get(key) is not None)
    _count(draft, op.ino, key, 0)
    draft.delete(key)
    return (_touch(draft, op),)


def check(inode: Inode | Attr, op: SetXattr | RemoveXattr) -> None:
    """Validate and authorise an xattr change. Raises ERANGE, E2BIG, EINVAL, EPERM, EACCES."""
    if not 0 < len(op.name) <= XATTR_NAME_BYTES_MAX or b"\0" in op.name:
        raise FsError(errno.ERANGE, f"xattr name has {len(op.name)} bytes")
    if isinstance(op, SetXattr):
        if len(op.value) > VALUE_BYTES_MAX:
            raise FsError(errno.E2BIG, f"xattr value has more than {VALUE_BYTES_MAX} bytes")
        if op.flags not in {0, CREATE, REPLACE}:
            raise FsError(errno.EINVAL, f"xattr flags {op.flags} are unknown or contradict")
    access.may_set_xattr(inode, op)


def check_existence(op: SetXattr | RemoveXattr, *, there: bool) -> None:
    """Check an xattr's existence against the CREATE or REPLACE flag. Raises EEXIST, ENODATA."""
    flags = op.flags if isinstance(op, SetXattr) else REPLACE
    if flags & CREATE and there:
        raise FsError(errno.EEXIST, f"inode {op.ino} has xattr {op.name!r} already")
    if flags & REPLACE and not there:
        raise FsError(errno.ENODATA, f"inode {op.ino} has no xattr {op.name!r}")


def stored_bytes(name: bytes, value: bytes) -> int:
    """Return the bytes that an extended attribute counts for in its volume's quota."""
    return len(name) + len(value) + _RECORD_BYTES


def _count(draft: Draft, ino: int, key: bytes, size: int) -> None:
    """Record in the inode that the attribute under `key` is about to take `size` bytes."""
    inode = draft.inode(ino)
    if inode.volume:
        if (old := draft.get(key)) is not None:
            size -= stored_bytes(key[len(keys.xattr(ino, b"")) :], XATTR.decode(old).value)
        draft.set_inode(ino, replace(inode, xattr_bytes=inode.xattr_bytes + size))


def _check_limits(draft: Draft, op: SetXattr, key: bytes) -> None:
    """Raise ENOSPC when the inode would have too many extended attributes, or too large ones."""
    listed, total = len(op.name) + 1, len(op.value)
    for other, value in draft.scan(*keys.xattrs_range(op.ino)):
        if other != key:
            listed += len(other) - len(key) + len(op.name) + 1
            total += len(value)
    if listed > LIST_BYTES_MAX or total > TOTAL_BYTES_MAX:
        raise FsError(errno.ENOSPC, f"inode {op.ino} has no room for xattr {op.name!r}")


def _set_acl(draft: Draft, inode: Inode, op: SetXattr) -> Attr:
    """Replace an ACL; an access ACL also sets the mode's nine permission bits."""
    acl = acls.from_xattr(op.value)
    acls.settable(stat.S_IFMT(inode.mode), op.name, clears=acl is None)
    existing = inode.acl if op.name == acls.ACCESS else inode.default_acl
    check_existence(op, there=bool(existing))
    if acl is None:
        return _store_acl(draft, op.ino, inode, op.name, b"", inode.mode)
    if op.name == acls.DEFAULT:
        return _store_acl(draft, op.ino, inode, op.name, acls.encode_default(acl), inode.mode)
    mode = inode.mode & ~0o777 | acl.bits
    caller = op.caller
    if caller is not None and not caller.is_root and not access.in_group(caller, inode.gid):
        mode &= ~stat.S_ISGID
    return _store_acl(draft, op.ino, inode, op.name, acls.encode_access(acl), mode)


def _store_acl(draft: Draft, ino: int, inode: Inode, name: bytes, stored: bytes, mode: int) -> Attr:
    after = replace(
        inode,
        mode=mode,
        acl=stored if name == acls.ACCESS else inode.acl,
        default_acl=stored if name == acls.DEFAULT else inode.default_acl,
        ctime_ns=draft.now,
        version=inode.version + 1,
        hlc=draft.now,
    )
    return draft.set_inode(ino, after)


def _touch(draft: Draft, op: SetXattr | RemoveXattr) -> Attr:
    inode = draft.inode(op.ino)
    fields = change.xattrs(inode, draft.stamp(op.time_ns))
    return draft.set_inode(op.ino, replace(inode, **fields, hlc=draft.now))
