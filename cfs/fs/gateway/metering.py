"""Request counts, latencies and transferred bytes, for every protocol.

Operations and errors come from fixed sets, never from text that a client chooses.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Generic, TypeVar

from cfs.net.histogram import Histogram

Error = TypeVar("Error")
now = time.perf_counter
"""The clock for the start time of a request."""


class RequestMeter(Generic[Error]):
    """The request statistics of one mount or gateway; `Error` is its type of error code."""

    def __init__(self, operations: Iterable[str] = ()) -> None:
        self.operations = {name: Histogram() for name in operations}
        self.errors: dict[Error, int] = {}
        self.read_bytes = 0
        self.written_bytes = 0

    def record(self, operation: str, began: float, error: Error | None = None) -> None:
        """Count a finished request that started at the time `began`."""
        latency = self.operations.get(operation)
        if latency is None:
            latency = self.operations[operation] = Histogram()
        latency.observe(now() - began)
        if error is not None:
            self.errors[error] = self.errors.get(error, 0) + 1
