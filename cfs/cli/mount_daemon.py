"""The daemon of a mount: assembles a client, a FUSE binding and the services beside them."""

from __future__ import annotations

import functools
import importlib
import math
import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from cfs.cli.embedded_s3 import EmbeddedGateway
from cfs.cli.mount_options import BINDINGS, Startup, View
from cfs.cli.serving import announce, serve_to_the_end
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_KEYS
from cfs.core.api.root import GetVolumeKeys
from cfs.core.api.volumes import path_of
from cfs.core.errors import DeadlineExceeded, FsError, Refused
from cfs.fs.client.files import Files
from cfs.fs.client.handover import ClientState
from cfs.fs.client.recovery_log import RecoveryLog
from cfs.fs.gateway.fuse.attachment import MountOptions, others_allowed
from cfs.fs.gateway.fuse.kernel import group_writes, keeper
from cfs.fs.gateway.fuse.kernel import mount as kernel_mount
from cfs.fs.gateway.fuse.kernel.handover import HandoverSocket, InheritedMount, take
from cfs.fs.gateway.fuse.kernel.metering import Meter
from cfs.fs.gateway.fuse.kernel.revival import KeeperLink, run_restarting
from cfs.fs.gateway.fuse.lost_found import LostFound
from cfs.fs.gateway.fuse.mount_table import mount_at, resolved
from cfs.fs.gateway.fuse.seal import seal
from cfs.fs.gateway.unstored import PROBE_S, UnstoredServer
from cfs.fs.metrics import mount as mount_metrics
from cfs.fs.node import last_session, processes
from cfs.fs.node.client_node import ClientNode
from cfs.fs.node.configuration import Configuration
from cfs.fs.node.discovery import mount_of
from cfs.fs.node.process import run_until_signal

HANDOVER_S = 200.0
"""How long the old daemon may take to hand over its mount and metrics address."""


def serve(
    directory: Path,
    point: str,
    view: View,
    startup: Startup,
    *,
    configuration: Configuration,
    arguments: list[str],
    binding: str,
    take_over: bool,
    metrics: str,
) -> None:
    """Serve a mount until it ends. `arguments` is the command line of a successor."""
    link = KeeperLink(Path(resolved(directory)), point, arguments)
    binding = "kernel" if link.is_revival else binding or configuration.client.binding
    inherits = take_over or link.is_revival
    metrics = metrics or configuration.metrics.listen
    meter = Meter()
    serve_mount = _load_binding(binding, directory, link, meter if metrics else None)
    taken: list[InheritedMount] = []
    no_limit = math.inf if binding == "kernel" else None  # pyfuse3 cannot release a killed caller

    async def adopt(node: ClientNode) -> ClientState:
        taken.append(await _inherit(directory, link, node.files.client.recovery_log))
        return taken[0].state.files

    async def run(nursery: trio.Nursery) -> None:
        nursery.start_soon(link.require_keeper)
        tasks: trio.Nursery = await nursery.start(run_restarting, link)
        # Inside another CFS mount, the immutable attribute would apply to every machine.
        if startup.seal and mount_at(point) is None and mount_of(Path(point)) is None:
            seal(point)
        node = ClientNode(directory, cache=view.cache)
        node.process.metrics = metrics
        await node.observe(
            tasks, functools.partial(mount_metrics.show, meter=meter),
            timeout_s=HANDOVER_S if inherits else 0,
        )  # fmt: skip
        reader = _is_reader(node, view)
        files = await node.start(
            tasks,
            functools.partial(adopt, node) if inherits else None,
            exclusive=view.exclusive,
            wait_s=keeper.OUTAGE_S if link.is_revival else startup.wait_s,
            call_s=configuration.client.timeout_s or no_limit,
        )
        files.client.session.predecessor = last_session.succeed(directory, files.client.session.id)
        if taken:
            root = taken[0].state.root
        else:
            root = await _root_of(files, view.subdir) if view.subdir else files.client.root
        options = _options(view, startup, _source(node, files), root, reader=reader)
        files.client.access_times.enabled = not (options.read_only or options.noatime)
        tasks.start_soon(files.client.ownership.salvage.run, LostFound(directory, root))
        desk = UnstoredServer(
            directory, files.client, root, probe=functools.partial(_probe, node),
            give_up=nursery.cancel_scope.cancel,
        )  # fmt: skip
        await tasks.start(desk.run)
        serve: Callable[..., Awaitable[None]] = functools.partial(
            serve_mount, files, point, options=options
        )
        if taken:
            serve = functools.partial(serve, taken=taken[0])
        on_ready = functools.partial(announce, directory, point, options.name)
        beside = EmbeddedGateway(node, directory)
        if not options.read_only and not options.exclusive:
            tasks.start_soon(beside.run)
        on_start = functools.partial(_claim_if_revived, directory, link)
        await serve_to_the_end(serve, on_ready, nursery.cancel_scope.cancel, on_start)
        await beside.stop()
        nursery.cancel_scope.cancel()

    run_until_signal(directory, run, name="client", claim=not inherits)


