"""Limits the share of a disk's time that goes into seeks for the dedupe index.

Only work that has waited for a slow device is charged. An index in memory or on an SSD is therefore
never limited, whatever the operating system claims about the device.
"""

from __future__ import annotations

import math
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

SHARE = 0.04
SEEK_S = 0.002
"""A read that takes less time than this was no seek of a hard disk."""


class Budget:
    """An allowance of `SHARE` of the time, of which at most `burst_s` is saved up."""

    def __init__(self, burst_s: float) -> None:
        self.charged_at = -math.inf
        self._burst_s = burst_s
        self._repaid_at = -math.inf

    @property
    def is_spent(self) -> bool:
        """Whether further work has to wait."""
        return (self._repaid_at - monotonic()) * SHARE >= self._burst_s

    def is_charged_within(self, seconds: float) -> bool:
        """Return whether any recent work was slow."""
        return monotonic() - self.charged_at < seconds

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Charge the time of a block if its thread has read from a device, and that was slow."""
        blocks, began = blocks_read(), monotonic()
        yield
        if (seconds := monotonic() - began) > SEEK_S and blocks_read() > blocks:
            self._charge(seconds)

    @contextmanager
    def writing(self, free_s: float) -> Iterator[None]:
        """Charge the time of a block if it is longer than `free_s`."""
        began = monotonic()
        yield
        if (seconds := monotonic() - began) > free_s:
            self._charge(seconds)

    def _charge(self, seconds: float) -> None:
        self.charged_at = monotonic()
        self._repaid_at = max(self._repaid_at, self.charged_at) + seconds / SHARE


def blocks_read() -> int:
    """Return how much the calling thread has read from block devices."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
