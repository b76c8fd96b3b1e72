"""The trace of a simulation: one line per event, hashed to check that a seed is deterministic."""

from __future__ import annotations

import hashlib
import zlib
from collections import Counter
from collections.abc import Callable
from typing import Any

from tests.sim.engine import CURRENT, INCARNATION

ALARMS = frozenset({"segments_deleted_in_use", "handler_failed", "compaction_broken", "job_broken"})
"""Log events that always indicate a product bug."""


class Trace:
    """The event log and counters of one simulation.

    With `show`, the events are also printed.
    """

    def __init__(self, clock: Any, *, show: bool = False) -> None:
        self.clock = clock
        self.show = show
        self.counts: Counter[str] = Counter()
        self.last: list[str] = []
        self.alarms: list[str] = []
        self.listener: Callable[[str, str], None] = lambda _event, _fields: None
        """A callback that receives each line that CFS logs during a simulation."""
        self.synced_by = ""
        """The name of the simulated client that most recently completed a sync."""
        self._hash = hashlib.blake2b(digest_size=16)
        self._pending: list[str] = []
        self._final = ""

    def line(self, text: str) -> None:
        """Append an event to the simulation trace."""
        text = f"{self.clock.now:.6f} {text}"
        self._pending.append(text)
        if len(self._pending) >= 256:
            self._fold()
        if self.show:
            print(text, flush=True)

    def bytes(self, source: str, target: str, piece: bytes) -> None:
        """Record the length and checksum of data sent over the network."""
        line = f"{self.clock.now:.6f} {source}>{target} {len(piece)} {zlib.crc32(piece):08x}"
        self._pending.append(line)
        if self.show:
            print(line, flush=True)
        if len(self._pending) >= 256:
            self._fold()

    def log(self, _logger: Any, method: str, event: dict[str, Any]) -> str:
        """Record a line of the product's log (a structlog processor)."""
        process, life = CURRENT.get(), INCARNATION.get()
        name = event.pop("event", "")
        fields = " ".join(f"{key}={value}" for key, value in event.items())
        self.line(f"{process.name if process else '-'} {method} {name} {fields}")
        self.listener(name, fields)
        if name in ALARMS and (life is None or life.alive):  # a dead process may fail
            self.alarms.append(f"{name} {fields}")
        return ""

    def digest(self) -> str:
        """Return the hash of the simulation's event log, used to check determinism.

        It covers the events so far, or those up to the call of `end`.
        """
        self._fold()
        return self._final or self._hash.hexdigest()

    def end(self) -> None:
        """Finalize the hash of the simulation's event log before the nondeterministic shutdown.

        trio cancels tasks in address order.
        """
        self._final = self.digest()

    def _fold(self) -> None:
        self._hash.update("\n".join(self._pending).encode("utf-8", "replace"))
        self.last = (self.last + self._pending)[-400:]
        self._pending = []
