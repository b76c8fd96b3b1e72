"""`cfs remount`: give a live mount to a new daemon, as after an upgrade; open files stay open.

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
from cfs.cli.location import Beside
from cfs.cli.output.report import Json, report
from cfs.core.api.cluster import Role
from cfs.core.errors import Refused
from cfs.fs.gateway import supervisor
from cfs.fs.node import processes
from cfs.fs.node.daemons import Daemon, daemons

PATIENCE_S = 180.0
"""Everything written is committed before the daemon lets go."""
END_S = 20.0
"""What the old daemon may take to end once the new one serves."""


def remount(
    mountpoint: Annotated[Path, typer.Argument(help="Where it is mounted.", parser=Path)],
    as_json: Json = False,  # noqa: FBT002
    _cluster: Beside = None,
) -> None:
    """Replace the daemon of a mount by a new one; programs go on, open files and locks stay.

    The new daemon is of the version installed now, and reads the configuration anew. When it cannot
    take the mount over, the old one goes on. It stays in the systemd unit of the old one.
    """
    found = daemons(mountpoint)
    if not found:
        raise Refused(f"no daemon serves {mountpoint}; see 'cfs mount --help'")
    old = found[0]
    new = _replace(old)
    deadline = time.monotonic() + END_S
    while processes.alive(old.pid) and time.monotonic() < deadline:
        time.sleep(0.02)
    said = f"{mountpoint} is served by process {new} now, no longer by {old.pid}"
    report("remounted", said, as_json=as_json, mountpoint=mountpoint, process=new, before=old.pid)


def _replace(old: Daemon) -> int:
    """Start the successor in the unit of the old daemon, and return its pid."""
    if os.environ.get("MAINPID") == str(old.pid):  # this is the reload, with the service's output
        return _start_successor(old, None)
    unit, own_unit = units.unit_of(old.pid), units.unit_of(os.getpid())
    # a remount by an earlier release has left the main process of cfs-mount in a login session
    service = unit or f"{units.UNITS[Role.CLIENT]}.service"
    if service != own_unit and units.reloads_by_remount(service, old.pid):
        return units.reload(service)
    if unit and unit != own_unit:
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
    address = processes.environment_of(old.pid).get(supervisor.VARIABLE, "")
    return processes.start(
        arguments, old.directory, output, patience_s=PATIENCE_S,
        environment={supervisor.VARIABLE: address},
    )  # fmt: skip
