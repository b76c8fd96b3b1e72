"""Moves this machine's services and mounts to a version, and notices when they fail.

Services restart; mounts are handed over with `cfs remount`, so programs keep their open files. Any
user can give a process the command line of a mount daemon, so only root's daemons count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

from cfs.core.errors import Refused
from cfs.fs.gateway.unstored import query_unstored
from cfs.fs.node import processes
from cfs.fs.node.daemons import Daemon, all_daemons, is_own
from cfs.fs.node.processes import ProcessError
from cfs.fs.upgrade import mount_probe
from cfs.fs.upgrade.packages import VERSIONS
from cfs.fs.upgrade.programs import run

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
            if pid and (unit in NODE_UNITS or (pid in servers and _version_of(pid)))
        ]
        return tuple(sorted(ours, key=lambda unit: (unit not in NODE_UNITS, unit)))

    def require_version(self, version: str) -> None:
        """Raise Refused unless everything runs the version to which a rollback would return."""
        for name, pid in _processes(self.units()).items():
            if _version_of(pid) != version:
                raise Refused(
                    f"{name} does not run the installed version {version}; restart or remount it"
                )

    def probe(self, version: str, timeout_s: float) -> None:
        """Test a new release's mount daemon, if it will take over a mount on this machine."""
        mounts = _mounts()
        if mounts and not any(daemon.has("--exclusive") for daemon in mounts):
            mount_probe.probe(VERSIONS / version / "bin/cfs", mounts[0].directory, timeout_s)

    def restart(self, unit: str, version: str, timeout_s: float) -> None:
        """Restart a service unless it already runs `version`, and wait until it is ready."""
        verb = "start" if _version_of(_main_pids([unit])[unit]) == version else "restart"
        try:
            run("systemctl", verb, "--", unit, timeout_s=timeout_s)
        except ProcessError:
            raise ProcessError(f"{unit} did not start; see 'journalctl -u {unit}' there") from None

    def remount(self, version: str, timeout_s: float) -> None:
        """Hand every live mount over to the mount daemon of the given CFS release.

        A failed handover leaves the old daemon serving.
        """
        for daemon in _mounts():
            if _version_of(daemon.pid) != version:
                program = VERSIONS / version / "bin/cfs"
                run(program, "remount", "--", daemon.mountpoint, timeout_s=timeout_s)
        if _version_of(_main_pids([MOUNT_UNIT])[MOUNT_UNIT]) not in ("", version):
            raise ProcessError(f"{MOUNT_UNIT} is still starting; see 'systemctl status cfs-mount'")

    def instances(self, units: Iterable[str]) -> dict[str, str]:
        """Identify the process of each running service and mount; a restart changes the value."""
        boot = BOOT_ID.read_text().strip()
        return {
            name: f"{boot} {pid} {started}"
            for name, pid in _processes(units).items()
            if (started := processes.start_time(pid))
        }

    def mount_errors(self) -> str:
        """Describe a mount whose daemon has returned I/O errors; empty if there is none."""
        for daemon in _mounts():
            report = query_unstored(daemon.directory)
            if report is None:
                return f"the mount at {daemon.mountpoint} does not respond"
            if report.io_errors:
                return f"the mount at {daemon.mountpoint} returned {report.io_errors} I/O errors"
        return ""


def _processes(units: Iterable[str]) -> dict[str, int]:
    return _main_pids(units) | {f"the mount at {d.mountpoint}": d.pid for d in _mounts()}


def _main_pids(units: Iterable[str]) -> dict[str, int]:
    show = ("systemctl", "show", "--value", "--property=MainPID", "--")
    return {unit: int(run(*show, unit)) for unit in units}


def _mounts() -> list[Daemon]:
    return [
        daemon
        for daemon in all_daemons()
        if is_own(daemon.pid) and daemon.mountpoint != str(mount_probe.MOUNT_POINT)
    ]


def _version_of(pid: int) -> str:
    """Return the packaged version that a process runs; empty for any other process."""
    with contextlib.suppress(OSError, ValueError):
        return Path(f"/proc/{pid}/exe").readlink().relative_to(VERSIONS.resolve()).parts[0]
    return ""