def _claim_if_revived(directory: Path, link: KeeperLink) -> None:
    """Write a new daemon's pid file, which commands take to mean that they may unmount.

    The keeper must have the connection back by then, or it would kill this daemon for that.
    """
    if link.is_revival:
        processes.claim(directory)


def _is_reader(node: ClientNode, view: View) -> bool:
    """Return whether the client may only read. Raises Refused if `view` needs more."""
    reader = node.process.member.role == Role.READER
    if reader and view.exclusive:
        raise Refused("this client may only read, so it cannot mount exclusively; omit --exclusive")
    return reader


def _source(node: ClientNode, files: Files) -> str:
    """Return the cluster's name and the path of the client's volume, as the mount table has them.

    Commands translate a path on the mount with it.
    """
    return f"cfs:{node.process.view.map.name}{path_of(files.client.volume_name).rstrip('/')}"


def _options(view: View, startup: Startup, source: str, root: int, *, reader: bool) -> MountOptions:
    """Return the options for the kernel and the binding; `reader` clients may not write."""
    subdir = view.subdir.strip("/")
    return MountOptions(
        allow_other=others_allowed(),
        read_only=view.read_only or reader,
        name=source + (f"/{subdir}" if subdir else ""),
        root=root,
        root_squash=view.root_squash,
        noatime=view.noatime,
        suid=view.suid,
        dev=view.dev,
        exclusive=view.exclusive,
        renumber=view.renumber,
        control=not view.no_control,
        group_writes=group_writes.VARIABLE in os.environ,
        kernel_flags=startup.kernel_flags(),
    )


async def _inherit(directory: Path, link: KeeperLink, log: RecoveryLog) -> InheritedMount:
    """Take the mount over from a dead daemon or from a live one."""
    if link.is_revival:
        return await link.recover(log)
    taken = await take(directory)
    link.inherit(log, taken)
    processes.claim(directory)
    return taken


async def _probe(node: ClientNode) -> None:
    """Send a test RPC to check that the cluster accepts this client; raise any error."""
    try:
        call = node.process.leader.call
        await call(ROOT_KEYS, GetVolumeKeys(), timeout_s=PROBE_S, attempt_s=PROBE_S / 3)
    except DeadlineExceeded as error:
        message = str(error).removeprefix("root.keys: ")
        raise DeadlineExceeded(message, **error.detail) from error


def _handover_socket(directory: Path) -> HandoverSocket:
    """Return the socket through which this daemon hands its mount over to a successor."""

    def leave(begin: Callable[[], None]) -> None:
        (directory / processes.PID_FILE).unlink(missing_ok=True)
        begin()
        os._exit(0)

    return HandoverSocket(directory, leave)


async def _root_of(files: Files, path: str) -> int:
    """Return the inode number of the directory given with --subdir. Raises Refused."""
    try:
        attr = await files.walk(path)
    except FsError as error:
        raise Refused(
            f"--subdir {path}: {os.strerror(error.errno)}; create it on a full mount first"
        ) from error
    if not stat.S_ISDIR(attr.mode):
        raise Refused(f"--subdir {path} is not a directory; choose one")
    return attr.ino


def _load_binding(
    binding: str, directory: Path, link: KeeperLink, meter: Meter | None
) -> Callable[..., Awaitable[None]]:
    """Return the serve function of a FUSE binding, importing only that binding.

    In a systemd service, the kernel binding returns in a child process; see `KeeperLink`.
    """
    if binding not in BINDINGS:
        raise Refused(f"{binding} is not a FUSE binding; choose {' or '.join(BINDINGS)}")
    if binding == "kernel":
        link.become_child()
        return functools.partial(
            kernel_mount.serve_mount, handover=_handover_socket(directory), keeper=link, meter=meter
        )
    module = importlib.import_module("cfs.fs.gateway.fuse.libfuse.mount")
    served: Callable[..., Awaitable[None]] = module.serve_mount
    return served
