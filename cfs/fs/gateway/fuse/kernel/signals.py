"""Distinguishes callers that are being killed from callers that got a non-fatal signal.

The kernel sends INTERRUPT for any signal. A local file system continues the operation, so programs
with timers or child processes do not expect EINTR. Only a process that is being killed must be
released.
"""

from __future__ import annotations

from pathlib import Path

_SIGKILL_BIT = 1 << 8
_PENDING = (b"SigPnd:", b"ShdPnd:")


def is_killed(task: int) -> bool:
    """Return whether a thread is being killed, has exited, or is invisible (id 0).

    Any fatal signal becomes a pending SIGKILL of each thread (`complete_signal` in the kernel).
    """
    if not task:
        return True
    try:
        status = Path(f"/proc/{task}/status").read_bytes()  # the name in it need not be text
    except OSError:
        return True
    words = [line.split() for line in status.split(b"\n") if line.startswith(_PENDING)]
    return any(int(mask, 16) & _SIGKILL_BIT for _, mask in words)
