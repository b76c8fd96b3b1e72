"""Concurrent tasks that raise a single error instead of an ExceptionGroup.

A trio nursery wraps errors in an ExceptionGroup, which `except CfsError` does not catch, so a
retryable refusal would become an internal server error. Use this module to fan out within an
operation, and a plain nursery for tasks that run until cancelled.

An error references the frames it passed through, and they reference their buffers. No frame here
keeps a reference to an error after raising it, because that cycle would hold megabytes until the
garbage collector runs.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import TypeVar

import trio

from cfs.core.errors import CfsError, Retryable

_Item = TypeVar("_Item")


async def run_all(
    function: Callable[[_Item], Awaitable[object]],
    items: Iterable[_Item],
    *,
    at_once: float = math.inf,
) -> None:
    """Call a function on every item, together; raise the first CfsError once all have ended."""
    failures: list[CfsError] = []
    limiter = trio.CapacityLimiter(at_once)

    async def run_one(item: _Item) -> None:
        async with limiter:
            try:
                await function(item)
            except CfsError as error:
                failures.append(error)

    async with open_tasks() as tasks:
        for item in items:
            tasks.start_soon(run_one, item)
    if failures:
        del failures[1:]
        raise failures.pop()


async def run_until_error(
    function: Callable[[_Item], Awaitable[object]], items: Iterable[_Item], *, at_once: int
) -> None:
    """Call a function on every item, `at_once` at a time.

    After a CfsError no more calls start, and it is raised once the running ones have ended.
    """
    queue = deque(items)

    async def work(_number: int) -> None:
        try:
            while queue:
                await function(queue.popleft())
        finally:
            queue.clear()

    await run_all(work, range(min(at_once, len(queue))))


def try_start(
    nursery: trio.Nursery | None, function: Callable[..., Awaitable[object]], *args: object
) -> bool:
    """Start a task in a service's trio nursery; return False if the service has ended.

    It is called from outside that nursery.

    A nursery closes with its last task, a turn of the loop before its owner can forget it.
    """
    if nursery is None:
        return False
    try:
        nursery.start_soon(function, *args)
    except RuntimeError:
        return False
    return True


@asynccontextmanager
async def open_tasks() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises the most significant error instead of a group.

    A cancellation comes first, and a final error before a `Retryable` one. Anything else is a bug
    and stays a group.
    """
    failures: list[BaseException] = []
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
    except BaseExceptionGroup as group:
        failures.append(_most_significant(group))
    if failures:  # raised inside `except`, it would reference itself through its context
        raise failures.pop() from None


def _most_significant(group: BaseExceptionGroup[BaseException]) -> BaseException:
    leaves = list(_leaves(group))
    cancelled = next((leaf for leaf in leaves if isinstance(leaf, trio.Cancelled)), None)
    errors = [leaf for leaf in leaves if isinstance(leaf, CfsError)]
    others = [leaf for leaf in leaves if not isinstance(leaf, CfsError | trio.Cancelled)]
    if others:
        return group
    if cancelled is not None:
        return cancelled
    return next((error for error in errors if not isinstance(error, Retryable)), errors[0])


def _leaves(group: BaseExceptionGroup[BaseException]) -> Iterator[BaseException]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _leaves(error)
        else:
            yield error
