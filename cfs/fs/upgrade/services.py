"""Moves this machine's services to a version, and notices when they or its mounts restart.

A restart needs nothing from the running version: systemd kills a process that does not stop.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from cfs.core.errors import Refused
from cfs.fs.node import processes
from cfs.fs.node.processes import ProcessError
from cfs.fs.upgrade import mounts
from cfs.fs.upgrade.packages import version_of
from cfs.fs.upgrade.programs import run, unit_property

NODE_UNITS = ("cfs-meta.service", "cfs-storage.service")
"""The systemd units that an upgrade restarts first, because the others are their clients."""
MOUNT_UNIT = "cfs-mount.service"
AGENT_UNIT = "cfs-upgrade.service"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Services:
    """The CFS processes of this machine. Methods block, and raise CfsError or OSError."""

    def units(self) -> tuple[str, ...]:
        """Return the services that run `cfs serve`, except the agent, in restart order.

        A unit that runs another command, such as a backup, may end at any time.
        """
        listed = run("systemctl", "list-units", "--plain", "--no-legend", "cfs-*.service")
        names = {line.split()[0] for line in listed.splitlines()} - {AGENT_UNIT, MOUNT_UNIT}
        servers = {pid for pid, words in processes.command_lines() if b"serve" in words}
        ours = [
            unit
            for unit, pid in _main_pids(names).items()
            if pid and (unit in NODE_UNITS or (pid in servers and version_of(pid)))
        ]
        return tuple(sorted(ours, key=lambda unit: (unit not in NODE_UNITS, unit)))

    def require_version(self, version: str) -> None:
        """Raise Refused unless everything runs the version to which a rollback would return."""
        for name, pid in _processes(self.units()).items():
            if version_of(pid) != version:
                raise Refused(
                    f"{name} does not run the installed version {version}; restart or remount it"
                )

    def restart(self, unit: str, version: str, timeout_s: float) -> None:
        """Restart a service unless it already runs `version`, and wait until it is ready."""
        verb = "start" if version_of(_main_pids([unit])[unit]) == version else "restart"
        try:
            run("systemctl", verb, "--", unit, timeout_s=timeout_s)
        except ProcessError:
            raise ProcessError(f"{unit} did not start; see 'journalctl -u {unit}' there") from None

    def require_mount_unit(self, version: str) -> None:
        """Raise ProcessError if another release is about to mount, and so had no handover."""
        if version_of(_main_pids([MOUNT_UNIT])[MOUNT_UNIT]) not in ("", version):
            raise ProcessError(f"{MOUNT_UNIT} is still starting; see 'systemctl status cfs-mount'")

    def instances(self, units: Iterable[str]) -> dict[str, str]:
        """Identify the process of each running service and mount; a restart changes the value."""
        boot = BOOT_ID.read_text().strip()
        return {
            name: f"{boot} {pid} {started}"
            for name, pid in _processes(units).items()
            if (started := processes.start_time(pid))
        }


def _processes(units: Iterable[str]) -> dict[str, int]:
    return _main_pids(units) | {f"the mount at {d.mountpoint}": d.pid for d in mounts.serving()}


def _main_pids(units: Iterable[str]) -> dict[str, int]:
    return {unit: int(unit_property(unit, "MainPID")) for unit in units}
