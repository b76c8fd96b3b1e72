"""Decides from the duration of its calls whether a disk is slow or hung.

A disk is *slow* once several syncs within half a minute have together taken many seconds, or while
one call is taking that long. It is *hung* while calls wait and none has ended for `HUNG_S`. One
long sync proves nothing, because the process may have been suspended. For the same reason the time
that a call has waited is counted in ticks, and not read from the clock.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager

import trio

SLOW_SYNC_S = 1.0
BYTES_PER_S_MIN = 20 << 20
"""A sync is allowed this rate in addition, which a busy hard disk still reaches."""
WINDOW_S = 30.0
SLOW_SYNCS = 3
SLOW_TOTAL_S = 8.0
WAITING_S = 5.0
"""How long one call must wait to make its disk slow. Clients give up on a put at that time."""
HUNG_S = 10.0
_SAMPLES_MAX = 64


class Latency:
    """The recent slow syncs and the waiting calls of one disk."""

    def __init__(self) -> None:
        self._slow_syncs: deque[tuple[float, float]] = deque(maxlen=_SAMPLES_MAX)
        self._is_proven = False
        self._calls: Counter[str] = Counter()
        self._waited_s: dict[str, float] = {}

    def note_sync(self, seconds: float, size: int = 0) -> None:
        """Record how long it took to write and sync `size` bytes."""
        if seconds <= SLOW_SYNC_S + size / BYTES_PER_S_MIN:
            return
        self._expire()
        self._slow_syncs.append((trio.current_time(), seconds))
        total_s = sum(taken for _, taken in self._slow_syncs)
        self._is_proven |= len(self._slow_syncs) >= SLOW_SYNCS and total_s >= SLOW_TOTAL_S

    @contextmanager
    def waiting(self, kind: str) -> Iterator[None]:
        """Watch a call. Only another call of the same kind shows that the disk still works."""
        self._calls[kind] += 1
        try:
            yield
        finally:
            self._calls[kind] -= 1
            self._waited_s.pop(kind, None)

    def tick(self, seconds: float) -> None:
        """Let time pass for the waiting calls."""
        for kind, count in self._calls.items():
            if count:
                self._waited_s[kind] = self._waited_s.get(kind, 0.0) + seconds

    @property
    def has_calls(self) -> bool:
        """Whether any call is waiting."""
        return any(self._calls.values())

    @property
    def is_suspect(self) -> bool:
        """Whether a recent sync was slow, so that more syncs should be timed."""
        self._expire()
        return bool(self._slow_syncs)

    @property
    def is_hung(self) -> bool:
        """Whether the disk has stopped answering."""
        return max(self._waited_s.values(), default=0.0) >= HUNG_S

    @property
    def slow_ms(self) -> int:
        """How long a slow disk currently takes; 0 if it is not slow."""
        if not (self._slow_syncs or self._waited_s):
            return 0
        waited_s = max(self._waited_s.values(), default=0.0)
        if self.is_suspect and self._is_proven:
            return round(1000 * max(waited_s, self._slow_syncs[-1][1]))
        return round(1000 * waited_s) if waited_s >= WAITING_S else 0

    def _expire(self) -> None:
        while self._slow_syncs and self._slow_syncs[0][0] < trio.current_time() - WINDOW_S:
            self._slow_syncs.popleft()
        self._is_proven &= bool(self._slow_syncs)
