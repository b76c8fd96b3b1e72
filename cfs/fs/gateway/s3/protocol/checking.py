"""Computes the checksums of large request bodies in threads, behind the incoming data.

MD5 cannot be parallelised, and on a busy machine its thread gets only part of a core. Receiving in
lockstep with it would leave storage idle at every step. Data therefore goes to storage before it is
hashed, and the last of it is hashed while it becomes durable.

MD5 is the main extra cost of a large upload over a write on a mount: a tenth of the whole cluster's
CPU time. The MD5 of AWS-LC or a later OpenSSL, a lower thread priority and more concurrent batches
were no faster. Four times the dirty data with rare commits saved a fortieth of that time.

Unhashed data stays in memory, up to `BEHIND_BYTES_MAX` for all bodies together. Beyond that limit,
each body has one batch in a thread and one being received.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import trio

from cfs.fs.gateway.s3.protocol.payload import Payload, run_hashing
from cfs.net.ports import Threads
from cfs.net.tasks import open_tasks

STEP_BYTES = 4 << 20
"""Bytes per batch passed to a hashing thread."""
DUE_MAX = 2048
"""Maximum buffers per hashing batch. Each costs 500 bytes, even for a one-byte chunk."""
BEHIND_BYTES_MAX = 48 << 20
"""Maximum bytes of S3 uploads that have been received but not yet checksummed.

This is below the dirty data limit, so one body needs no extra memory.
"""


class _Step(NamedTuple):
    due: list[Callable[[], None]]
    size: int


class Checks:
    """The hashing threads and backlog shared by all large uploads of a gateway."""

    def __init__(self, threads: Threads) -> None:
        self.threads = threads
        self.behind_bytes = 0

    @asynccontextmanager
    async def of(self, payload: Payload) -> AsyncIterator[Check]:
        """Hash a request body while it is received, and verify it on exit. Raises S3Error."""
        steps: deque[_Step] = deque()
        try:
            async with open_tasks() as tasks:
                check = Check(self, payload, steps, tasks)
                yield check
                await check.drain()
        finally:
            self.behind_bytes -= sum(step.size for step in steps)
            steps.clear()
        payload.finish()


class Check:
    """The queue of hashing batches for one request body; the first is running in a thread."""

    def __init__(
        self, checks: Checks, payload: Payload, steps: deque[_Step], tasks: trio.Nursery
    ) -> None:
        self._checks = checks
        self._payload = payload
        self._steps = steps
        self._tasks = tasks
        self._handed_to = 0
        self._stepped = trio.Event()

    async def throttle(self) -> None:
        """Submit received data for hashing once a batch is full; wait if the backlog is large."""
        payload = self._payload
        if payload.received - self._handed_to < STEP_BYTES and len(payload.due) < DUE_MAX:
            return
        while self._steps and self._is_far_behind():
            await self._stepped.wait()
        self.submit()

    def submit(self) -> None:
        """Submit all pending data for hashing, even if the batch is small."""
        if not self._payload.due:
            return
        size = self._payload.received - self._handed_to
        self._handed_to += size
        self._checks.behind_bytes += size
        self._steps.append(_Step(self._payload.take_due(), size))
        if len(self._steps) == 1:
            self._tasks.start_soon(self._run)

    async def drain(self) -> None:
        """Wait until an S3 upload's received data is hashed, so that its buffers can be reused."""
        self.submit()
        while self._steps:
            await self._stepped.wait()

    def _is_far_behind(self) -> bool:
        pieces = sum(len(step.due) for step in self._steps)
        return pieces >= DUE_MAX or self._checks.behind_bytes >= BEHIND_BYTES_MAX

    async def _run(self) -> None:
        while self._steps:
            await self._checks.threads.run(run_hashing, self._steps[0].due)
            self._checks.behind_bytes -= self._steps.popleft().size
            self._stepped.set()
            self._stepped = trio.Event()
