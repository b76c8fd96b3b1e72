"""Moves this machine's mounts to a version, and notices when they fail.

An upgrade only hands mounts over. A rollback cannot rely on the daemon that is on trial, so it
escalates until the old release serves the mount:

1. A handover, which loses nothing.
2. The daemon is killed, and the one that its keeper starts hands over. Unsynced changes are lost.
3. Daemon and keeper are killed, and the old release mounts again. Open files are lost too.

A handover also fails while the cluster is down. Nothing is killed then, because the daemon may
still store its dirty data. The agent itself never accesses a mount, which may hang. Any user can
give a process the command line of a mount daemon, so only root's daemons count.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from cfs.fs.gateway.fuse.attachment import KERNEL_FLAGS, abort
from cfs.fs.gateway.fuse.mount_table import KIND, Mount, mount_at, stack
from cfs.fs.gateway.unstored_query import query_unstored
from cfs.fs.node import control_groups, processes
from cfs.fs.node.daemons import Daemon, all_daemons, daemons, is_local, is_own, keeper_of
from cfs.fs.node.processes import ProcessError
from cfs.fs.upgrade import mount_probe
from cfs.fs.upgrade.packages import program_of, version_of
from cfs.fs.upgrade.programs import run, unit_property
from cfs.net.log import LOG

HANDOVER_S = 120.0
"""The timeout of a handover during a rollback."""
PROBE_S = 90.0
REVIVAL_S = 45.0
"""How long a rollback waits for the keeper's next daemon."""
EXIT_S = 10.0
MOUNT_S = 300.0
HANG_S = 70.0
"""How long a system call on a mount may take. A working daemon fails it after 60 s."""
POLL_S = 0.2


class Known(msgspec.Struct, frozen=True, kw_only=True):
    """How to make a mount again without its daemon."""

    point: str
    directory: str
    arguments: tuple[str, ...]
    """The arguments of a `cfs mount` in the background."""
    kernel_flags: tuple[str, ...] = ()
    unit: str = ""
    """The systemd service or mount unit whose start makes this mount, if there is one."""


class Mounts:
    """Root's CFS mounts on this machine. Methods block, and raise CfsError or OSError."""

    def __init__(self) -> None:
        self._calls: dict[str, tuple[subprocess.Popen[bytes], float]] = {}
        """The last test call on each mount, and when it began."""

    def describe(self) -> tuple[Known, ...]:
        """Return the mounts that have a daemon."""
        return tuple(
            _describe(daemon, mount)
            for daemon in serving()
            if (mount := _cfs_mount(daemon.mountpoint))
        )

    def probe(self, version: str, timeout_s: float) -> None:
        """Test a release's mount daemon, if it will take over a mount on this machine."""
        found = serving()
        if found and not any(daemon.has("--exclusive") for daemon in found):
            mount_probe.probe(program_of(version), found[0].directory, timeout_s)

    def hand_over(self, version: str, timeout_s: float) -> None:
        """Hand every mount over to a release. A failed handover leaves the old daemon serving."""
        for daemon in serving():
            if version_of(daemon.pid) != version:
                run(program_of(version), "remount", "--", daemon.mountpoint, timeout_s=timeout_s)

    def errors(self) -> str:
        """Describe a mount that hangs or has returned I/O errors; empty if there is none."""
        for daemon in serving():
            report = query_unstored(daemon.directory)
            if report is None or self._hangs(daemon.mountpoint):
                return f"the mount at {daemon.mountpoint} does not respond"
            if report.io_errors:
                return f"the mount at {daemon.mountpoint} returned {report.io_errors} I/O errors"
        return ""

    def to_restore(self, known: Iterable[Known]) -> list[Known]:
        """Return the present mounts, and the known ones that were not unmounted on purpose."""
        wanted = [m for m in known if _cfs_mount(m.point) or _is_wanted(m.unit)]
        return list({mount.point: mount for mount in (*self.describe(), *wanted)}.values())

    def restore(self, mount: Known, version: str, on_kill: Callable[[], None]) -> None:
        """Make an older release serve a mount. `on_kill` is called before a daemon is killed."""
        if _try_handover(mount, version):
            return
        if _daemons_at(mount) or keeper_of(Path(mount.point)):
            self._require_cluster(mount, version)
            if _try_handover(mount, version):  # the cluster may only just have come back
                return
            on_kill()
            if _revive(mount) and _try_handover(mount, version):
                return
        if _cfs_mount(mount.point):
            on_kill()
        _mount_again(mount, version)

    def _require_cluster(self, mount: Known, version: str) -> None:
        """Raise ProcessError if the cluster, and not the mount's daemon, may be at fault."""
        if "--exclusive" not in mount.arguments:
            mount_probe.probe(program_of(version), Path(mount.directory), PROBE_S)
        elif (report := query_unstored(Path(mount.directory))) is not None and report.cause:
            raise ProcessError(f"the mount at {mount.point} has no cluster: {report.cause}")

    def _hangs(self, point: str) -> bool:
        """Keep one statfs(2) in flight in a child, and return whether it has taken too long."""
        call, began = self._calls.get(point, (None, 0.0))
        if call is not None and call.poll() is None:
            return time.monotonic() > began + HANG_S
        command, quiet = ["stat", "--file-system", "--", point], subprocess.DEVNULL
        call = subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=quiet)  # noqa: S603
        self._calls[point] = call, time.monotonic()
        return False


