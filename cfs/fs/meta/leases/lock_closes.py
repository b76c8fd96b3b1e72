"""Asks the holders of conflicting locks whether their programs have closed the file.

A flock or OFD lock ends with the last close(2) of its descriptor, but the kernel tells a mount only
after that call has returned. A request from another machine could arrive first and be refused. So
before a client refuses one, it has the holders finish the closes that their kernels have queued.

The request also waits for the locks that stand for no program: a blanket lock that its client is
about to release, and the lock of a job that does not answer, which ends with its lease term.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from cfs.core.api import meta
from cfs.core.api.methods import CLIENT_RECALL
from cfs.core.errors import DeadlineExceeded, Unavailable
from cfs.fs.meta.leases.leases import LeaseTable, Session
from cfs.fs.meta.leases.lock_queue import LockQueue

CLOSING_S = 2.0
"""How long one attempt of a request waits for the holders."""
POLL_S = 0.02


async def await_closes(request: meta.GetLock, locks: LockQueue, table: LeaseTable) -> None:
    """Return once no lock conflicts with a request, or one may still be in use.

    Raises Unavailable while a holder is still storing the changes that were made under its lock.
    """
    asked = {request.session}
    with trio.move_on_after(CLOSING_S):
        while (holder := locks.first_conflict(request)) is not None:
            entry = table.sessions.get(holder.session)
            is_trusted = entry is not None and trio.current_time() < entry.trusted_until()
            if is_trusted and locks.is_ending(request.ino, holder):
                await trio.sleep(POLL_S)
            elif holder.session in asked:
                break
            elif entry is not None and is_trusted and await _has_closed(request, entry, holder):
                asked.add(holder.session)
            elif not locks.is_of_job(holder):
                break
            elif not await locks.revoke_dead_conflicts(request.session, request):
                await trio.sleep(POLL_S)
        return
    raise Unavailable(f"inode {request.ino}: the holder of a lock has not answered", taken=False)


async def _has_closed(request: meta.GetLock, entry: Session, holder: meta.LockHolder) -> bool:
    """Ask the holder of a lock to finish its closes; return whether it has answered."""
    message = meta.Recall(
        shard=request.shard, session=holder.session, at=0, leases=(), closing=request.ino
    )
    with suppress(Unavailable, DeadlineExceeded):
        await entry.peer.call(CLIENT_RECALL, message, timeout_s=CLOSING_S)
        return True
    return False
