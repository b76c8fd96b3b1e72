"""Recognises a metadata node whose only work is one writer that waits for each of its changes.

Such a node has nothing to batch and nothing to do during a sync. Its event loop therefore starts
each write at once and waits for it, which saves the passes that hand the result back.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

WAIT_S = 0.002
"""How long the event loop blocks for the sync of a lone writer."""
REPEATS_MIN = 2
"""One write without other work may be a coincidence."""


class LoneWriter:
    """Watches the writes to a node's log. `requests` counts the RPCs that the node has received."""

    def __init__(self, requests: Callable[[], int]) -> None:
        self._requests = requests
        self._seen = 0
        self._writer: Hashable = None
        self._repeats = 0

    def note(self, writer: Hashable, *, overlaps: bool = False) -> None:
        """Record a write; `overlaps` means that another one of this writer is unfinished."""
        before, self._seen = self._seen, self._requests()
        is_repeat = writer == self._writer and not overlaps and self._seen - before <= 1
        self._writer, self._repeats = writer, self._repeats + 1 if is_repeat else 0

    def is_alone(self, writer: Hashable) -> bool:
        """Return whether the latest writes were all this writer's, with no other requests."""
        return self._repeats >= REPEATS_MIN and writer == self._writer
