"""Tells the processes of a `cfs up` state directory from those that only seem to belong to it.

A copy of a running cluster's state has pid files that name the processes of the original. The
processes of a state that was removed or moved still name its former path.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cfs.core.errors import CfsError, Refused
from cfs.fs.console import launcher
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse.mount_table import resolved
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.address import is_free
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.daemons import Daemon, all_daemons, is_connected, is_local, was_revived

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


def require_no_orphans(state: Path) -> None:
    """Raise Refused if processes have outlived their directories here; they still write there."""
    here = Path(resolved(state))
    unclaimed = {
        pid: directory
        for pid, directory in _servers()
        if directory.name != "admin"  # the console's pid file is elsewhere
        and is_local(pid)
        and Path(resolved(directory.parent)) == here
        and processes.running(directory) is None
    }
    mounts = [daemon for daemon in all_daemons() if daemon.pid in unclaimed]
    is_removed = not all((directory / FILE_NAME).exists() for directory in unclaimed.values())
    if is_removed or any(map(_has_lost_its_pid_file, mounts)):
        steps = [f"cfs umount --force {quoted(daemon.mountpoint)}" for daemon in mounts]
        if nodes := sorted(unclaimed.keys() - {daemon.pid for daemon in mounts}):
            steps.append(f"kill {' '.join(map(str, nodes))}")
        raise Refused(
            f"processes still run whose directories in {state} were removed or moved: if the state "
            f"was moved, run cfs down with its new path; otherwise run '{'; '.join(steps)}'"
        )


def _has_lost_its_pid_file(daemon: Daemon) -> bool:
    """Return whether a daemon serves without a pid file, which only a successor may do."""
    is_successor = daemon.has("--take-over") or was_revived(daemon)
    return not is_successor and is_connected(daemon.pid) and not processes.running(daemon.directory)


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
