"""`cfs down`: unmount and stop the cluster that `cfs up` started."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress
from pathlib import Path

import typer

from cfs.cli import up_state
from cfs.cli.commands.umount import (
    FORCED_S,
    PROGRESS_POLL_S,
    await_revival,
    clear_dead,
    describe_unstored,
)
from cfs.cli.location import ExistingState
from cfs.cli.output.report import Json, report
from cfs.cli.serving import last_mountpoint
from cfs.core.errors import CfsError, Refused
from cfs.fs.console import launcher
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse import user_table
from cfs.fs.gateway.fuse.attachment import detach
from cfs.fs.gateway.fuse.loss_queries import saved_in
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.gateway.unstored_query import give_up, query_unstored
from cfs.fs.gateway.upload_meter import Progress
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.daemons import is_foreign
from cfs.fs.node.discovery import STATE

CLIENT_S = 60.0
"""How long a client may take to exit without storing anything."""
NODE_S = 15.0


def down(
    state: ExistingState = STATE,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Unmount and stop the cluster that `cfs up` started.

    The data is kept, and `cfs up` starts the cluster again. The command fails if a mount could not
    store all its dirty data. If that mount is still trying, the cluster keeps running.
    """
    if not any(state.glob(f"*/{FILE_NAME}")):
        if any(p.is_dir() and not os.access(p, os.R_OK | os.X_OK) for p in state.glob("*")):
            raise Refused(f"{state} holds a cluster of another user: use sudo")
        typer.echo(f"! {state} holds no cluster: give --state the same path as cfs up", err=True)
        stop_cluster(state, as_json=as_json)
        return
    with up_state.locked(state):
        up_state.require_not_installed(state)
        up_state.require_not_elsewhere(state)
        stop_cluster(state, as_json=as_json)


def stop_cluster(state: Path, *, as_json: bool, discard: bool = False) -> None:
    """Stop the processes of a state directory. Raises CfsError if a mount has unstored data.

    With `discard`, a mount that makes no progress saves that data in an archive, and is stopped.
    """
    names = sorted(p.parent.name for p in state.glob(f"*/{FILE_NAME}"))
    names = [name for name in names if not up_state.original_of(state, name)]
    if not up_state.original_of(state, up_state.CONSOLE):
        launcher.stop(state / "admin")
    clients = [state / name for name in names if name.startswith(("client", "gateway"))]
    mounted = [client for client in clients if _mountpoint(client) is not None]
    for point in filter(None, map(_mountpoint, mounted)):
        await_revival(point)
    # List them first: an idle mount daemon exits when it is detached, and must be reported too.
    running = [client for client in clients if processes.running(client) is not None]
    for client in running:
        _detach(client)
    discarded = {client: _stop_client(client, discard=discard) for client in clients}
    for client in clients:
        _clear(client)
    failures = [
        _describe_failure(client, why)
        for client in sorted({*mounted, *running})
        if (why := discarded[client] or processes.failure(client))
    ]
    stopped = [client.name for client in running]
    for prefix in ("storage", "meta"):
        nodes = [state / name for name in names if name.startswith(prefix)]
        with ThreadPoolExecutor(max(1, len(nodes))) as pool:
            ran = list(pool.map(partial(processes.stop, timeout_s=NODE_S), nodes))
        stopped += [node.name for node in compress(nodes, ran)]
    message = f"stopped {', '.join(stopped)}" if stopped else "nothing was running"
    report("stopped", message, as_json=as_json, names=stopped)
    for point in filter(None, (_mountpoint(state / name) for name in names)):
        advice = f"run cfs up, and then 'cfs umount {quoted(point)}'"
        typer.echo(f"! {point} is still mounted, and waits for the cluster: {advice}", err=True)
    if failures:
        raise CfsError(f"some data written to the mount may not be stored: {'; '.join(failures)}")


def _stop_client(client: Path, *, discard: bool) -> str:
    """Stop a client, which may take as long as it makes progress; describe any discarded data."""
    if (pid := processes.running(client)) is None:
        return ""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    deadline, progress, most = time.monotonic() + CLIENT_S, Progress(), 0
    point, has_told = last_mountpoint(client) or Path(), False
    while not processes.has_exited(client, pid, PROGRESS_POLL_S):
        unstored, now = query_unstored(client), time.monotonic()
        if unstored and not has_told:
            typer.echo(f"waiting until {describe_unstored(unstored, point)} is stored", err=True)
            has_told = True
        if unstored is not None and unstored.size > most:  # the kernel passes on its dirty pages
            deadline, progress, most = now + CLIENT_S, Progress(), unstored.size
        if unstored is not None and progress.advances(unstored, now):
            deadline = now + CLIENT_S
        if now > deadline and unstored and not discard:
            raise CfsError(
                f"the cluster keeps running, because {describe_unstored(unstored, point)} is not "
                "stored: cfs up starts any stopped nodes; otherwise see cfs status, or discard the "
                f"data with 'cfs umount --force {quoted(point)}'"
            )
        if now > deadline:
            lost = give_up(client)
            processes.stop(client, timeout_s=FORCED_S)
            return f"discarded {describe_unstored(lost, point)}" if lost else ""
    return ""


def _describe_failure(client: Path, why: str) -> str:
    saved = saved_in(client)
    return f"{client.name}: {why}" + (f" ({saved} holds archives of lost files)" if saved else "")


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
