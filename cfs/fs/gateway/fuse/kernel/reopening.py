"""Makes the kernel's retry of an open(2) succeed after the first try raced with an unlink.

An open is a LOOKUP followed by an OPEN, and another client can remove the file in between. The
handle is then stale: ESTALE, at which the kernel resolves the path again, but only once: a second
ESTALE reaches the program. So the threads whose open was refused are remembered here. The file that
such a thread looks up is pinned until its OPEN has had time to arrive.
"""

from __future__ import annotations

import trio

RETRY_S = 5.0
"""How long a busy machine may take to retry an open(2) that failed with ESTALE."""
THREADS_MAX = 4096


class Reopening:
    """Tracks the threads whose open(2) failed with ESTALE and will be retried by the kernel."""

    def __init__(self) -> None:
        self._refused: dict[int, tuple[int, float]] = {}
        """By thread: the deleted inode whose open failed with ESTALE, and the retry deadline."""

    def refused(self, thread: int, ino: int) -> None:
        """Record that a thread's open is refused with ESTALE."""
        self._refused[thread] = ino, trio.current_time() + RETRY_S
        if len(self._refused) > THREADS_MAX:
            del self._refused[next(iter(self._refused))]

    def expects(self, thread: int) -> bool:
        """Return whether a thread is retrying an open(2) that failed with ESTALE."""
        return thread in self._refused and self._refused[thread][1] > trio.current_time()

    def arrived(self, thread: int) -> int | None:
        """Return the inode whose open failed with ESTALE if this request is the thread's retry.

        Call this for each request that ends a system call; it clears the expected retry.
        """
        if thread not in self._refused:
            return None
        ino, until = self._refused.pop(thread)
        return ino if until > trio.current_time() else None
