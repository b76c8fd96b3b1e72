"""Confines the requests of clients and gateways to the volume in their certificate.

Every handler of the metadata service that such a member may call is wrapped, and needs a rule in
`RULES`. The rule runs first, so nothing is recalled, latched or queued for another volume's inode.
It treats that inode and one that does not exist by the same path, so their replies are equal.

Handlers that list inodes filter by `visible_volume`. `confined_operations` checks mutations.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import methods
from cfs.core.api.access_times import Accessed
from cfs.core.api.cluster import Role, effective_scope
from cfs.core.api.entry_checks import CheckEntries
from cfs.core.api.layout import Layouts
from cfs.core.api.meta import GetAttr, LockWait, Lookup
from cfs.core.api.snapshots import CompareEntries
from cfs.core.api.trash import FindTrash, ListTrash, PurgeTrash
from cfs.core.api.volumes import DEFAULT_SCOPE
from cfs.core.errors import Malformed, Refused
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import visibility
from cfs.fs.meta.leases.leases import not_owned
from cfs.fs.meta.shard import snapshot_view
from cfs.fs.meta.shard.leader import Belongs, MustWaitError, ShardLeader
from cfs.net.handlers import Context, Handler
from cfs.net.rpc import Peer

INOS_MAX = 8192
"""The most inodes that a tenant's request may list; each costs a read."""

Rule = Callable[[ShardLeader, Peer, Any], Any]
"""Returns a request without what the caller cannot see, or raises the error for its absence."""


def visible_volume(leader: ShardLeader, peer: Peer | None) -> int | None:
    """Return the only volume that a caller may see, or None if nothing is hidden from it.

    `peer` is None for a call within the node.
    """
    if peer is None or peer.scope.volume == ALL_VOLUMES:
        return None
    return peer.scope.volume if peer.scope.tenant or leader.level >= levels.VOLUMES else None


def confine(
    handlers: Mapping[str, Handler], leader_of: Callable[[int], ShardLeader], belongs: Belongs
) -> dict[str, Handler]:
    """Put the rules in front of the handlers that a confined member may call."""
    confined = {role for role in Role if effective_scope(role, DEFAULT_SCOPE) == DEFAULT_SCOPE}
    return {
        name: _confined(handler, RULES[name], leader_of, belongs)
        if methods.BY_NAME[name].callers & confined
        else handler
        for name, handler in handlers.items()
    }


def _confined(
    handler: Handler, rule: Rule | None, leader_of: Callable[[int], ShardLeader], belongs: Belongs
) -> Handler:
    async def later(context: Context, checking: Any, payload: Any) -> Any:
        answer = handler(context, await checking, payload)
        return await answer if hasattr(answer, "__await__") else answer

    def run(context: Context, request: Any, payload: Any) -> Any:
        peer: Peer | None = context.peer
        if peer is None:
            return handler(context, request, payload)
        # An unknown session gives another error than a foreign one, so tenants get to see neither.
        session = getattr(request, "session", 0)
        if peer.scope.tenant and session and not belongs(session, peer):
            raise not_owned(session, peer)
        if rule is None or visible_volume(leader := leader_of(request.shard), peer) is None:
            return handler(context, request, payload)
        checked = leader.serve_read(lambda: rule(leader, peer, request))
        if hasattr(checked, "__await__"):
            return later(context, checked, payload)
        return handler(context, checked, payload)

    return run


def _require(leader: ShardLeader, peer: Peer, ino: int, snapshot: int = 0) -> None:
    volume = visibility.volume_of(snapshot_view.state_of(leader.group, snapshot), ino)
    if volume == peer.scope.volume:
        return
    # The name of a directory in another shard can appear before its inode does.
    may_appear = volume is None and not snapshot and 0 < ino < visibility.INO_END
    if may_appear and (lock := leader.locked(ino)):
        raise MustWaitError(lock=lock)
    raise visibility.missing(ino)


