"""Tests of the systemd units and fstab in one container: boot, shutdown, remount, failures.

The tests share a guest, and each leaves it with the units of docs/install.md running.
"""

import json

import pytest

from tests.guests.guest import guests
from tests.guests.software import install
from tests.system.cluster import until

pytestmark = pytest.mark.acceptance

INIT = (
    "cfs cluster init --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin --node a --host a.example "
    "--port 7001 --profile 1+0 --shards 1 --groups 16 --start"
)
JOIN = (
    "cfs node token --role storage,client,gateway | cfs node join --token-file - "
    "--dir /var/lib/cfs --name a --host a.example --disk /srv/cfs --start"
)
UNITS = "cfs-meta cfs-storage cfs-mount cfs-gateway"
APPLICATION = """
[Unit]
After={after}
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'findmnt -no FSTYPE {point} >{point}/{name}-started'
ExecStop=sh -c 'sleep 2; head -c 3000000 /dev/zero >{point}/{name}-stopped'
"""
WRITER = """
import os, time
log = os.open("/cfs/log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
count = 0
try:
    for _ in range(100_000):
        count += os.write(log, b"x" * 5000)
        time.sleep(0.01)
finally:
    open("/root/written", "w").write(str(count))
"""
CONSOLE_CLIENT = """
import ssl, sys, urllib.request
trust = ssl.create_default_context(cafile="/var/lib/cfs/admin/identity/ca.pem")
for path in ("", "views/overview.js", "api/v1/status", "api/v1/trash"):
    headers = {"Authorization": "Bearer " + sys.argv[1]}
    request = urllib.request.Request("https://localhost:7480/" + path, headers=headers)
    print(urllib.request.urlopen(request, context=trust).status)
"""


@pytest.fixture(scope="module")
def guest(deb, tmp_path_factory):
    with guests(tmp_path_factory.mktemp("units") / "guests", "a") as (machine,):
        install(machine, deb)
        machine.run(INIT)
        machine.run(f"{JOIN}; findmnt -no FSTYPE /cfs >/root/type-after-join")
        machine.run("head -c 5M /dev/urandom >/root/data; cp /root/data /cfs/data; sync /cfs/data")
        yield machine


@pytest.fixture
def application(guest):
    """Add services that write to a mount when they start, and again a while into their stop."""
    names = []

    def add(name, after, point):
        names.append(name)
        guest.add_unit(f"{name}.service", APPLICATION.format(name=name, after=after, point=point))

    yield add
    for name in names:
        guest.run(f"systemctl disable --quiet --now {name}; systemctl reset-failed")


@pytest.fixture
def fstab(guest):
    """Make a test container mount CFS from fstab instead of a systemd unit at its next boot.

    The mount point is /elsewhere.
    """
    guest.run("systemctl disable --quiet cfs-mount; mkdir -p /elsewhere")
    guest.write("/etc/fstab", "/var/lib/cfs/client /elsewhere cfs _netdev,noexec 0 0\n")
    yield
    guest.write("/etc/fstab", "")
    guest.run("systemctl stop elsewhere.mount; systemctl daemon-reload", check=False)
    guest.run(f"systemctl enable --quiet --now {UNITS}")


def test_the_console_unit_replaces_a_loopback_console_and_serves_https(guest):
    assert "http://127.0.0.1:" in guest.output("cfs console")
    guest.run("systemctl start cfs-console || { journalctl -u cfs-console >&2; false; }")
    guest.write("/root/console.py", CONSOLE_CLIENT)
    token = guest.output("cfs admin token create test --role operator")
    statuses = guest.output(f"/opt/cfs/current/bin/python /root/console.py {token}")
    assert statuses.split() == ["200"] * 4
    assert ":7480/#token=" in guest.output("cfs console")
    guest.run("systemctl stop cfs-console")


def assert_order(journal, *messages):
    """Assert that messages with these beginnings were first logged in this order."""
    logged = [entry["MESSAGE"] for entry in journal if isinstance(entry["MESSAGE"], str)]
    positions = [
        next((n for n, line in enumerate(logged) if line.startswith(m)), None) for m in messages
    ]
    assert None not in positions, "\n".join(logged)
    assert positions == sorted(positions), "\n".join(logged)


def failures(journal):
    return [
        entry["MESSAGE"]
        for entry in journal
        if "Failed " in str(entry["MESSAGE"])[:200]
        and any(name in str(entry.get("UNIT")) for name in ("cfs", "elsewhere"))
    ]


def wait_for_data(guest, point):
    until(
        lambda: guest.succeeds(f"timeout -s KILL 20 cmp /root/data {point}/data"),
        seconds=120,
        what=lambda: guest.output("journalctl --lines=40"),
    )


def wait_for_log(guest, line, text):
    until(lambda: text in guest.run(line, check=False).stdout, seconds=120, what=text)


def test_a_guest_has_no_route_out(guest):
    assert [route["dst"] for route in json.loads(guest.output("ip -j route"))] == ["10.199.0.0/24"]


