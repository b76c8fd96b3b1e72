"""Starts pytest with the plugin that records its results."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from tools.acceptance import tree
from tools.shell import TOP, BuildError

VARIABLE = "CFS_RECORDED_RUN"
"""The environment variable that passes a `Run` to the plugin."""


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """The work of one pytest process."""

    record: str
    tree: str
    targets: list[str]


def attempt(top: Path, run: Run, options: Sequence[str], *, is_full: bool) -> None:
    """Run the tests that `options` select. Raises BuildError if the tree changes meanwhile."""
    environment = {
        **os.environ,
        VARIABLE: msgspec.json.encode(run).decode(),
        "CFS_ALL_CASES": "1",
        "CFS_FULL_SIZE": "1" * is_full,
        "PYTEST_ADDOPTS": "",  # it could deselect tests, which the record would not show
    }
    plugin = "-o", f"pythonpath={TOP}", "-p", "tools.acceptance.recorder"
    command = sys.executable, "-m", "pytest", *plugin, "--continue-on-collection-errors", *options
    subprocess.call(command, cwd=top, env=environment)  # noqa: S603 - no shell
    if not tree.is_unchanged(top, run.tree):
        raise BuildError("the tree changed while the tests ran; see git status, and start again")
