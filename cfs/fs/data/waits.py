"""Measures how long operations have been waiting for storage nodes, for `/health` and metrics."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio


class Waits:
    """Start times of the operations waiting for storage nodes, oldest first."""

    def __init__(self) -> None:
        self._began: dict[object, float] = {}

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Measure the enclosed block as one wait for storage nodes, retries included."""
        token = object()
        self._began[token] = trio.current_time()
        try:
            yield
        finally:
            del self._began[token]

    def longest_s(self) -> float:
        """Return the age of the oldest wait for storage nodes; 0.0 if there is none."""
        began = next(iter(self._began.values()), None)
        return 0.0 if began is None else trio.current_time() - began
