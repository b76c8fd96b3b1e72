"""Blocks reads on a secondary site while a metadata shard switches to the next recovery point.

The barrier is closed in every shard before any shard changes, and opened after the last has
changed, so readers always see one recovery point of the whole tree. Leases on changing records are
recalled first. A leader elected in between, which may have served reads, closes the barrier before
it exposes any change.
"""

from __future__ import annotations

from typing import Protocol

import trio

from cfs.core.meta import secondary
from cfs.fs.kv.prefetch import rehearse
from cfs.fs.meta.leases.leases import LeaseTable
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.replicas.group import Group

CLOSED_S_MAX = 60.0
"""The longest time for which a secondary site blocks reads while applying replicated changes.

The limit matters if the root leader dies.

The leader's successor closes or opens the barrier again.
"""
POLL_S = 0.1
NO_SESSION = 0
INOS_AT_ONCE = 4096
STAGED_MAX = 20_000


class BarrierOwner(Protocol):
    """The interface of a metadata shard leader needed to block reads during site replication."""

    group: Group
    table: LeaseTable
    recalls: Recalls


class ReadBarrier:
    """Blocks a metadata shard's reads while a secondary site applies replicated changes."""

    def __init__(self, *, closed: bool) -> None:
        """Create the read barrier, already closed if replicated changes are partly applied."""
        self.closed = closed
        """Whether the shard's reads must wait until replicated changes are fully applied."""
        self._until = trio.current_time() + CLOSED_S_MAX if closed else 0.0
        self._opened = trio.Event()

    async def wait(self, leader: BarrierOwner) -> None:
        """Wait until the metadata shard's reads are no longer blocked."""
        while self.closed:
            with trio.move_on_after(POLL_S):
                await self._opened.wait()
            if trio.current_time() > self._until and not secondary.showing(leader.group.state):
                self.open()

    async def close(self, leader: BarrierOwner) -> None:
        """Block reads and recall the leases on inodes that are about to change."""
        state = leader.group.state
        await rehearse(
            lambda: (secondary.staged_inos(state, STAGED_MAX), secondary.replaces_all(state))
        )
        self.closed, self._opened = True, trio.Event()
        self._until = trio.current_time() + CLOSED_S_MAX
        changing = secondary.staged_inos(state, STAGED_MAX)
        if changing is None:  # scanning them all would take longer than an election
            changing = set(leader.table.read_inos())
        elif secondary.replaces_all(state):  # inodes that are not staged will be removed
            changing.update(leader.table.read_inos())
        inos = sorted(changing)
        for at in range(0, len(inos), INOS_AT_ONCE):
            await leader.recalls.rehearse(inos[at : at + INOS_AT_ONCE])
            await leader.recalls.clear(NO_SESSION, inos[at : at + INOS_AT_ONCE])

    def open(self) -> None:
        """Let the metadata shard's reads proceed again after replicated changes are applied."""
        self.closed = False
        self._opened.set()
