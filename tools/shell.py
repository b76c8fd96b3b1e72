"""Runs other programs for the build tools, and reports failures without a traceback."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from cfs.core.errors import CfsError

TOP = Path(__file__).parents[1]
TIMEOUT_S = 1800


class BuildError(CfsError):
    """A build step failed; the message says what to do."""


def run(*command: str | Path, cwd: Path = TOP, **environment: str) -> str:
    """Run a program with additional environment variables; return its output. Raises BuildError."""
    try:
        done = subprocess.run(  # noqa: S603 - no shell is involved
            command,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C.UTF-8", **environment},
            check=False,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
    except FileNotFoundError:
        raise BuildError(f"{command[0]} is not installed; see docs/releasing.md") from None
    if done.returncode:
        words = " ".join(map(str, command))
        raise BuildError(f"'{words}' failed:\n{done.stdout[-4000:]}{done.stderr[-4000:]}")
    return done.stdout


def git(*arguments: str, repository: Path = TOP) -> str:
    """Run git, also in a checkout of another user, as under sudo."""
    return run("git", "-c", f"safe.directory={repository}", *arguments, cwd=repository).strip()


def run_main(main: Callable[[], None]) -> None:
    """Run a tool's entry point, and exit with the message of an expected error."""
    try:
        main()
    except (CfsError, OSError) as error:
        sys.exit(f"error: {error}")
