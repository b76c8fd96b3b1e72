"""Withdraws the tentative operations of a request that cannot be applied at once.

They travel behind a commit, in the client's data lane. A recall may be waiting for that commit, so
the request must never wait for another client. A withdrawn operation is replaced by one without
effect, which uses up its number and has an empty result. This only avoids waiting: an operation
that stays goes through the leader's usual stages. See `docs/design/compound-requests.md`.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api import meta
from cfs.core.meta import read
from cfs.core.meta.conflict import touched
from cfs.fs.meta.leases.latch import ino_key, name_key
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.shard.leader import ShardLeader

_NOTHING = meta.Release(inos=())


def settle(
    leader: ShardLeader, session: Session, request: meta.Mutate, *, full: bool
) -> meta.Mutate:
    """Return the request without the operations that would wait, or need space on a `full` disk."""
    is_busy = bool(full or leader.table.unasserted or leader.open_parts or leader.freezer.epoch)

    def stays(op: Any) -> bool:
        if isinstance(op, meta.Release):
            return all(_downgrade(leader, session, ino) for ino in op.inos)
        return isinstance(op, meta.Rename) and _is_free(leader, session.session, op)

    ops = tuple(
        _NOTHING if index in request.tentative and (is_busy or not stays(op)) else op
        for index, op in enumerate(request.ops)
    )
    return msgspec.structs.replace(request, ops=ops)


def _is_free(leader: ShardLeader, session: int, op: meta.Rename) -> bool:
    """Return whether a rename of the session's own file needs no latch, lease or other shard."""
    affected = touched(leader.group.state, op)
    keys = [*(name_key(*name) for name in affected.names), *map(ino_key, affected.inos)]
    return (
        leader.owns(session, op.ino)
        and affected.shards == {leader.shard}
        and not op.replaces
        and not any(map(leader.latches.is_taken, keys))
        and all(leader.table.of(ino).is_free(session) for ino in affected.inos)
        and not any(leader.recalls.others(ino, session) for ino in affected.inos)
    )


def _downgrade(leader: ShardLeader, session: Session, ino: int) -> bool:
    """Grant READ, which covers the client's cache until it learns that WRITE is released."""
    return leader.table.hand_back(session, ino, read.write_lease(leader.group.state, ino))
