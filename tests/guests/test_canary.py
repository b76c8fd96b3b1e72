"""Canary upgrades of four machines under load, with signed Debian packages and real systemd.

Machines a, b and c run nodes and a mount. Machine d runs only a gateway and a mount.

The tests share one cluster, and only the last one changes its version. Throughout, two users copy,
compare and append with coreutils on every machine, and any error ends their unit.
"""

import json
import shutil
from pathlib import Path

import pytest

from tests.guests.guest import guests
from tests.guests.software import TOP, build_package, install
from tests.guests.test_machines import wait_for_health
from tests.system.cluster import run, until
from tests.unit.signing import new_key, public_pem, sign_directory
from tools.dist.bundle import SOURCES

pytestmark = [pytest.mark.acceptance, pytest.mark.old_level]

OLD, BROKEN, GOOD = "1.0.0", "1.0.1", "1.1.0"
RELEASES = "var/cache/cfs/releases"
UNITS = ("cfs-meta", "cfs-storage", "cfs-mount", "cfs-upgrade")
GATEWAY_UNITS = ("cfs-gateway", "cfs-mount", "cfs-upgrade")
USERS = ("daemon", "games")
UPGRADE_S = 1200
LOAD = """
set -eu
shared=/cfs/load/$(hostname)-$USER local=/tmp/$USER
mkdir "$shared" "$local"
exec 3>>"$shared/log"
flock 3
for round in $(seq 100000); do
  [ ! -e /run/stop-load ] || exit 0
  head -c 100K /dev/urandom >"$local/data"
  dd if="$local/data" of="$shared/new" bs=100K conv=fsync status=none
  mv "$shared/new" "$shared/$round"
  cmp "$local/data" "$shared/$round"
  echo "$(sha256sum <"$local/data" | cut -c-64)  $shared/$round" >&3
  echo >>"$local/rounds"
  sleep 2
done
"""


def build_releases(directory, key):
    broken = directory / "broken"
    broken.mkdir()
    run("cp", "-a", *(TOP / name for name in SOURCES), broken)
    with (broken / "cfs/__init__.py").open("a") as package:
        package.write(Path(__file__).with_name("defects.py").read_text())
    for version, source in ((OLD, TOP), (BROKEN, broken), (GOOD, TOP)):
        build_package(directory / version, version, source)
        sign_directory(directory / version, key)


def create_cluster(a, b, c, d, *, level):
    a.run(
        "cfs cluster init --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin --node a "
        f"--host a.example --port 7001 --shards 2 --groups 16 --level {level} --start"
    )
    for guest in (a, b, c):
        token = a.output(f"cfs node token --role {'' if guest is a else 'meta,'}storage,client")
        guest.run(
            f"cfs node join --token-file - --dir /var/lib/cfs --name {guest.name} "
            f"--host {guest.name}.example --disk /srv/cfs --start",
            stdin=token,
        )
    token = a.output("cfs node token --role gateway,client")
    d.run("cfs node join --token-file - --dir /var/lib/cfs --name d --start", stdin=token)
    wait_for_health(a)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory, key = tmp_path_factory.mktemp("canary"), new_key()
    build_releases(directory, key)
    with guests(directory / "guests", "a", "b", "c", "d") as machines:
        for guest in machines:
            prepare(guest, next((directory / OLD).glob("*.deb")), key)
            shutil.copytree(directory / BROKEN, guest.root / RELEASES / BROKEN)
        a = machines[0]
        shutil.copytree(directory / GOOD, a.root / "srv/mirror")
        a.run("systemd-run --quiet python3 -m http.server --directory /srv/mirror 8000")
        create_cluster(*machines, level=1)
        start_loads(machines)
        yield machines


def prepare(guest, package, key):
    assert not guest.succeeds("command -v gcc")
    install(guest, package)
    guest.write("/etc/cfs/release.pub", public_pem(key))
    guest.write("/usr/local/bin/load", LOAD)


