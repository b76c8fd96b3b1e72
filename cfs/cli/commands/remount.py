"""`cfs remount`: hand a live mount over to a new daemon, keeping files open.

The successor must live where the old daemon did, not in the login session that typed the command:
systemd ends a session early in a shutdown. A service that reloads by `cfs remount` is therefore
asked to start the successor itself. In any other unit, such as that of a line of fstab, the
successor is started in the old daemon's control group and with its limit on open files.
"""

from __future__ import annotations

import contextlib
import os
import resource
import time
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import units
from cfs.cli.commands.umount import await_revival
from cfs.cli.location import ImpliedByPath
from cfs.cli.output.report import Json, report
from cfs.core.api.cluster import Role
from cfs.core.errors import Refused
from cfs.fs.gateway import supervisor
from cfs.fs.gateway.fuse.kernel.keeper import OUTAGE_S
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.node import processes
from cfs.fs.node.control_groups import unit_of
from cfs.fs.node.daemons import Daemon, daemons, is_foreign, is_own
from cfs.net import native

HANDOVER_TIMEOUT_S = 180.0
"""Timeout of a mount handover, during which the old daemon commits all dirty data."""
END_S = 20.0
"""How long to wait for the old daemon to exit after a mount handover."""


def remount(
    mountpoint: Annotated[Path, typer.Argument(help="The mount point.", parser=Path)],
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Restart a mount's daemon without unmounting.

    Use this after upgrading CFS or editing cfs.toml. Programs keep running, and keep their open
    files and locks. If the new daemon cannot take over, the old one continues. The new daemon runs
    in the same systemd unit.
    """
    await_revival(mountpoint, OUTAGE_S)
    serving = daemons(mountpoint)
    if not serving:
        raise Refused(f"no daemon serves {mountpoint}; see 'cfs mount --help'")
    top = mount_at(mountpoint)  # the daemon of a lazily unmounted file system may still run
    old = next((d for d in serving if top and not is_foreign(top, d.directory)), serving[0])
    if unit_of(os.getpid()).startswith("cfs-") and not is_own(old.pid):
        # The successor would run as root with arguments that another user has chosen.
        raise Refused(f"process {old.pid} is not root's daemon of {mountpoint}; see 'ps {old.pid}'")
    new = _replace(old)
    deadline = time.monotonic() + END_S
    while processes.alive(old.pid) and time.monotonic() < deadline:
        time.sleep(0.02)
    message = f"{mountpoint} is served by process {new} now, no longer by {old.pid}"
    report(
        "remounted", message, as_json=as_json, mountpoint=mountpoint, process=new, before=old.pid
    )


def _replace(old: Daemon) -> int:
    """Start the new mount daemon in the old one's systemd unit, and return its pid."""
    if os.environ.get("MAINPID") == str(old.pid):  # this is the reload, with the service's output
        return _start_successor(old, None)
    unit, own_unit = unit_of(old.pid), unit_of(os.getpid())
    # a remount by an earlier release has left the main process of cfs-mount in a login session
    service = unit or f"{units.UNITS[Role.CLIENT]}.service"
    if service != own_unit and units.reloads_by_remount(service, old.pid):
        return units.reload(service)
    if unit != own_unit:
        units.enter_unit_of(old.pid)
    return _start_successor(old, old.directory / "log" / "mount.log")


def _start_successor(old: Daemon, output: Path | None) -> int:
    arguments = [word for word in old.arguments if word != "--take-over"]
    arguments.insert(1, "--take-over")
    if old.has("--wait"):
        at = arguments.index("--wait")
        del arguments[at : at + 2]
    with contextlib.suppress(OSError, ValueError):  # the successor inherits this process's limit
        limit = resource.prlimit(old.pid, resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, limit)
    inherited = processes.environment_of(old.pid)
    address = inherited.get(supervisor.VARIABLE, "")
    engine = os.environ.get(native.SWITCH) or inherited.get(native.SWITCH, "")
    return processes.start(
        arguments,
        old.directory,
        output,
        timeout_s=HANDOVER_TIMEOUT_S,
        environment={supervisor.VARIABLE: address, native.SWITCH: engine},
    )
