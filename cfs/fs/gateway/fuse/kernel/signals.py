"""Reads the state of callers, mainly to tell those that are ending from other interrupted ones.

The kernel sends INTERRUPT for any signal. A local file system continues the operation, so programs
with timers or child processes do not expect EINTR. Only a process that is ending must be released.

No INTERRUPT comes for direct I/O, for the write-back of pages, or for a process that has begun to
exit. Linux drops all signals to such a process, so it counts as killed.
"""

from __future__ import annotations

import contextlib
import functools
from pathlib import Path

THREADS_MAX = 4096
"""The number of threads whose processes are remembered."""
_SIGKILL_BIT = 1 << 8
_PF_EXITING = 4
_PENDING = (b"SigPnd:", b"ShdPnd:")


def is_killed(task: int) -> bool:
    """Return whether an interrupted thread is being killed, has exited, or is invisible (id 0).

    Any fatal signal becomes a pending SIGKILL of each thread (`complete_signal` in the kernel).
    """
    status = _status(task) if task else b""
    return not status or _has_sigkill(status)


def is_ending(task: int) -> bool:
    """Return whether a thread's process is known to be killed or to be exiting.

    A thread may exit before its asynchronous I/O ends, so `process_of` must have seen it by then.
    """
    if status := _status(task):
        return _has_sigkill(status) or (_is_exiting(task, status) and _all_are_ending(task))
    return _all_are_ending(process_of(task))


@functools.lru_cache(THREADS_MAX)
def process_of(task: int) -> int:
    """Return and remember the id of a thread's process, or 0 if it is unknown."""
    return _number(_status(task), b"Tgid:")


def parent_of(task: int) -> int:
    """Return the id of a thread's parent process, or 0 if it is unknown."""
    return _number(_status(task), b"PPid:")


def is_blocked(task: int) -> bool:
    """Return whether a thread sleeps uninterruptibly, as it does for a lock in the kernel.

    A thread that waits for a CPU or for the reply to its FUSE request is not blocked.
    """
    return b"\nState:\tD" in _status(task)


def _all_are_ending(process: int) -> bool:
    try:
        tasks = [int(path.name) for path in Path(f"/proc/{process}/task").iterdir()]
    except OSError:
        return False
    statuses = {task: status for task in tasks if (status := _status(task))}
    return bool(statuses) and all(
        _has_sigkill(status) or _is_exiting(task, status) for task, status in statuses.items()
    )


def _is_exiting(task: int, status: bytes) -> bool:
    """Return whether a thread is exiting. Like a kernel thread, it then has no memory.

    The `stat` file of any other thread must not be read: that waits for the end of an execve(2),
    which may itself be waiting for this daemon to close a file.
    """
    if b"\nVmSize:" not in status:
        with contextlib.suppress(OSError, IndexError):
            fields = Path(f"/proc/{task}/task/{task}/stat").read_bytes().rpartition(b")")[2]
            return bool(int(fields.split()[6]) & _PF_EXITING)
    return False


def _status(task: int) -> bytes:
    try:
        return Path(f"/proc/{task}/status").read_bytes()  # the name in it need not be text
    except OSError:
        return b""


def _has_sigkill(status: bytes) -> bool:
    words = [line.split() for line in status.split(b"\n") if line.startswith(_PENDING)]
    return any(int(mask, 16) & _SIGKILL_BIT for _, mask in words)


def _number(status: bytes, field: bytes) -> int:
    value = status.partition(b"\n" + field)[2].split(maxsplit=1)
    return int(value[0]) if value else 0
