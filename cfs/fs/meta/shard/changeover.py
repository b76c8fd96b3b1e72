"""Readers of a following site wait while a shard goes from one moment to the next.

Drawn in every shard before any changes, and opened in all after the last has changed: what is read
is one moment of the whole tree. What clients hold of records that change is called back first. A
leader that came in between, and has let clients read, draws it before it shows anything.
"""

from __future__ import annotations

from typing import Protocol

import trio

from cfs.core.meta import mirror
from cfs.fs.meta.leases.leases import LeaseTable
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.replicas.group import Group

DRAWN_S_MAX = 60.0
"""A root leader that is gone leaves it drawn; the next one draws it anew, or opens it."""
LOOK_S = 0.1
NOBODY = 0
INOS_AT_ONCE = 4096
STAGED_MAX = 20_000


class Led(Protocol):
    """What a curtain uses of its `LedShard`."""

    group: Group
    table: LeaseTable
    recalls: Recalls


class Curtain:
    """One led shard's."""

    def __init__(self, *, drawn: bool) -> None:
        """`drawn`: this leader found its shard between two moments."""
        self.drawn = drawn
        """Readers have to wait."""
        self._until = trio.current_time() + DRAWN_S_MAX if drawn else 0.0
        self._opened = trio.Event()

    async def wait(self, led: Led) -> None:
        """Return when readers may go on."""
        while self.drawn:
            with trio.move_on_after(LOOK_S):
                await self._opened.wait()
            if trio.current_time() > self._until and not mirror.showing(led.group.state):
                self.open()

    async def draw(self, led: Led) -> None:
        """Have readers wait, and call back what they have of what changes next."""
        self.drawn, self._opened = True, trio.Event()
        self._until = trio.current_time() + DRAWN_S_MAX
        state = led.group.state
        changing = mirror.staged_inos(state, STAGED_MAX)
        if changing is None:  # looking through all would take longer than an election
            changing = set(led.table.read_inos())
        elif mirror.replaces_all(state):  # what is not among them goes
            changing.update(led.table.read_inos())
        inos = sorted(changing)
        for at in range(0, len(inos), INOS_AT_ONCE):
            await led.recalls.clear(NOBODY, inos[at : at + INOS_AT_ONCE])

    def open(self) -> None:
        """Let readers go on."""
        self.drawn = False
        self._opened.set()
