"""`cfs down`: unmount and stop the cluster that `cfs up` started."""

from __future__ import annotations

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cfs.cli import up_state
from cfs.cli.commands.umount import await_revival, clear_dead
from cfs.cli.location import ExistingState
from cfs.cli.output.report import Json, report
from cfs.cli.serving import last_mountpoint
from cfs.core.errors import CfsError, Refused
from cfs.fs.console import launcher
from cfs.fs.gateway.fuse import user_table
from cfs.fs.gateway.fuse.attachment import detach
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.daemons import is_foreign
from cfs.fs.node.discovery import STATE

CLIENT_S = 60.0
NODE_S = 15.0


def down(
    state: ExistingState = STATE,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Unmount and stop the cluster that `cfs up` started.

    The data is kept, and `cfs up` starts the cluster again. The command fails if a mount could not
    store all its dirty data.
    """
    names = sorted(p.parent.name for p in state.glob(f"*/{FILE_NAME}"))
    closed = [p for p in state.glob("*") if p.is_dir() and not os.access(p, os.R_OK | os.X_OK)]
    if not names and closed:
        raise Refused(f"{state} holds a cluster of another user: use sudo")
    names = [name for name in names if not up_state.original_of(state, name)]
    if not up_state.original_of(state, up_state.CONSOLE):
        launcher.stop(state / "admin")
    clients = [n for n in names if n.startswith(("client", "gateway"))]
    nodes = [n for n in names if n not in clients]
    for name in clients:
        if (point := _mountpoint(state / name)) is not None:
            await_revival(point)
    # List them first: an idle mount daemon exits when it is detached, and must be reported too.
    stopped = [name for name in clients if processes.running(state / name) is not None]
    for name in stopped:
        _detach(state / name)
    _stop_all(state, clients, CLIENT_S)
    for name in clients:
        _clear(state / name)
    failures = [f"{name}: {why}" for name in stopped if (why := processes.failure(state / name))]
    for prefix in ("storage", "meta"):
        stopped += _stop_all(state, [n for n in nodes if n.startswith(prefix)], NODE_S)
    message = f"stopped {', '.join(stopped)}" if stopped else "nothing was running"
    report("stopped", message, as_json=as_json, names=stopped)
    if failures:
        raise CfsError(f"some data written to the mount may not be stored: {'; '.join(failures)}")


def _stop_all(state: Path, names: list[str], timeout_s: float) -> list[str]:
    """Stop the named processes in parallel, and return the names of those that were running."""
    with ThreadPoolExecutor(max(1, len(names))) as pool:
        ran = pool.map(lambda name: processes.stop(state / name, timeout_s=timeout_s), names)
        return [name for name, was_running in zip(names, ran, strict=True) if was_running]


def _detach(client: Path) -> None:
    """Unmount a client's mount if it is idle; a busy mount ends with its daemon."""
    point = _mountpoint(client)
    if point is not None:
        with contextlib.suppress(OSError, Refused):
            detach(str(point))


def _clear(client: Path) -> None:
    """Remove the dead mount that a client's daemon left behind."""
    point = _mountpoint(client)
    if point is not None:
        await_revival(point, 0)  # a daemon that ignored SIGTERM was killed
        clear_dead(point)


def _mountpoint(client: Path) -> Path | None:
    """Return a client's mount point, or None if it is unmounted or covered by another mount."""
    point = last_mountpoint(client)
    mount = None if point is None else mount_at(point)
    if mount is None or is_foreign(mount, client):
        return None
    owner = user_table.client_of(mount.point)
    return point if owner is None or owner.resolve() == client.resolve() else None
