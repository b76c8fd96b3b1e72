"""A file descriptor that one thread may close while others use it.

The kernel gives a closed descriptor's number to the next file that is opened. A thread that has
read the number just before would then write to that file. So the close waits for the last user.
"""

from __future__ import annotations

import errno
import os
import threading


class Descriptor:
    """An owned descriptor. `with` yields its number, or raises EBADF after `close`."""

    __slots__ = ("_is_closed", "_lock", "_users", "number")

    def __init__(self, number: int) -> None:
        self.number = number
        """For an owner that knows that the descriptor is open."""
        self._lock = threading.Lock()
        self._users = 0
        self._is_closed = False

    def __enter__(self) -> int:
        with self._lock:
            if self._is_closed:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            self._users += 1
        return self.number

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._users -= 1
            is_last = self._is_closed and not self._users
        if is_last:
            os.close(self.number)

    def close(self) -> None:
        """Refuse new users, and close the descriptor when the last has left; idempotent."""
        with self._lock:
            is_last = not (self._is_closed or self._users)
            self._is_closed = True
        if is_last:
            os.close(self.number)
