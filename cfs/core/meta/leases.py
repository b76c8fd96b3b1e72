"""WRITE leases, which are exclusive, replicated, and dropped with their session.

On a file: its data and attributes. On a directory it is a *delegation*: its attributes and entries.

READ and OPEN leases are volatile and the leader's business. Recalling others comes first, at the
leader; here a lease that another session still holds is only refused, with a retryable error.
"""

from __future__ import annotations

from msgspec.structs import replace

from cfs.core.api.meta import Acquire, Attr, Release
from cfs.core.errors import Unavailable
from cfs.core.kv import Reader
from cfs.core.leases import leader
from cfs.core.meta import keys
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import HOLDER, PRESENT, Holder, Present


def holder(kv: Reader, ino: int) -> int | None:
    """Return the client session that holds the WRITE lease on an inode, or None."""
    record = _record(kv, ino)
    return None if record is None else record.session


def _record(kv: Reader, ino: int) -> Holder | None:
    value = kv.get(keys.lease(ino))
    return None if value is None else HOLDER.decode(value)


def acquire(draft: Draft, session: int, op: Acquire) -> tuple[Attr, ...]:
    """Acquire WRITE leases. Raises ENOENT, or Unavailable if another session holds the lease."""
    inode = draft.inode(op.ino)
    if (owner := _acquire(draft, session, op.ino, op.number)) != session:
        raise Unavailable(f"session {owner} holds WRITE on inode {op.ino}", session=owner)
    attrs = [inode.attr(op.ino)]
    for ino in op.more:
        extra = draft.find(ino)
        if extra is not None and _acquire(draft, session, ino, op.number) == session:
            attrs.append(extra.attr(ino))
    return tuple(attrs)


def _acquire(draft: Draft, session: int, ino: int, number: int) -> int:
    """Try to acquire one lease; return the session that holds it afterwards."""
    before = _record(draft, ino)
    after = leader.acquired(before, session, number)
    if before is None:
        grant(draft, session, ino, after.number)
    elif after != before:
        draft.put(keys.lease(ino), HOLDER.encode(after, draft.state.epoch))
    return after.session


def release(draft: Draft, session: int, op: Release) -> tuple[Attr, ...]:
    """Release WRITE leases, ignoring those that the session does not hold or was granted later."""
    for ino in op.inos:
        if leader.is_released(_record(draft, ino), session, op.before):
            revoke(draft, session, ino)
    return ()


def grant(draft: Draft, session: int, ino: int, number: int = 0) -> None:
    """Grant the WRITE lease on an inode that has no holder."""
    since = draft.state.epoch
    draft.put(keys.lease(ino), HOLDER.encode(Holder(session, number), since))
    draft.put(keys.lease_of(session, ino), PRESENT.encode(Present(draft.now), since))


def revoke(draft: Draft, session: int, ino: int) -> None:
    """Revoke a WRITE lease and release the file's quota reservation."""
    if draft.state.limits:
        inode = draft.find(ino)
        if inode is not None and inode.charged:
            draft.set_inode(ino, replace(inode, charged=0))
    draft.delete(keys.lease(ino))
    draft.delete(keys.lease_of(session, ino))


def held_by(kv: Reader, session: int) -> list[int]:
    """List the inodes on which a client session holds a WRITE lease."""
    return [keys.number_at(key, 9) for key, _ in kv.scan(*keys.leases_range(session))]