def test_the_units_are_valid_and_have_started_when_join_returns(guest):
    assert guest.output("cat /root/type-after-join") == "fuse.cfs"
    assert guest.output(f"systemctl is-active {UNITS}").split() == ["active"] * 4
    verify = "systemd-analyze verify /lib/systemd/system/cfs-*.service 2>&1"
    assert guest.output(verify) == ""


def test_applications_have_the_mount_from_their_start_to_their_stop(guest, application):
    application("after-target", "remote-fs.target", "/cfs")
    application("after-unit", "cfs-mount.service", "/cfs")
    guest.reboot()
    assert guest.output("cat /cfs/after-*-started").split() == ["fuse.cfs"] * 2
    assert failures(guest.journal()) == []
    guest.reboot()
    assert guest.output("stat -c %s /cfs/after-*-stopped").split() == ["3000000"] * 2
    shutdown = guest.journal(-1)
    for node in ("cfs-meta", "cfs-storage"):
        assert_order(shutdown, f"Started {node}", "Started cfs-mount", "Reached target remote-fs.t")
        assert_order(shutdown, "Stopped after-unit", "Stopped cfs-mount", f"Stopping {node}")
    assert failures(shutdown) == []
    guest.run("cmp /root/data /cfs/data")


def test_remount_stays_in_the_unit(guest):
    for _ in range(2):
        held = "exec 3</cfs/data; cfs remount /cfs --json; cmp /root/data - <&3"
        new = json.loads(guest.output(held))["process"]
        assert guest.show("cfs-mount", "MainPID") == str(new)
        assert guest.output(f"cat /proc/{new}/cgroup").endswith("/cfs-mount.service")
        assert "process_start" in guest.output(f"journalctl -u cfs-mount _PID={new}")
        limit = guest.output(f"prlimit --pid {new} --nofile --noheadings --output SOFT")
        assert int(limit) > 1024
    assert guest.show("cfs-mount", "NRestarts") == "0"


def test_a_killed_daemon_is_replaced_inside_the_unit(guest):
    restarts = guest.show("cfs-mount", "NRestarts")
    kill = "kill -KILL $(systemctl show -P MainPID cfs-mount)"
    for before in ("systemctl restart cfs-mount", "true", "cfs remount /cfs", "cfs remount /cfs"):
        guest.run(f"{before}; exec 3</cfs/data; {kill}; cmp /root/data - <&3; stat -f /cfs")
        daemon = guest.output("cut -d' ' -f1 /var/lib/cfs/client/run.pid")
        assert guest.show("cfs-mount", "MainPID") == daemon
        assert guest.show("cfs-mount", "SubState") == "running"
    assert guest.show("cfs-mount", "NRestarts") in {restarts, "0"}


def test_a_killed_daemon_is_replaced_under_a_mount_unit(guest, fstab):
    guest.run("systemctl stop cfs-mount; systemctl daemon-reload; systemctl start elsewhere.mount")
    daemon = "$(cut -d' ' -f1 /var/lib/cfs/client/run.pid)"
    guest.run(f"exec 3</elsewhere/data; kill -KILL {daemon}; cmp /root/data - <&3")
    guest.run("stat -f /elsewhere")
    assert guest.output(f"cat /proc/{daemon}/cgroup").endswith("/elsewhere.mount")
    guest.run("systemctl stop elsewhere.mount")
    assert not guest.succeeds("pgrep -f '[/]var/lib/cfs/client'")


def test_the_unit_mounts_again_when_all_its_processes_are_killed(guest):
    guest.run("systemctl kill --signal=KILL cfs-mount")
    wait_for_data(guest, "/cfs")
    until(lambda: guest.succeeds("systemctl is-active cfs-mount"), seconds=60, what="active")


def test_stopping_a_busy_mount_stores_everything_and_leaves_a_sealed_directory(guest):
    guest.write("/root/writer.py", WRITER)
    guest.run("systemd-run --quiet --collect --unit=writer python3 /root/writer.py")
    until(lambda: guest.succeeds("test -s /cfs/log"), seconds=60, what="the writer writes")
    guest.run("systemctl stop cfs-mount")
    assert guest.show("cfs-mount", "Result") == "success"
    assert not guest.succeeds("grep ' /cfs ' /proc/self/mountinfo")
    assert "Operation not permitted" in guest.run("touch /cfs/early", check=False).stderr
    guest.run("systemctl start cfs-mount")
    assert int(guest.output("stat -c %s /cfs/log")) >= int(guest.output("cat /root/written")) > 0


@pytest.mark.parametrize("command", ["cfs umount /cfs", "umount /cfs"])
def test_unmounting_by_hand_stops_the_unit(guest, command):
    guest.run(command)
    until(lambda: guest.show("cfs-mount", "SubState") == "dead", seconds=60, what="a clean stop")
    assert guest.show("cfs-mount", "Result") == "success"
    guest.run("systemctl start cfs-mount")


