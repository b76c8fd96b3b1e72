"""Runs Samba, and kills all its processes when standard input closes or the main one exits.

    python -I -S watchdog.py FUSE_DESCRIPTOR PROGRAM [ARGUMENT...]

The gateway holds the other end of standard input, so Samba never outlives it. The watchdog keeps
the FUSE connection open until Samba is killed. Otherwise Samba would report the dead mount to its
clients as I/O errors, whereas a closed connection makes them reconnect.

This file runs as a script and imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
_POLL_S = 0.25


def main(device: int, command: list[str]) -> int:
    """Run `command` and return its exit status, or 0 if standard input closed first."""
    # Samba's RPC helpers leave its process group, so adopt them when their parents exit.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    # smbd exits when the pipe closes, which covers the death of the watchdog itself.
    samba = subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0)  # noqa: S603
    code = 0
    while not select.select([sys.stdin], [], [], _POLL_S)[0]:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == samba.pid:
            code = os.waitstatus_to_exitcode(status)
            break
    with contextlib.suppress(ProcessLookupError):
        os.killpg(samba.pid, signal.SIGKILL)
    os.close(device)  # a process inside a FUSE request cannot exit before this
    while children := _children():
        for pid in children:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return code if code >= 0 else 128 - code


def _children() -> list[int]:
    children = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError, ValueError, IndexError):
            parent = int((entry / "stat").read_bytes().rpartition(b")")[2].split()[1])
            if parent == os.getpid():
                children.append(int(entry.name))
    return children


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
