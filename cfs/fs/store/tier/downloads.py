"""Lets a download outlive the read that began it, so that a slow link still serves readers.

A reader's request has a timeout, and is then repeated. The repetition joins the running download,
or takes its result, instead of starting again at the first byte.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future

KEPT_MAX = 24
"""The most downloads that wait for their reader; each holds up to 4 MiB."""


class Downloads:
    """The running and the unclaimed downloads of a storage node. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._futures: dict[Hashable, Future[bytes]] = {}

    def get(self, key: Hashable, download: Callable[[], bytes]) -> bytes:
        """Run a download, or wait for the same one. Its result is kept until `claim`."""
        with self._lock:
            running = self._futures.get(key)
            future = self._futures[key] = running or Future()
            if len(self._futures) > KEPT_MAX:
                del self._futures[next(iter(self._futures))]
        if running is None:
            try:
                future.set_result(download())
            except BaseException as error:
                self.claim(key)
                future.set_exception(error)
                raise
        return future.result()

    def claim(self, key: Hashable) -> None:
        """Forget a download whose result has reached a reader."""
        with self._lock:
            self._futures.pop(key, None)
