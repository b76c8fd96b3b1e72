"""Ties the changes that a gateway makes for a client to the lease under which it serves it.

The clients of a gateway that has lost such a lease repeat their requests at its successor. A copy
that took effect afterwards would undo their later changes.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from cfs.core.errors import FsError


class Mandate:
    """One tenure of a lease. After a lapse it is in doubt, until it is extended or revoked."""

    def __init__(self, renew: Callable[[], None] = lambda: None) -> None:
        """`renew` asks the owner to renew the lease now, instead of at its next turn."""
        self._renew = renew
        self.is_revoked = False
        self.until = -math.inf
        """The trio time at which the mandate lapses."""
        self.since = -math.inf
        """The trio time at which the last successful renewal was requested."""
        self._changed = trio.Event()

    @property
    def is_valid(self) -> bool:
        """Whether no successor can have taken over."""
        return trio.current_time() < self.until

    def extend(self, until: float, *, since: float = math.inf) -> None:
        """Record a renewal, and wake the tasks that wait for it. Without a lease, omit `since`."""
        assert not self.is_revoked
        self.until, self.since = until, since
        self._changed.set()
        self._changed = trio.Event()

    def revoke(self) -> None:
        """End the mandate permanently."""
        self.is_revoked, self.until = True, -math.inf
        self._changed.set()

    def is_confirmed(self, since: float) -> bool:
        """Return whether it is valid by a renewal that was not requested before a trio time."""
        return self.is_valid and self.since >= since

    async def confirm(self, since: float = -math.inf) -> None:
        """Wait until `is_confirmed`. Raises ETIMEDOUT if the mandate is revoked."""
        while not self.is_confirmed(since):
            if self.is_revoked:
                raise FsError(errno.ETIMEDOUT, "this gateway has lost its lease to another one")
            if self.since < since:
                self._renew()
            await self._changed.wait()


MANDATE: ContextVar[Mandate | None] = ContextVar("mandate", default=None)
"""The mandate that the changes of the running task need. Its child tasks inherit it."""


@contextmanager
def under(mandate: Mandate | None) -> Iterator[None]:
    """Make the changes of a block depend on `mandate`, or on nothing."""
    token = MANDATE.set(mandate)
    try:
        yield
    finally:
        MANDATE.reset(token)
