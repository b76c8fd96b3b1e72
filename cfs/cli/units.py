"""The systemd units of this machine's nodes and mounts: starting, finding and reloading them."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.output.report import report
from cfs.core.api.cluster import Role
from cfs.core.errors import Refused
from cfs.fs.disk.whole import make_directory, write_whole
from cfs.fs.node.control_groups import groups_of, unit_of
from cfs.fs.node.processes import ProcessError, failure

UNITS = {
    Role.META: "cfs-meta",
    Role.STORAGE: "cfs-storage",
    Role.CLIENT: "cfs-mount",
    Role.GATEWAY: "cfs-gateway",
}
SMB_UNIT = "cfs-smb-gateway"
"""Runs the same member as `cfs-gateway`. Starting either stops the other."""
DROP_INS = Path("/etc/systemd/system")
BASE_DIRECTORY = Path("/var/lib/cfs")
"""The parent of the per-role directories that the systemd units use.

These are `meta`, `storage`, `client` and `gateway`.
"""
Start = Annotated[bool, typer.Option("--start", help="Enable and start the systemd units.")]


def units_of(homes: dict[str, Path]) -> list[str]:
    """Return the systemd units that start these roles in these directories. Raises Refused."""
    for role, home in homes.items():
        if role not in UNITS or home.absolute() != BASE_DIRECTORY / role:
            raise Refused(
                f"no systemd unit starts a {role} in {home}: omit --start, or use "
                f"directories in {BASE_DIRECTORY} and the roles {', '.join(UNITS)}"
            )
    return [unit_for(Role(role)) for role in homes]


def unit_for(role: Role) -> str:
    """Return the systemd unit that runs a role on this machine."""
    return SMB_UNIT if role == Role.GATEWAY and _is_enabled(SMB_UNIT) else UNITS[role]


def may_run(role: Role, directory: Path) -> bool:
    """Return whether systemd has a unit for the node in a directory."""
    is_its_place = directory.absolute() == BASE_DIRECTORY / role
    return is_its_place and property_of(UNITS[role], "LoadState") == "loaded"


def start_command(role: Role, directory: Path) -> str:
    """Return the command with which the operator starts a stopped node."""
    if directory.absolute() == BASE_DIRECTORY / role and _is_enabled(UNITS[role]):
        return f"systemctl start {UNITS[role]}"
    return f"cfs serve {role} --dir {directory}"


def preset_options(unit: str, options: str) -> None:
    """Set a unit's options before `start`. Those from `systemctl edit` take precedence."""
    path = DROP_INS / f"{unit}.service.d" / "10-setup.conf"
    make_directory(path.parent, mode=0o755)
    write_whole(path, f'[Service]\nEnvironment="OPTIONS={options}"\n'.encode(), mode=0o644)


def start(units: list[str], *, as_json: bool = False) -> None:
    """Enable and start systemd units. Raises ProcessError.

    On return the nodes listen and the file system is mounted.
    """
    words = ["systemctl", "enable", "--now", *units]
    try:
        subprocess.run(words, check=True)  # noqa: S603 - uses root's PATH
    except (OSError, subprocess.CalledProcessError) as error:
        if all(property_of(unit, "LoadState") == "loaded" for unit in units):
            causes = "".join(
                f"{unit}: {why}; "
                for role, unit in UNITS.items()
                if unit in units and (why := failure(BASE_DIRECTORY / role))
            )
            advice = f"{causes}systemd keeps trying; see 'journalctl -u {' -u '.join(units)}'"
        else:
            advice = "install the units with cfs install-system-files"
        raise ProcessError(f"'{' '.join(words)}' failed ({error}); {advice}") from None
    message = f"started {', '.join(units)}, now and at every boot"
    report("started", message, as_json=as_json, units=units)


def reloads_by_remount(unit: str, pid: int) -> bool:
    """Return whether a unit has `pid` as its main process and runs `cfs remount` to reload."""
    return (
        unit.endswith(".service")
        and property_of(unit, "MainPID") == str(pid)
        and " remount " in property_of(unit, "ExecReload")
    )


def reload(unit: str) -> int:
    """Reload a service and return its main process. Raises ProcessError if that is the old one."""
    before = property_of(unit, "MainPID")
    done = _systemctl("reload", "--", unit)
    after = property_of(unit, "MainPID")
    if done.returncode or after in {before, "0", ""}:
        raise ProcessError(
            f"'systemctl reload {unit}' did not replace process {before}; "
            f"see 'journalctl -u {unit}'"
        )
    return int(after)


def enter_unit_of(pid: int) -> None:
    """Move this process, and so its later children, into the control groups of another process."""
    for hierarchy, group in groups_of(pid).items():
        try:
            (hierarchy / group.lstrip("/") / "cgroup.procs").write_text(str(os.getpid()))
        except OSError as error:
            typer.echo(
                f"! the new daemon runs outside of {unit_of(pid) or group} ({error.strerror}), and "
                "may be stopped early at a shutdown; restart that unit when you can",
                err=True,
            )
            return


def property_of(unit: str, name: str) -> str:
    """Return a unit's property as systemd has loaded it, or "" if that is unknown."""
    try:
        return _systemctl("show", "--value", f"--property={name}", "--", unit).stdout.strip()
    except OSError:
        return ""


def _is_enabled(unit: str) -> bool:
    return property_of(unit, "UnitFileState") == "enabled"


def _systemctl(*words: str) -> subprocess.CompletedProcess[str]:
    command = ["systemctl", *words]
    return subprocess.run(command, check=False, capture_output=True, text=True, errors="replace")  # noqa: S603
