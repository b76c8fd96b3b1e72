"""Guards a `cfs up` state directory against other commands, and against foreign processes.

A copy of a running cluster's state has pid files that name the processes of the original. The
processes of a state that was removed or moved still name its former path.
"""

from __future__ import annotations

import fcntl
import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import typer

from cfs.core.errors import CfsError, Refused
from cfs.fs.console import launcher
from cfs.fs.disk.whole import make_directory, write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse.mount_table import resolved
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.address import is_free
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.daemons import Daemon, all_daemons, is_connected, is_local, was_revived
from cfs.fs.node.process import configuration_of

CONSOLE = f"admin/{launcher.RUN_DIRECTORY}"
PLACE_FILE = "admin/place"
TURN_S = 600.0
"""How long to wait for another `cfs up`, whose own waits add up to several minutes."""
_POLL_S = 0.1
_MEMBER = re.compile(r"(meta|storage)\d+|client|gateway")
_MEMBER_FILES = (
    *(FILE_NAME, processes.PID_FILE, "map", "moves", "resolved", "access"),
    *("disks", "disks.json", "ports.json", "s3"),
)
"""Files that a member replaces in its directory, and whose names a user may have chosen too."""


@contextmanager
def locked(state: Path) -> Iterator[None]:
    """Keep other `cfs up` and `cfs down` commands out of a state. Raises Refused, OSError.

    The directories that are created for the lock are removed again if they stay empty.
    """
    missing = [path for path in (state, *state.parents) if not os.path.lexists(path)]
    deadline, has_told = time.monotonic() + TURN_S, False
    while (lock := _try_lock(state)) is None:
        if time.monotonic() > deadline:
            raise Refused(
                f"another cfs up or cfs down still works on {state}; end it, or try again later"
            )
        if not has_told:
            typer.echo(f"waiting for another cfs up or cfs down on {state}", err=True)
            has_told = True
        time.sleep(_POLL_S)
    try:
        yield
    finally:
        with suppress(OSError):
            for path in missing:
                path.rmdir()
        os.close(lock)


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
    """Raise Refused if this is a copy of a cluster that is running, or has the same disks."""
    for name in (*sorted(file.parent.name for file in state.glob(f"*/{FILE_NAME}")), CONSOLE):
        if original := original_of(state, name) or _restarted_original(state / name):
            raise Refused(
                f"{state} is a copy of {original}, which is running: use that directory with "
                f"--state, or first run 'cfs down --state {quoted(original)}'"
            )
    with suppress(OSError):
        original = Path(os.fsdecode((state / PLACE_FILE).read_bytes()))
        if not original.samefile(state) and (shared := _disks(original) & _disks(state)):
            raise Refused(
                f"{state} is a copy of {original}, and would delete its newer files from the disk "
                f"{min(shared)}: use the original with --state; to give up those files, delete the "
                "original first"
            )


def note_place(state: Path) -> None:
    """Record where the cluster runs, so that a copy of its state knows the original."""
    file, place = state / PLACE_FILE, os.fsencode(resolved(state))
    with suppress(OSError):  # the start of the nodes reports a full or failed disk
        if file.parent.exists() and not (file.exists() and file.read_bytes() == place):
            write_whole(file, place, mode=0o644)


def require_not_installed(state: Path) -> None:
    """Raise Refused if a directory has the nodes of an installed cluster."""
    if any((state / role / FILE_NAME).exists() for role in ("meta", "storage")):
        raise Refused(f"{state} holds an installed cluster: use systemctl, or another --state")


def _disks(state: Path) -> set[str]:
    """Return the configured disks of a state's storage nodes."""
    disks: set[str] = set()
    for file in state.glob(f"storage*/{FILE_NAME}"):
        with suppress(CfsError):  # the start of the node reports it
            disks |= {
                resolved(file.parent / d) for d in configuration_of(file.parent).storage.disks
            }
    return disks


def require_not_elsewhere(state: Path) -> None:
    """Raise ProcessError if the cluster runs in another container, where its pids belong."""
    for file in sorted(state.glob(f"*/{FILE_NAME}")):
        processes.require_not_elsewhere(file.parent)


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


def require_no_clash(state: Path) -> None:
    """Raise Refused if a new cluster would overwrite a user's file, or meet another's nodes."""
    for directory in sorted(path for path in state.iterdir() if _MEMBER.fullmatch(path.name)):
        if directory.name not in ("meta1", "client") and (directory / "identity").exists():
            raise Refused(
                f"{directory} belongs to a cluster whose meta1 and admin are missing: put them "
                "back or restore the metadata, or choose another --state"
            )
        if any(os.path.lexists(directory / mark) for mark in ("identity", "genesis")):
            continue
        for file in filter(os.path.lexists, (directory / name for name in _MEMBER_FILES)):
            raise Refused(
                f"the new cluster would overwrite {file}: move it away, or choose another --state"
            )


def ownership_warnings(state: Path) -> list[str]:
    """Warn root that it starts a user's cluster, and that user of the files that root has left."""
    members = [file.parent for file in sorted(state.glob(f"*/{FILE_NAME}"))]
    owner = (state / "admin").stat().st_uid if state / "admin" in members else 0
    if owner and not os.geteuid():
        problem = f"the cluster belongs to user {owner}, who cannot read the files that root writes"
        when = "before that user starts it again, run"
    elif os.geteuid() and any(map(_has_files_of_root, members)):
        problem, when, owner = f"root has left files in {state}", "run", os.geteuid()
    else:
        return []
    down = f"sudo cfs down --state {quoted(state)}"
    # The user can rewrite cfs.toml, so root must not be told to transfer the paths in it.
    chown = f"sudo chown -R {owner} {' '.join(map(quoted, members))}"
    return [f"{problem}: {when} '{down}; {chown}', with each --disk added"]


def _has_files_of_root(member: Path) -> bool:
    try:
        closed = [path for path in member.iterdir() if not os.access(path, os.R_OK)]
        return any(path.is_file() and not path.stat().st_uid for path in closed)
    except OSError:  # the start of the node reports it
        return False


def _try_lock(state: Path) -> int | None:
    """Return a descriptor that locks the state directory, or None if another command has it."""
    if not state.exists():
        make_directory(state, mode=0o777)
    with ExitStack() as opened, suppress(BlockingIOError, FileNotFoundError):
        lock = os.open(state, os.O_RDONLY | os.O_DIRECTORY)
        opened.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(lock), state.stat()):  # the last holder may have removed it
            opened.pop_all()
            return lock
    return None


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
