"""Polls the cluster while a transient condition would make a command fail."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")

PAUSE_S = 0.5


def poll_while(query: Callable[[], _T], should_wait: Callable[[_T], bool], timeout_s: float) -> _T:
    """Repeat a query while `should_wait` is true, up to `timeout_s`; return the last result."""
    until = time.monotonic() + timeout_s
    while should_wait(result := query()) and time.monotonic() < until:
        time.sleep(PAUSE_S)
    return result
