"""Keeps the failure of a background task from ending its node.

An error that leaves a task cancels the task's nursery, and so ends the process. That is right for a
bug, but not for an *expected* error: a CfsError or an OSError, which report a refusal, a lost
leadership or a failing disk. So nodes start their background tasks through this module.

The exceptions are the few tasks whose errors mean that the node must not go on: the Raft host, the
opening of the disks, the listener, and those that learn that the cluster excludes the process.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Awaitable, Callable
from typing import TypeVarTuple

import trio

from cfs.core.errors import CfsError, Retryable, cause_of
from cfs.net.log import LOG
from cfs.net.periodic import REPEAT_LOG_S
from cfs.net.workers import Worker, listed

_Args = TypeVarTuple("_Args")

RESTART_S = 1.0
STABLE_S = 60.0
"""How long a restarted task must run before its earlier failures are forgotten."""


async def run_once(function: Callable[[*_Args], Awaitable[object]], *args: *_Args) -> None:
    """Run a task whose result no caller waits for, and log an expected error."""
    try:
        await function(*args)
    except* (CfsError, OSError) as errors:
        _log(function, errors)


async def keep_running(function: Callable[[*_Args], Awaitable[object]], *args: *_Args) -> None:
    """Run a task until it returns, and start it again after each expected error.

    A task that keeps failing shows as a failing worker named `restart`.
    """
    worker = Worker("restart", subject=_name(function))
    logged_at = -math.inf
    while True:
        began = trio.current_time()
        try:
            await function(*args)
        except* (CfsError, OSError) as errors:
            if trio.current_time() - began >= STABLE_S:
                worker.reset()
            worker.last_error = _describe(errors)
            if trio.current_time() >= logged_at + REPEAT_LOG_S:
                logged_at = trio.current_time()
                _log(function, errors)
        else:
            return
        with listed(worker):
            await trio.sleep(RESTART_S)


def _log(function: object, errors: BaseException) -> None:
    log = LOG.info if isinstance(cause_of(errors), Retryable) else LOG.warning
    log("background_task_failed", task=_name(function), error=_describe(errors))


def _describe(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return _describe(cause_of(error) or error.exceptions[0])
    return str(error) or type(error).__name__


def _name(function: object) -> str:
    if isinstance(function, functools.partial):
        return _name(function.func)
    return str(getattr(function, "__qualname__", type(function).__name__))