def serving() -> list[Daemon]:
    """Return root's CFS mount daemons. Other file systems have similar command lines."""
    return [
        daemon
        for daemon in all_daemons()
        if is_own(daemon.pid)
        and daemon.mountpoint != str(mount_probe.MOUNT_POINT)
        and (version_of(daemon.pid) or any(m.kind == KIND for m in stack(daemon.mountpoint)))
    ]


def _cfs_mount(point: str) -> Mount | None:
    mount = mount_at(point)
    return mount if mount is not None and mount.kind == KIND else None


def _describe(daemon: Daemon, mount: Mount) -> Known:
    arguments = [word for word in daemon.arguments if word not in ("--foreground", "--take-over")]
    if "ro" in mount.flags and "--read-only" not in arguments:
        arguments.insert(1, "--read-only")
    unit = control_groups.unit_of(daemon.pid)
    if unit.endswith(".service") and unit_property(unit, "MainPID") != str(daemon.pid):
        unit = ""  # such as cron.service, whose restart would mount nothing
    return Known(
        point=daemon.mountpoint,
        directory=str(daemon.directory),
        arguments=tuple(arguments),
        kernel_flags=tuple(flag for flag in mount.flags if flag in KERNEL_FLAGS),
        unit=unit,
    )


def _is_wanted(unit: str) -> bool:
    """Return whether a unit runs, is starting or has failed, as after a boot into a bad release."""
    return bool(unit) and unit_property(unit, "ActiveState") not in ("inactive", "deactivating")


def _daemons_at(mount: Known) -> list[Daemon]:
    return [daemon for daemon in serving() if daemon.mountpoint == mount.point]


def _try_handover(mount: Known, version: str) -> bool:
    """Hand a mount over if that is necessary; return whether the release serves it now."""

    def is_done() -> bool:
        return {version_of(daemon.pid) for daemon in _daemons_at(mount)} == {version}

    if is_done():
        return True
    if not _daemons_at(mount) or query_unstored(Path(mount.directory)) is None:
        return False
    try:
        run(program_of(version), "remount", "--", mount.point, timeout_s=HANDOVER_S)
    except ProcessError as error:
        LOG.warning("upgrade_handover_failed", mountpoint=mount.point, error=str(error))
    return is_done()


def _revive(mount: Known) -> bool:
    """Kill a mount's daemon, and return whether its keeper has started another."""
    point, killed = Path(mount.point), [daemon.pid for daemon in _daemons_at(mount)]
    LOG.warning("upgrade_mount_killed", mountpoint=mount.point, pids=killed)
    _kill(killed)
    deadline = time.monotonic() + REVIVAL_S
    while keeper_of(point) is not None and time.monotonic() < deadline:
        if processes.running(Path(mount.directory)) not in (None, *killed):
            return True
        time.sleep(POLL_S)
    return False


def _mount_again(mount: Known, version: str) -> None:
    """End a mount's processes and its connection, and mount with the given release."""
    LOG.warning("upgrade_mount_replaced", mountpoint=mount.point)
    point = Path(mount.point)
    _kill(filter(None, [keeper_of(point)]))
    _kill(daemon.pid for daemon in daemons(point) if is_local(daemon.pid))
    if dead := _cfs_mount(mount.point):
        abort(dead.device)  # not detached: programs must not write into the bare directory
    if mount.unit and unit_property(mount.unit, "Transient") == "no":
        run("systemctl", "restart", "--", mount.unit, timeout_s=MOUNT_S)
    else:  # in a scope of its own, or the daemon would end with the agent's service
        options = {"CFS_MOUNT_OPTIONS": ",".join(mount.kernel_flags)}
        scope = ("systemd-run", "--quiet", "--scope")
        run(
            *scope,
            program_of(version),
            *mount.arguments,
            timeout_s=MOUNT_S,
            env=os.environ | options,
        )


def _kill(pids: Iterable[int]) -> None:
    """Send SIGKILL, and wait for the exits. A daemon may linger until its connection is aborted."""
    killed = list(pids)
    for pid in killed:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    deadline = time.monotonic() + EXIT_S
    while any(map(processes.alive, killed)) and time.monotonic() < deadline:
        time.sleep(POLL_S)
