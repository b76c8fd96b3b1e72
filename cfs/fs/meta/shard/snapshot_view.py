"""Reads from snapshots, which are immutable and need no leases.

Raises ESTALE if the snapshot does not exist.
"""

from __future__ import annotations

from cfs.core.api import meta
from cfs.core.kv import Reader
from cfs.core.meta import history, read, visibility
from cfs.fs.meta.replicas.host import Group

LAYOUT_BYTES_MAX = 1 << 20
"""The maximum bytes of extents and inline data in one reply with a file's extent map.

It applies to snapshots and live files alike.
"""
ENTRIES_MAX = 1024
"""The maximum number of entries in a readdir reply, for snapshots and live directories alike."""


def state_of(group: Group, epoch: int) -> Reader:
    """Return a reader of a shard's metadata in a snapshot or, for epoch 0, its current state."""
    return history.snapshot_view(group.state, epoch) if epoch else group.state


def lookup(group: Group, request: meta.Lookup, volume: int | None) -> meta.LookupReply:
    """Look up a directory entry in a snapshot."""
    state = history.snapshot_view(group.state, request.snapshot)
    entry = read.lookup(state, request.parent, request.name)
    entry = entry and visibility.seen(entry, volume)
    return meta.LookupReply(at=group.applied, entry=entry, directory_lease=0, lease=0)


def attributes(group: Group, request: meta.GetAttr) -> meta.GetAttrReply:
    """Read an inode's attributes from a snapshot."""
    return unleased(group, history.snapshot_view(group.state, request.snapshot), request.ino)


def unleased(group: Group, state: Reader, ino: int) -> meta.GetAttrReply:
    """Read an inode's attributes from a snapshot or the committed state, without a lease."""
    attr = read.attr(state, ino)
    assigned = read.has_own_class(state, attr)
    return meta.GetAttrReply(at=group.applied, attr=attr, lease=0, assigned=assigned)


def listing(group: Group, request: meta.ReadDir, volume: int | None) -> meta.ReadDirReply:
    """List a directory in a snapshot."""
    limit = min(request.limit, ENTRIES_MAX)
    entries, end = group.state.query(
        lambda kv: read.listing(
            history.snapshot_view(kv, request.snapshot), request.ino, request.cookie, limit
        )
    )
    entries = tuple(visibility.seen(entry, volume) for entry in entries)
    return meta.ReadDirReply(
        at=group.applied, entries=entries, end=end, lease=0, leased=(0,) * len(entries)
    )


def layout(group: Group, request: meta.Layout) -> meta.LayoutReply:
    """Read a file's extents from a snapshot."""
    state = history.snapshot_view(group.state, request.snapshot)
    attr = read.attr(state, request.ino)
    extents, end = read.layout(state, request.ino, request.offset, request.length, LAYOUT_BYTES_MAX)
    return meta.LayoutReply(at=group.applied, attr=attr, extents=extents, end=end, lease=0)
