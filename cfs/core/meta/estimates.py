"""Estimates of the quota that each type of operation will use; `needs` sums them.

Estimates use the state before the operation. Enforcement uses exact counts (`quota`).
"""

from __future__ import annotations

import stat

from cfs.core.api.meta import (
    Commit,
    CopyRange,
    Create,
    Link,
    MakeAnnex,
    MakeOrphan,
    SetAttr,
    SetXattr,
    Store,
)
from cfs.core.api.quota import GROUP, USER, VOLUME, Charge, Domain
from cfs.core.kv import Reader
from cfs.core.meta import acl, keys, quota, xattrs
from cfs.core.meta.commands import MakeInode
from cfs.core.meta.records import INODE, XATTR, Inode

Sums = dict[Domain, tuple[int, int]]
"""Byte and inode totals for each tree, user or group that a quota can apply to."""


def of_new(kv: Reader, op: Create | MakeOrphan, sums: Sums) -> None:
    """Add a new inode, and a symlink's target length, to the quota estimate."""
    parent = _inode(kv, op.parent)
    if parent is not None:
        gid = parent.gid if parent.mode & stat.S_ISGID else op.gid
        length = len(op.target) if isinstance(op, Create) else 0
        length += 2 * len(parent.default_acl) if parent.volume else 0
        _add(sums, quota.domains_of(parent.project, op.uid, gid, parent.volume), length, 1)


def of_store(kv: Reader, op: Store, sums: Sums) -> None:
    """Add a complete new file to the quota estimate."""
    parent = _inode(kv, op.parent)
    if parent is not None:
        size = op.extents[-1].offset + op.extents[-1].length if op.extents else 0
        _add(sums, quota.domains_of(parent.project, op.uid, op.gid, parent.volume), size, 1)
        if parent.volume:
            size = sum(xattrs.stored_bytes(name, value) for name, value in op.xattrs)
            _add(sums, (Domain(VOLUME, parent.volume),), size, op.kept_as is not None)


def of_annex(kv: Reader, op: MakeAnnex, sums: Sums) -> None:
    """Add a new hidden gateway state directory, owned by root, to the quota estimate."""
    parent = _inode(kv, op.parent)
    if parent is not None:
        _add(sums, quota.domains_of(parent.project, 0, 0, parent.volume), 0, 1)


def of_step(step: MakeInode, sums: Sums) -> None:
    """Add a directory created by a cross-shard transaction to the quota estimate."""
    acls = len(step.acl) + len(step.default_acl) if step.volume else 0
    _add(sums, quota.domains_of(step.project, step.uid, step.gid, step.volume), acls, 1)


def of_charge(kv: Reader, op: Charge, sums: Sums) -> None:
    """Add a file's requested reservation to the quota estimate."""
    _grow(kv, op.ino, op.size, sums)


def of_commit(kv: Reader, op: Commit, sums: Sums) -> None:
    """Add the file growth caused by newly written extents to an estimate of quota needed."""
    end = op.extents[-1].offset + op.extents[-1].length if op.extents else 0
    _grow(kv, op.ino, max(end, op.size or 0), sums)


def of_copy(kv: Reader, op: CopyRange, sums: Sums) -> None:
    """Add a file's growth from a range copy to the quota estimate."""
    source = _inode(kv, op.source)
    length = min(op.length, source.size - op.start) if source is not None else 0
    _grow(kv, op.ino, op.to + length, sums)


def of_attributes(kv: Reader, op: SetAttr, sums: Sums) -> None:
    """Add a truncate's growth, or a chown's whole file size, to an estimate of quota needed."""
    if op.size is not None:
        _grow(kv, op.ino, op.size, sums)
    inode = _inode(kv, op.ino)
    if inode is None or inode.volume:
        return
    size = 0 if stat.S_ISDIR(inode.mode) else max(inode.size, inode.charged)
    if op.uid is not None and op.uid != inode.uid:
        _add(sums, (Domain(USER, op.uid),), size, 1)
    if op.gid is not None and op.gid != inode.gid:
        _add(sums, (Domain(GROUP, op.gid),), size, 1)


def of_link(kv: Reader, op: Link, sums: Sums) -> None:
    """Add a file restored from the trash, or a further link in a volume, to the quota estimate."""
    inode, above = _inode(kv, op.ino), _inode(kv, op.parent)
    if inode is None or above is None:
        return
    if inode.trashed:
        domains = quota.domains_of(above.project, inode.uid, inode.gid, inode.volume)
        _add(sums, tuple(d for d in domains if d.kind != VOLUME), inode.size, 1)
    elif inode.volume and inode.nlink:
        _add(sums, (Domain(VOLUME, inode.volume),), 0, 1)


def of_xattr(kv: Reader, op: SetXattr, sums: Sums) -> None:
    """Add the growth of an extended attribute or ACL in a volume to the quota estimate."""
    inode = _inode(kv, op.ino)
    if inode is None or not inode.volume:
        return
    size = len(op.value) if op.name in acl.NAMES else xattrs.stored_bytes(op.name, op.value)
    if (old := kv.get(keys.xattr(op.ino, op.name))) is not None:
        size = max(0, len(op.value) - len(XATTR.decode(old).value))
    _add(sums, (Domain(VOLUME, inode.volume),), size, 0)


def _grow(kv: Reader, ino: int, size: int, sums: Sums) -> None:
    inode = _inode(kv, ino)
    if inode is not None and size > max(inode.size, inode.charged):
        _add(sums, quota.domains(inode), size - max(inode.size, inode.charged), 0)


def _add(sums: Sums, domains: tuple[Domain, ...], count: int, inodes: int) -> None:
    for domain in domains:
        before = sums.get(domain, (0, 0))
        sums[domain] = before[0] + count, before[1] + inodes


def _inode(kv: Reader, ino: int) -> Inode | None:
    value = kv.get(keys.inode(ino))
    return None if value is None else INODE.decode(value)
