"""Ties the changes that a gateway makes for a client to the lease under which it serves it.

The clients of a gateway that has lost such a lease repeat their requests at its successor. A copy
that took effect afterwards would undo their later changes.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from cfs.core.errors import FsError


class Mandate:
    """One tenure of a lease. After a lapse it is in doubt, until it is extended or revoked."""

    def __init__(self) -> None:
        self.is_revoked = False
        self.until = -math.inf
        """The trio time at which the mandate lapses."""
        self._changed = trio.Event()

    @property
    def is_valid(self) -> bool:
        """Whether no successor can have taken over."""
        return trio.current_time() < self.until

    def extend(self, until: float) -> None:
        """Set `until`, and wake the tasks that wait for it."""
        assert not self.is_revoked
        self.until = until
        self._changed.set()
        self._changed = trio.Event()

    def revoke(self) -> None:
        """End the mandate permanently."""
        self.is_revoked, self.until = True, -math.inf
        self._changed.set()

    async def confirm(self) -> None:
        """Wait while the mandate is in doubt. Raises ETIMEDOUT if it is revoked."""
        while not self.is_valid:
            if self.is_revoked:
                raise FsError(errno.ETIMEDOUT, "this gateway has lost its lease to another one")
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
