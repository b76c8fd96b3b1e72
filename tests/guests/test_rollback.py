"""The playbooks on five machines: five metadata replicas, rollbacks of hung mounts, an upgrade.

Machine a is the canary, and has three mounts: the service, a line of fstab, and one made by hand.
Machine b writes throughout, and any error ends its unit. The tests run in order.
"""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.guests import test_canary as canary
from tests.guests.guest import guests
from tests.guests.image import base_image
from tests.guests.playbook import IMAGE_PACKAGES, Playbook
from tests.guests.repository import add_repository, download
from tests.guests.test_canary import BROKEN, GOOD, OLD, UPGRADE_S
from tests.guests.test_machines import wait_for_health
from tests.system.cluster import until
from tests.unit.signing import new_key, public_pem

pytestmark = pytest.mark.acceptance

ROLES = {
    "a": ["meta", "storage", "client"],
    "b": ["meta", "storage", "client"],
    "c": ["meta", "storage"],
    "d": ["meta"],
    "e": ["meta"],
}
POINTS = ("/cfs", "/srv/fstab", "/srv/manual")
USER = "daemon"
HOLD = "exec 3>>/cfs/load/held; until [ -e /run/go ]; do sleep 1; done; echo kept >&3"


def package(sites, version):
    return str(next((sites.base / version).glob("*.deb")))


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    base, key = tmp_path_factory.mktemp("rollback"), new_key()
    canary.build_releases(base, key)
    (base / "release.pub").write_bytes(public_pem(key))
    needed = ("python3-apt", "systemd-timesyncd", "xz-utils")
    repository = download(base / "debian", base_image(IMAGE_PACKAGES), needed)
    with guests(base / "guests", *ROLES, packages=IMAGE_PACKAGES) as machines:
        playbook = Playbook(base, machines)
        named = {guest.name: guest for guest in machines}
        sites = SimpleNamespace(base=base, playbook=playbook, machines=machines, **named)
        playbook.variables |= {
            "cfs_package": package(sites, OLD),
            "cfs_release_key": str(base / "release.pub"),
            "cfs_init_options": ["--shards=1", "--groups=8"],
            "cfs_settings": {"meta_replicas": 5},
            "cfs_console_listen": "",
            "cfs_directories": [{"path": "/load", "mode": "1777"}],
        }
        for guest in machines:
            add_repository(guest, repository)
            playbook.hosts[guest.name]["cfs_roles"] = ROLES[guest.name]
        playbook.run()
        add_mounts(sites.a)
        sites.b.write("/usr/local/bin/load", canary.LOAD)
        canary.start_load(sites.b, USER)
        yield sites


def add_mounts(guest):
    for name in ("fstab", "manual"):
        guest.run(
            f"mkdir /srv/{name}; cfs node token --role client | "
            f"cfs node join --token-file - --dir /var/lib/{name} --name {name}"
        )
    guest.write("/etc/fstab", "/var/lib/fstab /srv/fstab cfs _netdev 0 0\n")
    guest.run("systemctl daemon-reload; systemctl start srv-fstab.mount")
    guest.run("mount -t cfs -o noexec,subdir=/load /var/lib/manual /srv/manual")


def daemon_of(guest, point):
    name = "cfs/client" if point == "/cfs" else point.removeprefix("/srv/")
    return guest.output(f"cut -d ' ' -f 1 /var/lib/{name}/run.pid")


def assert_mounts_run(guest, version):
    for point in POINTS:
        program = guest.output(f"readlink /proc/{daemon_of(guest, point)}/exe")
        assert program.startswith(f"/opt/cfs/{version}/"), point
        guest.run(f"date >{point}/written; sync {point}/written")
    assert guest.succeeds("systemctl is-active cfs-mount && systemctl is-active srv-fstab.mount")
    assert "noexec" in guest.output("findmnt --noheadings --output OPTIONS /srv/manual | tail -1")
    assert guest.succeeds("cmp /srv/manual/written /cfs/load/written")


def upgrade(sites, version, soak, *, succeeds):
    sites.playbook.variables |= {
        "cfs_package": package(sites, version),
        "cfs_upgrade_options": [
            "--canary=a",
            f"--soak={soak}",
            "--wave-soak=1s",
            "--max-slowdown=100",
        ],
    }
    return sites.playbook.run(playbook="upgrade.yml", succeeds=succeeds)


def test_the_playbook_sets_five_replicas(sites):
    status = json.loads(sites.a.output("cfs status --json"))
    assert status["survives"] == {"storage_nodes": 1, "metadata_nodes": 2}
    assert status["weaker"] == "data"


def test_a_hung_daemon_is_killed_and_its_programs_keep_their_files(sites):
    a = sites.a
    a.run(f"systemd-run --quiet --unit=hold sh -ec '{HOLD}'")
    with ThreadPoolExecutor() as pool:
        run = pool.submit(upgrade, sites, BROKEN, "10m", succeeds=False)
        canary.wait_until_active(a)
        a.run(f"kill -STOP {daemon_of(a, '/cfs')}")
        sites.d.run("systemctl kill --signal=KILL cfs-meta")
        output = run.result()
    assert f"{BROKEN} was rolled back: on a, the mount at /cfs does not respond" in output
    assert "a mount on a was replaced by force" in output
    assert "upgrade_rollback" in a.output("cfs admin audit")
    assert_mounts_run(a, OLD)
    a.run("touch /run/go")
    until(lambda: a.output("cat /cfs/load/held") == "kept", seconds=60, what="the old descriptor")


def test_mounts_return_without_any_help_from_the_bad_release(sites):
    a = sites.a
    wait_for_health(a)
    for guest in sites.machines:
        copy = guest.root / canary.RELEASES / BROKEN
        shutil.copytree(sites.base / BROKEN, copy, dirs_exist_ok=True)
    started = a.output(f"cfs admin upgrade start {BROKEN} --canary=a --detach --json")
    job = json.loads(started.splitlines()[-1])["id"]
    canary.wait_until_active(a)
    a.write("/etc/defect", "program")  # no process of that release starts from now on
    a.run(f"kill -STOP {daemon_of(a, '/cfs')} {daemon_of(a, '/srv/fstab')}")
    a.run("systemd-run --quiet --unit=blocked touch /cfs/blocked")
    a.run(f"kill -KILL {daemon_of(a, '/srv/manual')}")
    done = a.run(f"/opt/cfs/{OLD}/bin/cfs admin job attach {job}", check=False, timeout=UPGRADE_S)
    assert f"{BROKEN} was rolled back" in done.stderr
    assert a.show("blocked", "MainPID") == "0"
    assert_mounts_run(a, OLD)


def test_a_good_release_arrives_everywhere_and_no_byte_is_lost(sites):
    a, b = sites.a, sites.b
    wait_for_health(a)
    upgrade(sites, GOOD, "1s", succeeds=True)
    for guest in sites.machines:
        until(lambda g=guest: canary.running(g, "cfs-upgrade") == GOOD, seconds=60, what="agent")
        assert canary.running(guest, "cfs-meta") == GOOD
    assert_mounts_run(a, GOOD)  # none has ended with the old agent
    assert sites.playbook.changed_hosts(upgrade(sites, GOOD, "1s", succeeds=True)) == set()

    b.run("touch /run/stop-load")
    until(lambda: b.show(f"load-{USER}", "MainPID") == "0", seconds=60, what="the load")
    checked = a.output("sha256sum --check --strict /cfs/load/*/log")
    assert checked.count(": OK") == canary.rounds(b, USER) > 10
