"""Looks up and lists directory entries, and grants the leases that cover the answer.

A lookup may be *compound*: it also returns what the client expects to need next. Every part is read
from the same state and under the same rules as a request of its own. A part that would have to wait
is left out. See `docs/design/compound-requests.md`.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain

from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.layout import Layouts
from cfs.core.api.meta import Lease
from cfs.core.errors import FsError, Malformed
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read, visibility
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.shard import layouts, snapshot_view, xattrs
from cfs.fs.meta.shard.leader import MustWaitError, ShardLeader


def lookup(
    leader: ShardLeader,
    session: Session | None,
    request: meta.Lookup,
    volume: int | None,
    *,
    is_flushed: bool = False,
) -> meta.LookupReply:
    """Look up one entry for a caller that is confined to `volume`, if any.

    With `is_flushed`, the directory may stay delegated. Raises MustWaitError, and as `read.lookup`.
    """
    if request.committed:
        entry = _lookup(leader, request, volume)
        return meta.LookupReply(at=leader.group.applied, entry=entry, directory_lease=0, lease=0)
    if lock := leader.locked((request.parent, request.name)):
        raise MustWaitError(lock=lock)
    reader = request.on_behalf or request.session
    if not is_flushed:
        leader.check_readable(reader, (request.parent,), in_doubt=False)
    entry = _lookup(leader, request, volume)
    directory, directory_xattrs = None, None
    others: tuple[meta.DirectoryEntry, ...] = ()
    if request.others is not None:
        directory, directory_xattrs, others = _directory(leader, request, reader)
    modes = Lease.READ if request.lease else Lease.NONE
    lease, layout, values = 0, None, None
    if entry is not None and entry.attr is not None:
        leader.check_readable(reader, (entry.ino,))
        lease = leader.grant(session, entry.ino, modes)
        if request.xattrs and lease & Lease.READ:
            values = xattrs.all_if_few(leader.group.state, entry.ino)
        if request.layout > 0 and lease & Lease.READ and entry.attr.size:
            wanted = Layouts(
                shard=request.shard,
                session=request.session,
                inos=(entry.ino,),
                length=request.layout,
            )
            layout = next(iter(layouts.layouts(leader, session, wanted).layouts), None)
    return meta.LookupReply(
        at=leader.group.applied,
        entry=entry,
        directory_lease=leader.grant(session, request.parent, 0 if request.entry_only else modes),
        lease=lease,
        layout=layout,
        following=_leased(leader, session, request, entry, volume) if request.following > 0 else (),
        xattrs=values,
        directory=directory,
        directory_xattrs=directory_xattrs,
        others=others,
    )


def _directory(
    leader: ShardLeader, request: meta.Lookup, reader: int
) -> tuple[meta.Attr, dict[bytes, bytes] | None, tuple[meta.DirectoryEntry, ...]]:
    """Return the directory of a lookup, its extended attributes, and the other entries."""
    state, parent, names = leader.group.state, request.parent, request.others or ()
    if len(names) > meta.LOOKUP_OTHERS_MAX:
        raise Malformed(f"a lookup has {len(names)} names: send at most {meta.LOOKUP_OTHERS_MAX}")
    leader.check_readable(reader, (parent,))
    for name in names:
        if lock := leader.locked((parent, name)):
            raise MustWaitError(lock=lock)
    values = xattrs.all_if_few(state, parent, xattrs.DIRECTORY_BYTES)
    return read.attr(state, parent), values, read.entries_named(state, parent, names)


def _lookup(
    leader: ShardLeader, request: meta.Lookup, volume: int | None
) -> meta.DirectoryEntry | None:
    entry = read.lookup(leader.group.state, request.parent, request.name)
    return entry and visibility.seen(entry, volume)


async def free_following(leader: ShardLeader, request: meta.Lookup) -> None:
    """Recall other clients' WRITE leases on the files of a compound lookup, if that is quick."""
    with suppress(FsError):  # the lookup reports it
        entry = await restarting(read.lookup, leader.group.state, request.parent, request.name)
        if entry is not None:
            more = await restarting(partial(_following, plain=True), leader, request, entry)
            inos = [file.ino for file in (entry, *more) if file.kind == stat.S_IFREG]
            await leader.free_soon(request.session, inos, of_readers=False)


def _following(
    leader: ShardLeader, request: meta.Lookup, entry: meta.DirectoryEntry, *, plain: bool
) -> tuple[meta.DirectoryEntry, ...]:
    limit = min(request.following, snapshot_view.ENTRIES_MAX)
    return leader.group.state.query(
        lambda kv: read.listing(kv, request.parent, entry.cookie, limit, plain=plain)[0]
    )


def _leased(
    leader: ShardLeader,
    session: Session | None,
    request: meta.Lookup,
    entry: meta.DirectoryEntry | None,
    volume: int | None,
) -> tuple[meta.DirectoryEntry, ...]:
    """Return those entries after `entry` on whose inodes the session gets a READ lease at once."""

    def is_granted(ino: int) -> bool:
        try:
            leader.check_readable(request.session, (ino,))
        except MustWaitError:
            return False
        return bool(leader.grant(session, ino, Lease.READ) & Lease.READ)

    if entry is None or leader.locked(request.parent):
        return ()
    entries = (visibility.seen(e, volume) for e in _following(leader, request, entry, plain=False))
    return tuple(e for e in entries if e.attr is not None and is_granted(e.ino))


def listing(
    leader: ShardLeader, session: Session | None, request: meta.ReadDir, volume: int | None
) -> meta.ReadDirReply:
    """Read one page of a directory. Raises MustWaitError, EAGAIN, and as `read.listing`."""
    state = leader.group.state
    limit = min(request.limit, snapshot_view.ENTRIES_MAX)
    try:
        leader.check_readable(request.session, (request.ino,))
        entries, end = state.query(
            lambda kv: read.listing(kv, request.ino, request.cookie, limit, plain=request.plain)
        )
        if request.ino == ROOT_INO:
            entries = tuple(visibility.seen(entry, volume) for entry in entries)
        try:
            leader.check_readable(request.session, _with_attributes(entries))
        except MustWaitError as wait:
            if not request.skips_overdue:
                raise
            late = {*chain(*leader.recalls.overdue(wait.inos, request.session).values())}
            entries = tuple(replace(e, attr=None) if e.ino in late else e for e in entries)
            leader.check_readable(request.session, _with_attributes(entries))
    except MustWaitError:
        if request.ahead:
            raise FsError(errno.EAGAIN, f"inode {request.ino}: others hold a lease") from None
        raise
    modes = Lease.READ if request.lease else Lease.NONE
    leased = tuple(leader.grant(session, e.ino, modes) if e.attr else 0 for e in entries)
    lease = leader.grant(session, request.ino, modes)
    return meta.ReadDirReply(
        at=leader.group.applied, entries=tuple(entries), end=end, lease=lease, leased=leased
    )


def _with_attributes(entries: Iterable[meta.DirectoryEntry]) -> Iterator[int]:
    return (entry.ino for entry in entries if entry.attr is not None)
