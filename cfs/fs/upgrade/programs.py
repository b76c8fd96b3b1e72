"""Runs the external programs of the upgrade agent, with a timeout and a one-line error."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

from cfs.fs.node.processes import ProcessError

QUICK_S = 60.0
"""The timeout of programs that normally return at once."""


def run(*command: str | Path, timeout_s: float = QUICK_S, name: str = "", **options: Any) -> str:
    """Run a program and return its output. Raises ProcessError, which calls the program `name`."""
    name = name or f"'{' '.join(map(str, command))}'"
    options.setdefault("stdin", subprocess.DEVNULL)
    options.setdefault("stdout", subprocess.PIPE)
    try:
        done = subprocess.run(  # noqa: S603 - no shell, and the callers validate the arguments
            command,
            stderr=subprocess.PIPE,
            cwd="/",
            timeout=timeout_s,
            errors="replace",
            check=False,
            **options,
        )
    except subprocess.TimeoutExpired:
        raise ProcessError(f"{name} failed: no result within {timeout_s:.0f} s") from None
    except OSError as error:
        raise ProcessError(f"{name} failed: {error.strerror}") from None
    if done.returncode:
        lines = done.stderr.strip().splitlines() or [f"exit status {done.returncode}"]
        raise ProcessError(f"{name} failed: {lines[-1]}")
    return (done.stdout or "").strip()


def unit_property(unit: str, name: str) -> str:
    """Return a property of a systemd unit. Raises ProcessError."""
    return run("systemctl", "show", "--value", f"--property={name}", "--", unit)


def module_command(module: str) -> list[str]:
    """Return the command that runs a module of this version of CFS."""
    return [sys.executable, "-P", "-m", module]
