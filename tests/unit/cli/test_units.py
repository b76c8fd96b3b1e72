"""The systemd units agree with the code, and the code behaves as systemd needs it to.

`tests/guests` runs the same under real systemd.
"""

import os
import subprocess
from pathlib import Path

import pytest
import trio
import trio.testing

from cfs.cli import mount_options, units
from cfs.cli.commands import mount, remount, umount
from cfs.cli.commands.system_files import SOURCES
from cfs.core.errors import DeadlineExceeded, Unavailable
from cfs.fs.client.limits import Limits
from cfs.fs.gateway.fuse import attachment
from cfs.fs.gateway.fuse.seal import seal
from cfs.fs.node import control_groups, process, s3_service, stopping
from cfs.fs.node.client_node import wait_for_cluster
from cfs.fs.node.daemons import Daemon


def settings(role):
    lines = (SOURCES / f"packaging/systemd/cfs-{role}.service").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))


@pytest.mark.parametrize(
    ("role", "longest_stop_s"),
    [
        ("meta", stopping.SIGNAL_DELAY_S + stopping.FLUSH_TIMEOUT_S + process.BEFORE_STOP_S),
        ("storage", stopping.SIGNAL_DELAY_S + stopping.FLUSH_TIMEOUT_S),
        ("gateway", s3_service.STOP_S + Limits().timeout_s),
        ("mount", umount.DISCONNECT_S + umount.STALL_TIMEOUT_S),
    ],
)
def test_units_wait_for_readiness_never_give_up_and_allow_a_whole_stop(role, longest_stop_s):
    unit = settings(role)
    assert (unit["Type"], unit["StartLimitIntervalSec"]) == ("notify", "0")
    assert int(unit["RestartSec"]) >= 1
    assert int(unit["TimeoutStopSec"]) > longest_stop_s


@pytest.mark.parametrize("role", ["meta", "mount", "gateway", "smb-gateway"])
def test_a_unit_with_several_processes_outlives_one_that_runs_out_of_memory(role):
    assert settings(role).get("OOMPolicy") == "continue"  # on cgroup v2, the default stops all


def test_the_mount_unit_seals_its_directory_and_allows_a_whole_start_and_reload():
    unit = settings("mount")
    startup = mount_options.parse(unit["Environment"].removeprefix("CFS_MOUNT_OPTIONS=")).startup
    assert startup.seal
    assert unit["ExecReload"].endswith("cfs remount /cfs")
    longest_s = max(startup.wait_s + mount.MOUNT_S, remount.HANDOVER_TIMEOUT_S + remount.END_S)
    assert int(unit["TimeoutStartSec"]) > longest_s


@pytest.mark.parametrize(
    ("error", "up_after_s", "ends_after_s"),
    [
        (Unavailable("no node listens"), 15, 15),
        (DeadlineExceeded("no leader"), 50, 50),
        (Unavailable("no node listens"), 1000, 60),
        (Unavailable("revoked", refused=True), 1000, 0),
        (DeadlineExceeded("too old", outdated=True), 1000, 0),
    ],
)
def test_a_mount_waits_for_a_late_cluster_unless_it_is_rejected(error, up_after_s, ends_after_s):
    async def probe():
        if trio.current_time() < up_after_s:
            raise error

    async def main():
        if up_after_s == ends_after_s:
            await wait_for_cluster(probe, 60)
        else:
            with pytest.raises(type(error)):
                await wait_for_cluster(probe, 60)
        assert trio.current_time() == pytest.approx(ends_after_s, abs=1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("group", "unit"),
    [
        ("/system.slice/cfs-mount.service", "cfs-mount.service"),
        ("/system.slice/srv-a\\x2db.mount", "srv-a\\x2db.mount"),
        ("/user.slice/user-0.slice/session-4.scope", ""),
        ("/user.slice/user-5.slice/user@5.service/app.slice/a.service", ""),
        ("/", ""),
    ],
)
def test_the_unit_of_a_process_is_found(monkeypatch, group, unit):
    monkeypatch.setattr(control_groups, "groups_of", lambda _: {control_groups.CGROUPS: group})
    assert control_groups.unit_of(1) == unit


@pytest.mark.parametrize(
    ("daemon_unit", "own_unit", "main_pid", "steps"),
    [
        ("cfs-mount.service", "", "-1", ["reload"]),
        ("", "", "-1", ["reload"]),  # an earlier release has moved the main process out of the unit
        ("cfs-mount.service", "cfs-mount.service", "-1", ["start"]),
        ("data.mount", "", "5", ["enter", "start"]),
        ("", "", "5", ["start"]),
        ("", "cfs-upgrade.service", "5", ["enter", "start"]),  # or it would end with the agent
    ],
)
def test_the_successor_starts_in_the_unit(monkeypatch, daemon_unit, own_unit, main_pid, steps):
    old = Daemon(pid=-1, mountpoint="/m", directory=Path("/c"), arguments=["mount"])
    properties = {"MainPID": main_pid, "ExecReload": "{ argv[]=/bin/cfs remount /m ; }"}
    taken = []
    monkeypatch.setattr(remount, "daemons", lambda _: [old])
    monkeypatch.setattr(remount, "is_own", lambda _: True)
    monkeypatch.setattr(remount, "unit_of", lambda pid: daemon_unit if pid == old.pid else own_unit)
    monkeypatch.setattr(units, "property_of", lambda _, name: properties[name])
    monkeypatch.setattr(units, "reload", lambda _: taken.append("reload"))
    monkeypatch.setattr(units, "enter_unit_of", lambda _: taken.append("enter"))
    monkeypatch.setattr(remount, "_start_successor", lambda *_: taken.append("start"))
    remount.remount(Path("/m"))
    assert taken == steps


def test_a_daemon_leaves_calls_of_its_own_mount_to_a_child(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _: pytest.fail("the daemon called its own mount"))
    trio.run(attachment.raise_readahead, str(tmp_path), None)
    assert attachment.call_own_mount("os.statvfs(path)", str(tmp_path))
    assert not attachment.call_own_mount("os.statvfs(path)", str(tmp_path / "missing"))


def test_root_cannot_write_to_a_sealed_directory(tmp_path):
    def chattr(flag):
        return subprocess.run(["chattr", flag, tmp_path], check=False, capture_output=True)

    if chattr("+i").returncode or chattr("-i").returncode:
        pytest.skip("needs root and a file system with the immutable attribute")
    try:
        seal(str(tmp_path))
        with pytest.raises(PermissionError):
            (tmp_path / "early").touch()
    finally:
        chattr("-i")
