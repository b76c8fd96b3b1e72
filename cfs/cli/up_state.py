"""Tells the processes of a `cfs up` state directory from those that only seem to belong to it.

A copy of a running cluster's state has pid files that name the processes of the original.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cfs.core.errors import CfsError, Refused
from cfs.fs.console import launcher
from cfs.fs.display.escaping import quoted
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.address import is_free
from cfs.fs.node.configuration import FILE_NAME

CONSOLE = f"admin/{launcher.RUN_DIRECTORY}"


def original_of(state: Path, name: str) -> Path | None:
    """Return the other state directory whose process a copied pid file names, if there is one.

    A directory that was moved has no original, and keeps its processes.
    """
    pid = processes.running(state / name)
    for server, directory in _servers() if pid else ():
        original = directory.parent / name
        with suppress(OSError):
            if server == pid == processes.running(original) and not original.samefile(state / name):
                return directory.parent
    return None


def require_no_original(state: Path) -> None:
    """Raise Refused if this is a copy of a running cluster, with the same ports and identities."""
    for name in (*sorted(file.parent.name for file in state.glob(f"*/{FILE_NAME}")), CONSOLE):
        if original := original_of(state, name) or _restarted_original(state / name):
            raise Refused(
                f"{state} is a copy of {original}, which is running: use that directory with "
                f"--state, or first run 'cfs down --state {quoted(original)}'"
            )


def _restarted_original(node: Path) -> Path | None:
    """Return the other state directory from which a stopped node runs and occupies its port."""
    if processes.running(node) is not None:
        return None
    try:
        member = NodeDirectory(node).membership()
    except (CfsError, OSError):  # the start of the node reports it
        return None
    if not member.port or is_free((member.host, member.port)):
        return None
    for _, other in _servers():
        with suppress(CfsError, OSError):
            is_twin = other.name == node.name and NodeDirectory(other).membership() == member
            if is_twin and not other.samefile(node):
                return other.parent
    return None


def _servers() -> Iterator[tuple[int, Path]]:
    """Yield the pid and the `--dir` of each node, gateway, console and mount daemon."""
    for pid, words in processes.command_lines():
        if b"--dir" in words[:-1] and (
            b"serve" in words or {b"mount", b"--foreground"} <= {*words}
        ):
            directory = Path(os.fsdecode(words[words.index(b"--dir") + 1]))
            if directory.is_absolute():  # as `cfs up` writes it
                yield pid, directory
