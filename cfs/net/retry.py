"""Repeats a call: `retry` until it succeeds, and `pages` until a listing ends.

Leases, Raft and write-back keep their own loops, because their timing is part of a protocol.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from operator import attrgetter
from typing import Generic, TypeVar

import trio

from cfs.core.errors import CfsError, DeadlineExceeded, Retryable

_T = TypeVar("_T")
_Cursor = TypeVar("_Cursor")


def is_transient(error: CfsError) -> bool:
    """Return whether an idempotent call that failed with `error` may succeed later."""
    return isinstance(error, Retryable | DeadlineExceeded)


def any_error(_error: CfsError) -> bool:
    """Accept every error for a retry."""
    return True


async def retry(
    call: Callable[[], Awaitable[_T]],
    *,
    pause_s: float,
    deadline: float = math.inf,
    when: Callable[[CfsError], bool] = is_transient,
    on_error: Callable[[CfsError], object] | None = None,
) -> _T:
    """Return the result of `call`, repeating it after each error that `when` accepts.

    The first error after `deadline`, a trio time, is raised; an attempt is never interrupted.
    Without a deadline, only cancellation ends the attempts. `on_error` runs before each pause.
    """
    while True:
        try:
            return await call()
        except CfsError as error:
            if not when(error) or trio.current_time() >= deadline:
                raise
            if on_error is not None:
                on_error(error)
        await trio.sleep(pause_s)


def pages(
    fetch: Callable[[_Cursor], Awaitable[_T]],
    first: _Cursor,
    cursor_of: Callable[[_T], _Cursor | None] = attrgetter("after"),
) -> AsyncIterator[_T]:
    """Iterate over the pages of a listing, from the cursor `first`.

    `cursor_of` returns the cursor that follows a page, or an empty value after the last page. The
    caller may stop early without closing the iterator.
    """
    return _Pages(fetch, first, cursor_of)


class _Pages(AsyncIterator[_T], Generic[_Cursor, _T]):
    """The iterator of `pages`. An abandoned generator would need a task to finalise it."""

    def __init__(
        self,
        fetch: Callable[[_Cursor], Awaitable[_T]],
        first: _Cursor,
        cursor_of: Callable[[_T], _Cursor | None],
    ) -> None:
        self._fetch = fetch
        self._cursor: _Cursor | None = first
        self._cursor_of = cursor_of

    async def __anext__(self) -> _T:
        if self._cursor is None:
            raise StopAsyncIteration
        page = await self._fetch(self._cursor)
        self._cursor = self._cursor_of(page) or None
        return page
