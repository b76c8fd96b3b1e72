"""Gives the cluster some time to get over what would have a command refused."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")

PAUSE_S = 0.5


def ask_while(ask: Callable[[], _T], waits: Callable[[_T], bool], most_s: float) -> _T:
    """Give the first answer that is no reason to wait; after `most_s`, whatever it is."""
    until = time.monotonic() + most_s
    while waits(answer := ask()) and time.monotonic() < until:
        time.sleep(PAUSE_S)
    return answer
