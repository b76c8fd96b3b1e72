"""Reads extended attributes from the live tree or a snapshot."""

from __future__ import annotations

from cfs.core.api import meta
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, read
from cfs.fs.meta.shard import snapshot_view
from cfs.fs.meta.shard.leader import ShardLeader

INO_MAX = (1 << 64) - 1


def value(leader: ShardLeader, request: meta.GetXattr) -> meta.XattrReply:
    """Return the value of one extended attribute. Raises ENOENT, ENODATA."""
    state = snapshot_view.state_of(leader.group, request.snapshot)
    data = read.xattr(state, request.ino, request.name)
    return meta.XattrReply(at=leader.group.applied, value=data)


def names(leader: ShardLeader, request: meta.ListXattr) -> meta.XattrReply:
    """Return an inode's xattr names, and a range of nearby inode numbers that have no xattrs.

    Raises ENOENT.
    """
    state = snapshot_view.state_of(leader.group, request.snapshot)
    xattr_names = read.xattr_names(state, request.ino)
    if request.snapshot:
        return meta.XattrReply(at=leader.group.applied, names=xattr_names)
    return meta.XattrReply(
        at=leader.group.applied, names=xattr_names, bare=_bare(state, request.ino)
    )


def _bare(state: Reader, ino: int) -> tuple[int, int]:
    own, end = keys.xattrs_range(ino)
    before = next(state.scan(keys.xattr(0, b""), own, reverse=True), None)
    after = next(state.scan(end, prefix_end(own[:1])), None)
    first = 0 if before is None else keys.number_at(before[0], 1) + 1
    last = INO_MAX if after is None else keys.number_at(after[0], 1) - 1
    return first, last
