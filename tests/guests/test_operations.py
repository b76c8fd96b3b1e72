"""Ansible operates three machines under systemd while one of them writes. They run in order."""

import json
from types import SimpleNamespace

import pytest

from tests.guests.guest import guests
from tests.guests.image import base_image
from tests.guests.playbook import IMAGE_PACKAGES, Playbook
from tests.guests.repository import add_repository, download
from tests.guests.software import build_package, install
from tests.guests.test_machines import wait_for_health

pytestmark = pytest.mark.acceptance

AVAILABLE = ("python3-apt", "systemd-timesyncd", "xz-utils")
INIT = (
    "cfs cluster init --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin --name site-a --node a "
    "--host a.example --port 7001 --shards 1 --groups 8 --start"
)
WRITER = """mkdir /root/written /cfs/written
for number in $(seq 3600); do
  [ ! -e /root/stop ] || exit 0
  head -c 200K /dev/urandom >/root/written/$number
  dd if=/root/written/$number of=/cfs/written/$number bs=200K conv=fsync status=none
  sleep 3
done
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    base = tmp_path_factory.mktemp("operations")
    package = build_package(base / "release")
    repository = download(base / "debian", base_image(IMAGE_PACKAGES), AVAILABLE)
    with guests(base / "guests", "a", "b", "c", packages=IMAGE_PACKAGES) as machines:
        a, b, c = machines
        for guest in machines:
            add_repository(guest, repository)
            install(guest, package)
        a.run(INIT)
        for guest, roles in (
            (a, "storage,client"),
            (b, "meta,storage"),
            (c, "meta,storage,client"),
        ):
            disks = "--disk /srv/cfs --disk /srv/cfs2" if guest is b else "--disk /srv/cfs"
            guest.run(
                f"cfs node join --token-file - --dir /var/lib/cfs --name {guest.name} "
                f"--host {guest.name}.example {disks} --start",
                stdin=a.output(f"cfs node token --role {roles}"),
            )
        wait_for_health(a)
        playbook = Playbook(base, machines)
        playbook.variables |= {"cfs_package": str(package), "cfs_console_listen": ""}
        playbook.hosts["b"]["cfs_roles"] = ["meta", "storage"]
        a.write("/root/writer", WRITER)
        a.run("systemd-run --quiet --unit=writer --remain-after-exit sh -e /root/writer")
        yield SimpleNamespace(playbook=playbook, machines=machines, a=a, b=b, c=c)


def assert_writing(site):
    """Fail with the writer's error and the mount's log if the writer has ended."""
    assert site.a.show("writer", "SubState") == "running", site.a.output(
        "journalctl --unit=writer; journalctl --unit=cfs-mount --lines=60"
    )


def operate(site, operation, target="", *, succeeds=True):
    variables = json.dumps({"cfs_operation": operation, "cfs_target": target})
    output = site.playbook.run("-e", variables, playbook="operate.yml", succeeds=succeeds)
    assert_writing(site)
    return output


def members(site):
    return {member["name"]: member for member in json.loads(site.a.output("cfs node list --json"))}


def test_a_machine_loses_power_during_its_maintenance(site):
    assert "maintenance_end" in operate(site, "reboot", "b", succeeds=False)
    operate(site, "maintenance", "b")
    assert "can be stopped" in site.a.output("cfs node maintenance")
    site.b.cut_power()
    site.b.boot()
    assert site.playbook.changed_hosts(operate(site, "maintenance_end", "b")) == {"b"}
    wait_for_health(site.a)


def test_a_disk_that_leaves_the_inventory_is_drained(site):
    assert site.playbook.changed_hosts(operate(site, "drain_disk", "b")) == {"b"}
    assert "/srv/cfs2" not in site.b.output("cat /var/lib/cfs/storage/cfs.toml")
    site.b.run("rm -r /srv/cfs2; systemctl restart cfs-storage")
    wait_for_health(site.a)


def test_all_machines_get_new_addresses(site):
    for guest in site.machines:
        site.playbook.hosts[guest.name]["cfs_host"] = guest.address
    assert site.playbook.changed_hosts(operate(site, "readdress")) == {"a", "b", "c"}
    for guest in site.machines:
        assert members(site)[f"{guest.name}-disk"]["address"] == f"{guest.address}:7101"
    assert site.playbook.changed_hosts(operate(site, "readdress")) == set()


def test_a_reinstalled_machine_adopts_its_disk(site):
    old = members(site)["c-disk"]["node"]
    site.c.run("systemctl disable --now cfs-mount cfs-storage cfs-meta")
    site.c.run("dpkg --purge cfs; rm -r /var/lib/cfs; chown -R 4242 /srv/cfs")
    site.playbook.hosts["c"] |= {"cfs_name": "c2", "cfs_former_name": "c"}
    site.playbook.run()
    assert members(site)["c2-disk"]["node"] == old
    assert not {"c", "c-disk", "c-client"} & members(site).keys()


def test_everything_that_was_written_meanwhile_is_intact(site):
    assert_writing(site)
    site.a.run(
        "touch /root/stop; while systemctl show writer | grep -q ^SubState=run; do sleep 1; done"
    )
    assert site.a.show("writer", "Result") == "success"
    sums = site.a.output("cd /root/written; sha256sum *")
    site.a.run("systemctl stop cfs-storage")  # the comparison needs the drained and adopted data
    site.c.run("cd /cfs/written; sha256sum --check --quiet", stdin=sums)
