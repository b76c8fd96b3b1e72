"""Reads extended attributes from the live tree or a snapshot."""

from __future__ import annotations

from cfs.core.api import meta
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, read, visibility
from cfs.core.meta.records import XATTR
from cfs.fs.meta.shard import snapshot_view
from cfs.fs.meta.shard.leader import ShardLeader

INO_MAX = (1 << 64) - 1
SKIPPED_MAX = 8
"""The number of other volumes' inodes with xattrs that a range may extend over on each side."""
FEW_BYTES = 4096
"""The most bytes of extended attributes that accompany a lookup."""
DIRECTORY_BYTES = 65_536
"""The same for the directory of a lookup, which may hold all settings of a bucket."""


def value(leader: ShardLeader, request: meta.GetXattr) -> meta.XattrReply:
    """Return the value of one extended attribute. Raises ENOENT, ENODATA."""
    state = snapshot_view.state_of(leader.group, request.snapshot)
    data = read.xattr(state, request.ino, request.name)
    return meta.XattrReply(at=leader.group.applied, value=data)


def names(leader: ShardLeader, request: meta.ListXattr, volume: int | None) -> meta.XattrReply:
    """Return an inode's xattr names, and a range of nearby inode numbers that have no xattrs.

    Raises ENOENT.
    """
    state = snapshot_view.state_of(leader.group, request.snapshot)
    xattr_names = read.xattr_names(state, request.ino)
    if request.snapshot:
        return meta.XattrReply(at=leader.group.applied, names=xattr_names)
    if request.values:
        values = all_if_few(state, request.ino)
        return meta.XattrReply(at=leader.group.applied, names=xattr_names, values=values)
    return meta.XattrReply(
        at=leader.group.applied, names=xattr_names, bare=_bare(state, request.ino, volume)
    )


def all_if_few(state: Reader, ino: int, bytes_max: int = FEW_BYTES) -> dict[bytes, bytes] | None:
    """Return all extended attributes of an inode, or None if they exceed `bytes_max`."""
    values, size = {}, 0
    for key, record in state.scan(*keys.xattrs_range(ino)):
        size += len(key) + len(record)
        if size > bytes_max:
            return None
        values[key[9:]] = XATTR.decode(record).value
    return values


def _bare(state: Reader, ino: int, volume: int | None) -> tuple[int, int]:
    below = _nearest(state, ino, volume, reverse=True)
    above = _nearest(state, ino, volume, reverse=False)
    return 0 if below is None else below + 1, INO_MAX if above is None else above - 1


def _nearest(state: Reader, ino: int, volume: int | None, *, reverse: bool) -> int | None:
    """Return the next inode on one side that the caller must assume to have xattrs, or None."""
    other = ino
    for _ in range(SKIPPED_MAX):
        own, end = keys.xattrs_range(other)
        start, stop = (keys.xattr(0, b""), own) if reverse else (end, prefix_end(own[:1]))
        record = next(state.scan(start, stop, reverse=reverse), None)
        if record is None:
            return None
        other = keys.number_at(record[0], 1)
        if visibility.is_visible(state, other, volume):
            return other
    block = other - other % visibility.BLOCK
    return min(ino - 1, block + visibility.BLOCK) if reverse else max(ino + 1, block)