def _visible(leader: ShardLeader, peer: Peer, inos: tuple[int, ...]) -> tuple[int, ...]:
    if peer.scope.tenant and len(inos) > INOS_MAX:
        raise Malformed(f"a request lists {len(inos)} inodes: send at most {INOS_MAX} at once")
    state, volume = leader.group.state, peer.scope.volume
    return tuple(ino for ino in inos if visibility.is_visible(state, ino, volume))


def _inode(leader: ShardLeader, peer: Peer, request: Any) -> Any:
    _require(leader, peer, request.ino, getattr(request, "snapshot", 0))
    return request


def _check_own_behalf(request: Lookup | GetAttr) -> None:
    if request.on_behalf:
        raise Refused("only metadata nodes read on behalf of another session")


def _lookup(leader: ShardLeader, peer: Peer, request: Lookup) -> Lookup:
    _check_own_behalf(request)
    _require(leader, peer, request.parent, request.snapshot)
    return request


def _getattr(leader: ShardLeader, peer: Peer, request: GetAttr) -> GetAttr:
    _check_own_behalf(request)
    _require(leader, peer, request.ino, request.snapshot)
    return request


def _lockwait(leader: ShardLeader, peer: Peer, request: LockWait) -> LockWait:
    if request.host and peer.scope.tenant:
        raise Refused("a tenant cannot wait for the locks of NFS clients")
    _require(leader, peer, request.ino)
    return request


def _compare_entries(leader: ShardLeader, peer: Peer, request: CompareEntries) -> CompareEntries:
    _require(leader, peer, request.ino, request.base)
    return request


def _inodes(leader: ShardLeader, peer: Peer, request: Layouts | PurgeTrash) -> Any:
    return replace(request, inos=_visible(leader, peer, request.inos))


def _accessed(leader: ShardLeader, peer: Peer, request: Accessed) -> Accessed:
    visible = set(_visible(leader, peer, tuple(ino for ino, _ in request.times)))
    return replace(request, times=tuple(pair for pair in request.times if pair[0] in visible))


def _check_entries(leader: ShardLeader, peer: Peer, request: CheckEntries) -> CheckEntries:
    visible = set(_visible(leader, peer, tuple({entry[0]: None for entry in request.entries})))
    entries = tuple((up if up in visible else 0, name, ino) for up, name, ino in request.entries)
    return replace(request, entries=entries)


def _trash(_leader: ShardLeader, peer: Peer, request: ListTrash | FindTrash) -> Any:
    return replace(request, volume=peer.scope.volume)


RULES: dict[str, Rule | None] = {
    methods.META_LOOKUP: _lookup,
    methods.META_GETATTR: _getattr,
    methods.META_READDIR: _inode,
    methods.META_LAYOUT: _inode,
    methods.META_GETXATTR: _inode,
    methods.META_LISTXATTR: _inode,
    methods.META_GETLOCK: _inode,
    methods.META_ENTRY_CHANGES: _inode,
    methods.META_SORTED_NAMES: _inode,
    methods.META_LOCKWAIT: _lockwait,
    methods.META_COMPARE_ENTRIES: _compare_entries,
    methods.META_LAYOUTS: _inodes,
    methods.META_PURGE: _inodes,
    methods.META_ACCESSED: _accessed,
    methods.META_CHECK_ENTRIES: _check_entries,
    methods.META_TRASH: _trash,
    methods.META_FIND_TRASH: _trash,
    # The handlers of these filter by `visible_volume`.
    methods.META_MUTATE: None,
    methods.META_SESSION: None,
    methods.META_CHANGED: None,
    methods.META_NAMES: None,
    methods.META_STATFS: None,
    methods.META_LIMITS: None,
    # It only releases the caller's own leases.
    methods.META_RENEW: None,
    # A request id is a hash of a signed NFS file handle, which only its volume's gateways can make.
    methods.META_RECEIPT: None,
}
