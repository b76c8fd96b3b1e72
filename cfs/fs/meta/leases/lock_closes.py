"""Asks the holders of conflicting locks whether their programs have closed the file.

A flock or OFD lock ends with the last close(2) of its descriptor, but the kernel tells a mount only
after that call has returned. A request from another machine could arrive first and be refused. So
before a client refuses one, it has the holders finish the closes that their kernels have queued.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from cfs.core.api import meta
from cfs.core.api.methods import CLIENT_RECALL
from cfs.core.errors import DeadlineExceeded, Unavailable
from cfs.fs.meta.leases.leases import LeaseTable
from cfs.fs.meta.leases.lock_queue import LockQueue

CLOSING_S = 2.0
"""How long one attempt of a request waits for the holders."""


async def await_closes(request: meta.GetLock, locks: LockQueue, table: LeaseTable) -> None:
    """Return once no lock conflicts with a request, or one is still in use or its client silent.

    Raises Unavailable while a holder is still storing the changes that were made under its lock.
    """
    asked = {request.session}
    with trio.move_on_after(CLOSING_S), suppress(Unavailable, DeadlineExceeded):
        while (holder := locks.first_conflict(request)) is not None and holder.session not in asked:
            asked.add(holder.session)
            entry = table.sessions.get(holder.session)
            if entry is None or entry.trusted_until() <= trio.current_time():
                break
            message = meta.Recall(
                shard=request.shard, session=holder.session, at=0, leases=(), closing=request.ino
            )
            await entry.peer.call(CLIENT_RECALL, message, timeout_s=CLOSING_S)
        return
    raise Unavailable(f"inode {request.ino}: the holder of a lock has not answered", taken=False)
