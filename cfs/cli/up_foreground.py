"""Ties the life of a `cfs up` cluster to that of the command, as a container needs it.

The command may be process 1, which inherits orphans and gets only the signals that it handles.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType

from cfs.fs.node import processes

POLL_S = 0.5
GRACE_S = 10.0
"""How long a node may be absent, so that a killed mount daemon's keeper can replace it."""
_LIKE_CTRL_C = (signal.SIGTERM, signal.SIGHUP)


def run(state: Path, start: Callable[[], None], stop: Callable[[], None]) -> None:
    """Start the cluster, and stop it at a signal or when it fails. Raises ProcessError.

    A start that fails leaves a cluster alone that was running before.
    """
    is_ours = not _running(state)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell may have made it ignored
    for number in _LIKE_CTRL_C:
        signal.signal(number, _interrupt)
    try:
        start()
        is_ours = True
        _watch(state)
    except* KeyboardInterrupt:
        pass
    finally:
        _ignore(signal.SIGINT, *_LIKE_CTRL_C)
        if is_ours:
            stop()


def _running(state: Path) -> list[Path]:
    directories = (file.parent for file in sorted(state.glob(f"*/{processes.PID_FILE}")))
    return [directory for directory in directories if processes.running(directory) is not None]


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    """Turn a signal into SIGINT, the only one that can interrupt a trio program safely."""
    _ignore(*_LIKE_CTRL_C)
    signal.raise_signal(signal.SIGINT)


def _ignore(*numbers: int) -> None:
    for number in numbers:  # children would inherit SIG_IGN
        signal.signal(number, lambda *_: None)


def _watch(state: Path) -> None:
    """Raise ProcessError when a process that is running now has ended."""
    seen = dict.fromkeys(_running(state), time.monotonic())
    while True:
        time.sleep(POLL_S)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        for directory, last in seen.items():
            if processes.running(directory) is not None:
                seen[directory] = time.monotonic()
            elif time.monotonic() - last > GRACE_S:
                why = processes.failure(directory) or "it was stopped"
                raise processes.ProcessError(
                    f"{directory.name} has ended ({why}); see {directory / 'log'}, and start again"
                )
