"""Limits the work that a client acknowledges before sending it to a few seconds of its link.

A recall waits for that work, and a crash loses it. The limit is the larger of two estimates:

* the bytes sent and stored in the last `BACKLOG_S`, which follows a busy client. Duplicates and
  compression do not count, because the next data may allow neither;
* the bytes that the link carries in that time, as measured by a *probe*: a request with padding.

The client probes only when its work reaches the limit. On a local network that takes about a
millisecond, and lifts the limit above its memory for dirty data. So nothing is flushed early there,
which would split chunks, and neither a slow disk nor an election lowers the limit.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import trio

from cfs.core.errors import CfsError
from cfs.core.meta.operations import OPERATIONS
from cfs.net.log import LOG
from cfs.net.tasks import try_start

BACKLOG_S = 3.0
UNMEASURED_BYTES = 256 << 10
"""The limit without a recent probe, which is two seconds at 1 Mbit/s."""
OVERSHOOT_BYTES = 1 << 20
"""How far one write may exceed the limit; the size of a gateway's largest one."""
PROBE_BYTES = 128 << 10
"""The padding of a probe; several times the burst that most traffic shapers let pass."""
REPEATS, REPEAT_S = 4, 0.25
"""A fast probe is repeated this often, for at most this time, to use up a larger burst.

A link that has stayed fast is not tested like that again for `VALID_S_MAX`.
"""
VALID_S_MIN, VALID_S_MAX = 2.0, 60.0
VALID_PROBES = 30
"""A measurement is valid for this many times its duration, so probes take little of a slow link."""
REQUESTS = 4
"""The number of requests into which the backlog is split, so that renewals pass between them."""

Probe = Callable[[bytes], Awaitable[None]]
"""Sends a request with padding to the cluster. Raises CfsError."""


class Backlog:
    """The limit, in bytes, on one client's dirty data, and on its queued operations."""

    def __init__(self, uploaded: Callable[[], int] = int) -> None:
        self._uploaded = uploaded
        """Callback that returns the bytes that the client has sent to the storage nodes so far."""
        self._counted = uploaded()
        self._nursery: trio.Nursery | None = None
        self._probe: Probe | None = None
        self._probed_bytes = math.inf
        self._valid_until = math.inf
        self._probing_from: int | None = None
        """The pending bytes when the running probe began."""
        self._probing_since = 0.0
        self._confirmed_until = -math.inf
        self._stored: deque[tuple[float, int]] = deque()
        self._stored_bytes = 0
        self.changed = trio.Event()
        """Set, and replaced, when the limit may have risen or dirty data was freed."""

    def start(self, nursery: trio.Nursery, probe: Probe) -> None:
        """Begin to apply the limit."""
        self._nursery, self._probe, self._valid_until = nursery, probe, -math.inf

    def admits(self, pending: int, count: int = 0) -> bool:
        """Return whether `count` bytes may join those that are pending; probe if that is due.

        Small writes go on during a probe, up to its own size.
        """
        if max(pending, pending + count - OVERSHOOT_BYTES) < self._limit():
            return True
        is_due = self._probing_from is None and trio.current_time() >= self._valid_until
        if is_due and try_start(self._nursery, self._measure):
            self._probing_from, self._probing_since = pending, trio.current_time()
        began_at = self._probing_from
        return began_at is not None and pending + count <= began_at + PROBE_BYTES

    def is_full(self, pending: int) -> bool:
        """Return whether `pending` bytes reach a limit that no probe is about to lift."""
        return pending >= self._limit() and trio.current_time() < self._valid_until

    def request_bytes(self) -> float:
        """Return the size above which a request would delay the session's renewals.

        A probe that is still running shows how fast the link is at most.
        """
        now = trio.current_time()
        if self._probing_from is not None and now > self._probing_since:
            return PROBE_BYTES * BACKLOG_S / (now - self._probing_since) / REQUESTS
        return self._limit() / REQUESTS if now < self._valid_until else math.inf

    def count_stored(self, ops: Iterable[Any]) -> None:
        """Count operations that a shard has stored, and the data uploaded since the last."""
        earlier, self._counted = self._counted, self._uploaded()
        count = self._counted - earlier + sum(OPERATIONS[type(op)].weight(op) for op in ops)
        now = trio.current_time()
        self._stored.append((now, count))
        self._stored_bytes += count
        self._forget_stored(now)

    def wake(self) -> None:
        """Let the waiting writers try again."""
        self.changed.set()
        self.changed = trio.Event()

    def _limit(self) -> float:
        now = trio.current_time()
        self._forget_stored(now)
        link_bytes = self._probed_bytes if now < self._valid_until else UNMEASURED_BYTES
        return max(self._stored_bytes, link_bytes)

    def _forget_stored(self, now: float) -> None:
        while self._stored and self._stored[0][0] < now - BACKLOG_S:
            self._stored_bytes -= self._stored.popleft()[1]

    async def _measure(self) -> None:
        """Probe the link. A failure says nothing about its speed, so the last result stays."""
        valid_s = VALID_S_MIN
        try:
            took_s = await self._time_probes()
        except CfsError as error:
            LOG.debug("probe_failed", error=str(error))
        else:
            self._probed_bytes = PROBE_BYTES * BACKLOG_S / took_s if took_s > 0 else math.inf
            valid_s = min(VALID_S_MAX, max(VALID_S_MIN, VALID_PROBES * took_s))
        self._valid_until, self._probing_from = trio.current_time() + valid_s, None
        self.wake()
        await trio.sleep(valid_s)
        self.wake()  # a writer that still waits asks for the next probe

    async def _time_probes(self) -> float:
        """Send a probe and any `REPEATS`, and return the duration of the last. Raises CfsError."""
        assert self._probe is not None
        began = trio.current_time()
        repeats = REPEATS if began >= self._confirmed_until else 0
        for _ in range(1 + repeats):
            self._probing_since = trio.current_time()
            await self._probe(bytes(PROBE_BYTES))
            if trio.current_time() >= began + REPEAT_S:
                break
        took_s = trio.current_time() - self._probing_since
        if repeats and took_s < REPEAT_S:
            self._confirmed_until = began + VALID_S_MAX
        return took_s