def start_loads(machines):
    machines[0].run("mkdir -m 1777 /cfs/load")
    for guest in machines:
        for user in USERS:
            start_load(guest, user)


def start_load(guest, user):
    guest.run(f"systemd-run --quiet --unit=load-{user} --uid={user} sh /usr/local/bin/load")


def rounds(guest, user):
    assert guest.show(f"load-{user}", "Result") == "success", guest.output("journalctl -u 'load-*'")
    return len(guest.run(f"cat /tmp/{user}/rounds", check=False).stdout)


def stop_and_verify_loads(machines, reader):
    """End the users' programs, and read on one machine every file that they have written."""
    for guest in machines:
        guest.run("touch /run/stop-load")
        until(lambda g=guest: not g.succeeds("pgrep -f 'bin/[l]oad'"), seconds=60, what="the load")
    written = sum(rounds(guest, user) for guest in machines for user in USERS)
    verify = "ls /cfs/load/*/log | xargs -n 1 -P 6 sha256sum --check --strict"
    assert reader.run(verify, timeout=UPGRADE_S).stdout.count(": OK") == written


def assert_serving(machines, version, *, old=OLD):
    """Assert that all processes run a given release, no upgrade is pending and no I/O failed."""
    for guest in machines:
        until(lambda g=guest: versions(g) == {version}, seconds=60, what=version)
        assert guest.output("readlink /opt/cfs/current") == version
        assert guest.output("dpkg-query --show cfs").split() == ["cfs", version]
        left = set(guest.output("ls -A /opt/cfs").split()) - {"bin", "current", "previous"}
        assert left == {old, version}
    assert_progress(machines)
    wait_for_health(machines[0])


def assert_progress(machines):
    done = {(guest, user): rounds(guest, user) for guest in machines for user in USERS}
    for load, count in done.items():
        until(lambda load=load, count=count: rounds(*load) > count, seconds=60, what="progress")


def units(guest):
    return GATEWAY_UNITS if guest.name == "d" else UNITS


def versions(guest):
    return {running(guest, unit) for unit in units(guest)}


def running(guest, unit):
    line = f"readlink /proc/{guest.show(unit, 'MainPID')}/exe | cut -d/ -f4"
    return guest.output(line)


def upgrade(guest, arguments):
    done = guest.run(f"cfs admin upgrade start {arguments}", check=False, timeout=UPGRADE_S)
    print(done.stdout, done.stderr)
    return done


def set_defect(machines, defect, where="abcd"):
    for guest in machines:
        guest.write("/etc/defect", defect if guest.name in where else "")


def wait_until_active(guest):
    state = guest.root / "var/lib/cfs-upgrade/state.json"
    until(
        lambda: state.exists() and json.loads(state.read_text())["state"] == "active",
        seconds=UPGRADE_S / 2,
        what=f"{guest.name} runs the new version",
    )


@pytest.mark.parametrize(
    ("defect", "where", "options", "reason"),
    [
        ("program", "abcd", "", "--version' failed: a deliberate defect"),
        ("start", "abcd", "", "on b, cfs-meta.service did not start"),
        ("mount", "abcd", "", "on b, a test mount failed: Input/output error"),
        ("slow", "abcd", "--soak 30s", "storage node b-disk took"),
        ("errors", "abcd", "--soak 60s", "storage node b-disk failed"),
        ("crash", "a", "--soak 3s", "on a, cfs-storage.service stopped or restarted"),
    ],
    ids=["program", "start", "mount", "slow", "errors", "crash-in-second-wave"],
)
def test_a_broken_version_is_rolled_back(cluster, defect, where, options, reason):
    a, _, c, _ = cluster
    set_defect(cluster, defect, where)
    untouched = [c.show(unit, "MainPID") for unit in UNITS]
    done = upgrade(a, f"{BROKEN} --canary b {options}")
    assert done.returncode == 1
    assert f"{BROKEN} was rolled back" in done.stderr
    assert reason in done.stderr
    assert [c.show(unit, "MainPID") for unit in UNITS] == untouched
    assert_serving(cluster, OLD)


