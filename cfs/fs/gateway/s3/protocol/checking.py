"""The digests of long bodies, taken in threads behind the bytes that come.

MD5 cannot be shared out, and on a busy machine its thread gets a part of one core. A body that kept
step with it left storage without work at every step. So bytes go on to storage ahead of their
digests, and the last of those are taken while the last bytes become durable.

MD5 is most of what a long body costs beyond a file on a mount: a tenth of the processor time of a
whole cluster. No faster were: the MD5 of AWS-LC or a later OpenSSL, a lower priority of its thread,
more batches at once. Four times the dirty bytes and rare commits saved a fortieth of that time.

Bound: bytes whose digests are due stay in memory. All bodies together have `BEHIND_BYTES_MAX` of
them; beyond that each has one step in a thread and one that is coming.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import trio

from cfs.fs.gateway.s3.protocol.payload import Payload, carry_out
from cfs.net.ports import Threads
from cfs.net.tasks import open_tasks

STEP_BYTES = 4 << 20
"""Handed to a thread at once."""
DUE_MAX = 2048
"""Or so many pieces: each takes 500 bytes, and a chunk may have one."""
BEHIND_BYTES_MAX = 48 << 20
"""Less than may be dirty: of a single body these are the same bytes."""


class _Step(NamedTuple):
    due: list[Callable[[], None]]
    size: int


class Checks:
    """The digests of all long bodies of a gateway."""

    def __init__(self, threads: Threads) -> None:
        self.threads = threads
        self.behind_bytes = 0

    @asynccontextmanager
    async def of(self, payload: Payload) -> AsyncIterator[Check]:
        """Take the digests of a body while it comes, and compare at the end. Raises S3Error."""
        steps: deque[_Step] = deque()
        try:
            async with open_tasks() as tasks:
                check = Check(self, payload, steps, tasks)
                yield check
                await check.caught_up()
        finally:
            self.behind_bytes -= sum(step.size for step in steps)
            steps.clear()
        payload.finish()


class Check:
    """The digests of one body. Of `steps`, which wait, the first is in a thread."""

    def __init__(
        self, checks: Checks, payload: Payload, steps: deque[_Step], tasks: trio.Nursery
    ) -> None:
        self._checks = checks
        self._payload = payload
        self._steps = steps
        self._tasks = tasks
        self._handed_to = 0
        self._stepped = trio.Event()

    async def keep_near(self) -> None:
        """Hear that bytes have come; wait while too many are due."""
        payload = self._payload
        if payload.received - self._handed_to < STEP_BYTES and len(payload.due) < DUE_MAX:
            return
        while self._steps and self._is_far_behind():
            await self._stepped.wait()
        self.hand_on()

    def hand_on(self) -> None:
        """Have all that is due done, be it little."""
        if not self._payload.due:
            return
        size = self._payload.received - self._handed_to
        self._handed_to += size
        self._checks.behind_bytes += size
        self._steps.append(_Step(self._payload.take_due(), size))
        if len(self._steps) == 1:
            self._tasks.start_soon(self._run)

    async def caught_up(self) -> None:
        """Return once nothing is due: the memory that the bytes came to may be used again."""
        self.hand_on()
        while self._steps:
            await self._stepped.wait()

    def _is_far_behind(self) -> bool:
        pieces = sum(len(step.due) for step in self._steps)
        return pieces >= DUE_MAX or self._checks.behind_bytes >= BEHIND_BYTES_MAX

    async def _run(self) -> None:
        while self._steps:
            await self._checks.threads.run(carry_out, self._steps[0].due)
            self._checks.behind_bytes -= self._steps.popleft().size
            self._stepped.set()
            self._stepped = trio.Event()
