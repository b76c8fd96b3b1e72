"""A call from a program's thread to the client's thread, which a signal cannot tear.

A signal handler can raise an exception, such as `KeyboardInterrupt`, between any two steps of the
caller. The caller then cannot know whether its operation has begun. A `Call` may therefore be
submitted and waited for any number of times, and runs once.
"""

from __future__ import annotations

import errno
import queue
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

import trio

_T = TypeVar("_T")


class Call(Generic[_T]):
    """One operation of a blocking client, and its result. The call `after` ends first."""

    def __init__(
        self, operation: Callable[[], Awaitable[_T]], after: Call[Any] | None = None
    ) -> None:
        self._after = after
        self.is_done = False
        self.error: BaseException | None = None
        self._value: _T
        self._operation: Callable[[], Awaitable[_T]] | None = operation
        self._ended = trio.Event()
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def result(self) -> _T:
        """On the caller's thread, wait for the operation and return its result."""
        while not self.is_done:
            self._wake.get()
        if self.error is not None:
            raise self.error
        return self._value

    async def run(self) -> None:
        """On the client's thread, run the operation or wait for it."""
        operation, self._operation = self._operation, None
        if operation is None:
            await self._ended.wait()
            return
        try:
            if self._after is not None:
                await self._after.run()
            self._value = await operation()
        except Exception as error:  # noqa: BLE001 - raised again on the caller's thread
            self.error = error
        except BaseException:
            self.error = not_connected()
            raise
        finally:
            self._end()

    def refuse(self) -> None:
        """Fail the operation because the client has closed, unless it has begun."""
        if self._operation is not None:
            self._operation, self.error = None, not_connected()
            self._end()

    def _end(self) -> None:
        self.is_done, self._after = True, None
        self._wake.put(None)
        self._ended.set()


def not_connected() -> OSError:
    """Return the error for an operation of a closed client."""
    return OSError(errno.ENOTCONN, "the CFS client is closed")