def test_the_boot_ends_without_the_cluster_and_the_unit_mounts_when_it_comes(guest):
    drop_in = "/etc/systemd/system/cfs-mount.service.d/wait.conf"
    guest.write(drop_in, "[Service]\nEnvironment=CFS_MOUNT_OPTIONS=seal,wait=1\n")
    guest.run("systemctl disable --quiet cfs-meta cfs-gateway")
    guest.reboot()
    until(lambda: int(guest.show("cfs-mount", "NRestarts")) > 5, seconds=200, what="restarts")
    assert not guest.succeeds("touch /cfs/early")
    guest.run(f"rm {drop_in}; systemctl enable --quiet --now cfs-meta cfs-gateway")
    wait_for_data(guest, "/cfs")


def test_the_user_of_the_nodes_gains_nothing_from_a_restart(guest):
    as_node = "setpriv --reuid=cfs --regid=cfs --clear-groups"
    configuration = "/var/lib/cfs/storage/cfs.toml"
    guest.run(
        f"mkdir -m 700 /srv/private /srv/added; touch /srv/private/key; cp {configuration} /root"
    )
    guest.run(f"""{as_node} sed -i 's|"/srv/cfs"|&, "/srv/private"|' {configuration}""")
    guest.run("systemctl restart cfs-storage")
    assert guest.output("stat -c %U /srv/private /srv/private/key").split() == ["root"] * 2
    advice = "/srv/private cannot be opened .*cfs node own"
    until(lambda: guest.succeeds(f"cfs status | grep '{advice}'"), seconds=60, what="the advice")
    guest.run(f"cp /root/cfs.toml {configuration}; systemctl restart cfs-storage")
    guest.run("cfs node own --dir /var/lib/cfs/storage --disk /srv/added")
    assert guest.output("stat -c %U /srv/added") == "cfs"


def test_fstab_waits_for_a_late_cluster_and_unmounts_before_the_nodes(guest, fstab, application):
    application("after-fstab", "remote-fs.target", "/elsewhere")
    guest.run("systemctl disable --quiet cfs-meta cfs-gateway; rm -rf /var/lib/cfs/client/log")
    guest.reboot(wait=False)
    wait_for_log(guest, "cat /var/lib/cfs/client/log/mount.log", "cluster_awaited")
    assert not guest.succeeds("touch /elsewhere/early")
    guest.run("systemctl enable --quiet --now cfs-meta")
    guest.wait_for_boot()
    assert guest.output("cat /elsewhere/after-fstab-started") == "fuse.cfs"
    assert "noexec" in guest.output("findmnt -no OPTIONS /elsewhere")
    guest.run("mount -a; mount -o remount,ro /elsewhere")
    assert not guest.succeeds("touch /elsewhere/file")
    guest.run("mount -o remount,rw /elsewhere; touch /elsewhere/file")

    new = json.loads(guest.output("cfs remount /elsewhere --json"))["process"]
    assert guest.output(f"cat /proc/{new}/cgroup").endswith("/elsewhere.mount")
    guest.reboot()
    shutdown = guest.journal(-1)
    for node in ("cfs-meta", "cfs-storage"):
        assert_order(shutdown, "Stopped after-fstab", "Unmounted elsewhere", f"Stopping {node}")
    assert failures(shutdown) == []
    assert guest.output("stat -c %s /elsewhere/after-fstab-stopped") == "3000000"


def test_everything_returns_after_a_power_cut(guest):
    guest.cut_power()
    guest.boot()
    wait_for_data(guest, "/cfs")
    assert guest.output(f"systemctl is-active {UNITS}").split() == ["active"] * 4


def test_shard_processes_stop_and_start_with_the_metadata_unit(guest, application):
    guest.run("cfs admin upgrade finish; cfs node processes a 2")
    wait_for_log(guest, "cfs admin shards list --json", '"leader": "a/2"')
    child = "$(cut -d' ' -f1 /var/lib/cfs/meta/processes/*/run.pid | head -1)"
    assert guest.output(f"cat /proc/{child}/cgroup").endswith("/cfs-meta.service")
    guest.run(f"kill -KILL {child}; cp /root/data /cfs/killed; sync /cfs/killed")
    guest.run("systemctl stop cfs-meta")
    assert guest.show("cfs-meta", "Result") == "success"
    assert guest.output("journalctl --boot -u cfs-meta").count("shard_process_failed") == 1
    application("with-processes", "cfs-mount.service", "/cfs")
    guest.run("systemctl start cfs-meta with-processes")
    guest.reboot()
    assert failures(guest.journal(-1)) == []
    assert "shard_process_failed" not in guest.output("journalctl --boot -u cfs-meta")
    assert guest.output("stat -c %s /cfs/with-processes-stopped") == "3000000"
    guest.cut_power()
    guest.boot()
    wait_for_data(guest, "/cfs")
    guest.run("cmp /root/data /cfs/killed; cfs admin fsck")
