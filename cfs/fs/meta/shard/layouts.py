"""Reads the extents of one file, or of many files for prefetching."""

from __future__ import annotations

import errno
import stat

from cfs.core.api import meta
from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import ExtentKind, Lease
from cfs.core.errors import Corrupt, FsError
from cfs.core.meta import read
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.shard import snapshot_view, xattrs
from cfs.fs.meta.shard.leader import MustWaitError, ShardLeader

LAYOUTS_MAX = 256


def layout(leader: ShardLeader, session: Session | None, request: meta.Layout) -> meta.LayoutReply:
    """Read extents of one file. Raises ENOENT, MustWaitError."""
    if request.committed:
        session = None
    else:
        leader.check_pinnable(request.ino, request.lease)
        leader.check_readable(request.session, (request.ino,))
    attr = read.attr(leader.group.state, request.ino)
    extents, end = read.layout(
        leader.group.state,
        request.ino,
        request.offset,
        request.length,
        snapshot_view.LAYOUT_BYTES_MAX,
    )
    return _granted(leader, session, attr, extents, end, request.lease)


def layouts(leader: ShardLeader, session: Session | None, request: Layouts) -> LayoutsReply:
    """Read the extents of many regular files, skipping missing ones and any that would block."""
    if request.of_silent:
        return _of_silent_writers(leader, request)
    budget = snapshot_view.LAYOUT_BYTES_MAX
    replies: list[meta.LayoutReply] = []
    values: list[bytes | None] = []
    extents: tuple[meta.Extent, ...] = ()
    end = 0
    for ino in request.inos:
        try:
            leader.check_readable(request.session, (ino,))
            attr = read.attr(leader.group.state, ino)
            if not stat.S_ISREG(attr.mode):
                continue
            if request.length or request.lease:
                extents, end = read.layout(leader.group.state, ino, 0, request.length, budget)
            value = _xattr(leader, ino, request.xattr)
            few = xattrs.all_if_few(leader.group.state, ino) if request.all_xattrs else None
        except (MustWaitError, FsError, Corrupt):
            continue
        budget -= sum(64 + (e.stored if e.kind is ExtentKind.INLINE else 0) for e in extents)
        budget -= len(value or b"") + sum(len(n) + len(v) for n, v in (few or {}).items())
        if budget < 0:
            break
        holder = session if request.lease else None
        replies.append(_granted(leader, holder, attr, extents, end, Lease.READ, few))
        values.append(value)
    return LayoutsReply(layouts=tuple(replies), xattrs=tuple(values) if request.xattr else None)


def _of_silent_writers(leader: ShardLeader, request: Layouts) -> LayoutsReply:
    budget = snapshot_view.LAYOUT_BYTES_MAX
    replies: list[meta.LayoutReply] = []
    values: list[bytes | None] = []
    for ino in request.inos:
        try:
            if not leader.recalls.is_kept_in_silence(ino):
                continue
            attr, value = read.attr(leader.group.state, ino), _xattr(leader, ino, request.xattr)
        except (FsError, Corrupt):
            continue
        if (budget := budget - len(value or b"")) < 0:
            break
        replies.append(_granted(leader, None, attr, (), 0, Lease.NONE))
        values.append(value)
    return LayoutsReply(layouts=tuple(replies), xattrs=tuple(values))


def _xattr(leader: ShardLeader, ino: int, name: bytes) -> bytes | None:
    """Return an extended attribute's value, or None if it is missing or `name` is empty."""
    try:
        return read.xattr(leader.group.state, ino, name) if name else None
    except FsError as error:
        if error.errno != errno.ENODATA:
            raise
        return None


def _granted(
    leader: ShardLeader,
    session: Session | None,
    attr: meta.Attr,
    extents: tuple[meta.Extent, ...],
    end: int,
    modes: int,
    few: dict[bytes, bytes] | None = None,
) -> meta.LayoutReply:
    """Build the reply with a file's extent map, granting the requested leases if possible."""
    lease = leader.grant(session, attr.ino, modes)
    return meta.LayoutReply(
        at=leader.group.applied, attr=attr, extents=extents, end=end, lease=lease, xattrs=few
    )
