"""Checks a caller's credentials again while an upload or a download runs.

A client can stretch a transfer for as long as it likes, so the check at its start is not enough.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing

import trio

from cfs.net.http.message import Body, Pieces

RECHECK_S = 2.0
"""How long a check is trusted. With `TABLE_AGE_S`, this is less than a withdrawal waits."""


class Recheck:
    """Repeats a check, which has just passed, and which raises CfsError to end the transfer."""

    def __init__(self, check: Callable[[], Awaitable[None]]) -> None:
        self._check = check
        self._checked_at = trio.current_time()

    async def run(self, age_s: float = RECHECK_S) -> None:
        """Check, unless the last check is younger than this."""
        if (now := trio.current_time()) >= self._checked_at + age_s:
            await self._check()
            self._checked_at = now

    async def download(self, pieces: Pieces) -> Pieces:
        """Yield a response's body for as long as the check passes."""
        async with aclosing(pieces):
            async for piece in pieces:
                await self.run()
                yield piece


class RecheckedBody:
    """A request's body, which is checked while it arrives, and always at its end."""

    def __init__(self, body: Body, recheck: Recheck) -> None:
        self.length = body.length
        self._body = body
        self._recheck = recheck

    async def receive_into(self, buffer: memoryview) -> int:
        """Read the next bytes into a buffer; return 0 at the end."""
        count = await self._body.receive_into(buffer)
        await self._recheck.run(RECHECK_S if count else 0)
        return count

    async def line(self, limit: int) -> bytes:
        """Read the next line."""
        line = await self._body.line(limit)
        await self._recheck.run(0)
        return line

    async def read(self, limit: int) -> bytes:
        """Read the entire body."""
        data = await self._body.read(limit)
        await self._recheck.run(0)
        return data
