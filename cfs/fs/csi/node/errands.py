"""Runs a module that calls the cluster in a process of its own, so that no other imports TLS."""

from __future__ import annotations

import subprocess
import sys

from cfs.core.errors import Unavailable


class ErrandFailed(Unavailable):
    """The process has exited with `status`, and the message is the last line of its errors."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


def run(module: str, *words: str, timeout_s: float, request: bytes = b"") -> bytes:
    """Run a module of this package, and return its output. Raises Unavailable, OSError."""
    command = [sys.executable, "-P", "-m", f"{__package__}.{module}", *words]
    try:
        done = subprocess.run(  # noqa: S603 - our own program
            command, input=request, capture_output=True, check=False, timeout=timeout_s
        )
    except subprocess.TimeoutExpired:
        raise Unavailable("the cluster does not answer; see 'cfs status'") from None
    if done.returncode:
        message = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ErrandFailed(message or f"the {module} process was killed", done.returncode)
    return done.stdout
