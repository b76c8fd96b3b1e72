"""Lets a recovery that runs on a mount go on when the trash fills its volume's quota.

The cluster then raises the quota for a while (`cfs.fs.root.namespace.allowances`).
"""

from __future__ import annotations

import errno
import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TypeVar

from cfs.core.api.trash import ALLOWANCE_XATTR
from cfs.fs.trash.calls import TRASH, FileCalls

_T = TypeVar("_T")

PAUSE_S = 5.0
"""How long refusals stand after an allowance did not help, because each one scans the trash."""


class Allowance(AbstractContextManager["Allowance"]):
    """Asks for the allowance when a change first needs it, and ends it on exit."""

    def __init__(self, calls: FileCalls) -> None:
        self._calls = calls
        self._is_granted = False
        self._paused_until = -math.inf

    def __exit__(self, *_error: object) -> None:
        if self._is_granted:
            self._set(b"0")

    def run(self, change: Callable[[], _T]) -> _T:
        """Make a change that can be repeated, and repeat it with the allowance after EDQUOT."""
        try:
            return change()
        except OSError as error:
            is_due = error.errno == errno.EDQUOT and time.monotonic() >= self._paused_until
            if not (is_due and self._set(b"1")):
                raise
        self._is_granted, self._paused_until = True, time.monotonic() + PAUSE_S
        result = change()
        self._paused_until = -math.inf
        return result

    def _set(self, value: bytes) -> bool:
        try:
            self._calls.setxattr(self._calls.root / TRASH, ALLOWANCE_XATTR, value)
        except OSError:  # the caller is not root, or the mount or the cluster is older
            return False
        return True