def test_a_canary_that_boots_into_a_dead_version_recovers(cluster):
    a, b, *_ = cluster
    set_defect(cluster, "")
    started = upgrade(a, f"{BROKEN} --canary b --detach --json")
    job = json.loads(started.stdout.splitlines()[-1])["id"]
    wait_until_active(b)
    assert "may still roll back" in a.run("cfs admin upgrade finish", check=False).stderr
    assert "upgrade abort" in a.run(f"cfs admin job cancel {job}", check=False).stderr
    b.cut_power()
    set_defect(cluster, "program")
    b.boot(wait=False)
    done = a.run(f"cfs admin job attach {job}", check=False, timeout=UPGRADE_S)
    assert f"{BROKEN} was rolled back" in done.stderr
    until(lambda: b.succeeds("mountpoint /cfs"), seconds=120, what="a mount")
    for user in USERS:
        b.run(f"rm -rf /cfs/load/b-{user} /tmp/{user}")
        start_load(b, user)
    assert_serving(cluster, OLD)


def test_an_operator_aborts_a_paused_upgrade(cluster):
    a, b, *_ = cluster
    set_defect(cluster, "")
    started = upgrade(a, f"{BROKEN} --canary b --detach --json")
    job = json.loads(started.stdout.splitlines()[-1])["id"]
    wait_until_active(b)
    a.run(f"cfs admin job pause {job}; cfs admin upgrade abort")
    done = a.run(f"cfs admin job attach {job}", check=False, timeout=UPGRADE_S)
    assert "was rolled back: admin aborted the upgrade" in done.stderr
    assert_serving(cluster, OLD)


def test_a_changed_package_restarts_nothing(cluster):
    a, _, c, _ = cluster
    set_defect(cluster, "")
    untouched = [g.show(unit, "MainPID") for g in cluster for unit in units(g)]
    c.run(f"truncate --size=+1 /{RELEASES}/{BROKEN}/*.deb")
    done = upgrade(a, BROKEN)
    c.run(f"truncate --size=-1 /{RELEASES}/{BROKEN}/*.deb")
    assert done.returncode == 1
    assert "does not match its signed checksum" in done.stderr
    assert [g.show(unit, "MainPID") for g in cluster for unit in units(g)] == untouched
    assert_serving(cluster, OLD)


def test_a_good_version_rolls_out_although_the_leader_and_an_agent_are_killed(cluster):
    a, b, c, _ = cluster
    arguments = f"{GOOD} --from http://a.example:8000 --canary b --soak 30s --wave-soak 5s"
    assert upgrade(a, f"{arguments} --detach").stdout.startswith("canary: b\nwave 1: a\nwave 2: c")
    wait_until_active(b)
    status = json.loads(a.output("cfs status --json"))
    leads = {
        node["name"]: [g["group"] for g in node["heartbeat"]["groups"] if g["role"] == "leader"]
        for node in status["nodes"]
    }
    assert leads["b"] == []
    assert running(a, "cfs-meta") == running(c, "cfs-meta") == OLD
    (a if 0 in leads["a"] else c).run("systemctl kill --signal=KILL cfs-meta")
    b.run("systemctl kill --signal=KILL cfs-upgrade")

    done = upgrade(a, arguments)  # attaches to the job
    assert done.returncode == 0
    assert f"upgraded 4 of 4 machines to {GOOD}" in done.stdout
    assert_serving(cluster, GOOD)
    assert json.loads(a.output("cfs admin upgrade status --json"))["level"] == 1
    assert "never downgrade" in upgrade(a, BROKEN).stderr

    stop_and_verify_loads(cluster, c)
    a.run("cfs admin upgrade finish")
