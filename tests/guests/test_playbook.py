"""The playbook takes fresh Debian guests to two replicating sites. The tests run in order."""

import json
from types import SimpleNamespace

import pytest

from tests.guests.guest import guests
from tests.guests.image import base_image
from tests.guests.playbook import IMAGE_PACKAGES, Playbook
from tests.guests.repository import add_repository, download
from tests.guests.software import build_package
from tests.guests.test_machines import wait_for_health
from tests.system.cluster import until
from tests.unit import signing

pytestmark = pytest.mark.acceptance

CLIENTS = ("curl", "libnfs-utils", "smbclient")
AVAILABLE = (
    "libnss-winbind",
    "libnss-wrapper",
    "prometheus",
    "python3-apt",
    "samba",
    "samba-vfs-modules",
    "systemd-timesyncd",
    "winbind",
    "xz-utils",
    *CLIENTS,
)
PASSWORD = "correct-horse"
BACKUPS = "/var/backups/cfs 100%i $x"
HOSTS = {
    "a1": {},
    "a2": {"cfs_roles": ["meta", "storage", "gateway"]},
    "a3": {"cfs_roles": ["meta", "storage", "prometheus"]},
    "b1": {
        "cfs_site": "site-b",
        "cfs_profile": "1+0",
        "cfs_roles": ["meta", "storage", "client", "gateway"],
    },
}
VARIABLES = {
    "cfs_init_options": ["--shards=2", "--groups=16"],
    "cfs_settings": {"site_period_s": 10},
    "cfs_gateway_protocols": ["s3", "nfs", "smb"],
    "cfs_directories": [{"path": "/projects", "mode": "1777"}],
    "cfs_nfs_exports": [{"path": "/projects", "to": "10.199.0.0/24"}],
    "cfs_smb_shares": [{"name": "projects", "path": "/projects"}],
    "cfs_smb_users": [{"name": "ann", "password": PASSWORD, "uid": 4001, "gid": 4001}],
    "cfs_backup_destination": BACKUPS,
}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    base = tmp_path_factory.mktemp("sites")
    package, key = build_package(base / "release"), signing.new_key()
    signing.sign_directory(package.parent, key)
    (base / "release.pub").write_bytes(signing.public_pem(key))
    repository = download(base / "debian", base_image(IMAGE_PACKAGES), AVAILABLE)
    with guests(base / "guests", *HOSTS, packages=IMAGE_PACKAGES) as machines:
        playbook = Playbook(base, machines)
        playbook.variables |= VARIABLES | {
            "cfs_package": str(package),
            "cfs_release_key": str(base / "release.pub"),
            "cfs_key_directory": str(base / "keys"),
        }
        for guest in machines:
            add_repository(guest, repository)
            playbook.hosts[guest.name] |= HOSTS[guest.name]
        by_name = {guest.name: guest for guest in machines}
        yield SimpleNamespace(playbook=playbook, machines=machines, keys=base / "keys", **by_name)


def invocations(sites):
    """Return an id for the current run of each unit, which changes when the unit restarts."""
    units = "cfs-meta cfs-storage cfs-mount cfs-smb-gateway prometheus"
    line = f"systemctl show --value --property=InvocationID {units}"
    return {guest.name: set(guest.output(line).split()) for guest in sites.machines}


def count_targets_up(guest):
    query = 'up{job="cfs"} == 1'
    answer = guest.output(f"promtool query instant -o json http://localhost:9090 '{query}'")
    return len(json.loads(answer))


def write_through_gateway(sites, address, mounted, name):
    """Write as one user over SMB and as another over NFS, and check the files on a mount."""
    client = sites.a2
    client.run(f"smbclient //{address}/projects -U ann%{PASSWORD} -c 'put /bin/ls {name}.smb'")
    client.run(f"nfs-cp /bin/ls 'nfs://{address}/projects/{name}.nfs?uid=4002&gid=4002'")
    for suffix, uid in (("smb", "4001"), ("nfs", "4002")):
        path = f"/cfs/projects/{name}.{suffix}"
        assert mounted.output(f"cmp /bin/ls {path}; stat -c %u {path}") == uid


def test_the_first_run_builds_two_sites_without_a_compiler(sites):
    output = sites.playbook.run("--verbose")
    assert sites.playbook.changed_hosts(output) == set(HOSTS)
    assert PASSWORD not in output
    for guest in sites.machines:
        assert not guest.succeeds("command -v gcc || command -v cc")
        guest.run("systemctl is-active cfs-upgrade")
    sites.a1.run("cp /bin/bash /cfs/first")
    until(lambda: sites.b1.succeeds("cmp /bin/bash /cfs/first"), seconds=180, what="replication")
    until(lambda: count_targets_up(sites.a3) == 12, seconds=120, what="all processes are scraped")


def test_a_second_run_changes_nothing(sites):
    before = invocations(sites)
    assert sites.playbook.changed_hosts(sites.playbook.make_deploy()) == set()
    assert invocations(sites) == before


def test_each_site_serves_the_console(sites):
    for guest in (sites.a1, sites.b1):
        guest.run("systemctl is-active cfs-console")
        assert json.loads(guest.output("cfs console --json"))["url"].endswith(":7480")


def test_the_gateway_serves_every_protocol(sites):
    sites.a2.run(f"apt-get install -qy --no-install-recommends {' '.join(CLIENTS)}")
    write_through_gateway(sites, sites.a2.address, sites.a1, "before")
    assert "AccessDenied" in sites.a2.output("curl -sS http://a2.example:9000/")


def test_the_primary_passes_the_go_live_checks(sites):
    a1 = sites.a1
    (saved,) = sites.keys.glob("site-a/*.key")
    a1.write("/root/saved.key", saved.read_bytes())
    wait_for_health(a1)
    preflight = "cfs admin preflight --master-key /root/saved.key"
    assert "holds only metadata" in a1.output(f"{preflight} --backup '{BACKUPS}'")
    a1.run("cfs backup create /var/backups/files")
    print(a1.output(f"{preflight} --strict --backup /var/backups/files"))
    output = a1.output("cfs admin drill node a3 --yes")
    print(output)
    assert "a3, a3-disk" in output
    assert sites.a3.show("cfs-meta", "NRestarts") == "0"


def test_failover_promotes_the_secondary(sites):
    a1, b1 = sites.a1, sites.b1
    a1.run("cp /bin/tar /cfs/last; sync /cfs/last")
    assert b1.output("cfs failover site-b") == "site-b is now the primary"
    b1.run("cmp /bin/tar /cfs/last; cp /bin/sed /cfs/promoted")
    assert "Read-only" in a1.run("touch /cfs/refused", check=False).stderr
    until(lambda: a1.succeeds("cmp /bin/sed /cfs/promoted"), seconds=180, what="replication")
    write_through_gateway(sites, b1.address, b1, "after")


def test_a_later_run_applies_changes_and_keeps_the_promoted_site(sites):
    before = invocations(sites)
    sites.playbook.hosts["a3"] |= {
        "cfs_roles": [*HOSTS["a3"]["cfs_roles"], "client"],
        "cfs_metrics_ports": {"meta": 9310, "storage": 9411, "client": 9312},
    }
    assert sites.playbook.changed_hosts(sites.playbook.run()) == {"a3"}
    restarted = {name: len(before[name] - ids) for name, ids in invocations(sites).items()}
    assert restarted == {"a1": 0, "a2": 0, "a3": 1, "b1": 0}
    sites.a3.run("cmp /bin/sed /cfs/promoted")
    sites.b1.run("touch /cfs/still-primary")
    until(lambda: count_targets_up(sites.a3) == 13, seconds=120, what="the new ports are scraped")


def test_a_site_that_lost_its_first_machine_is_not_created_again(sites):
    assert "Omit --limit" in sites.playbook.run("--limit=a2", succeeds=False)
    del sites.playbook.hosts["a1"]
    output = sites.playbook.run(succeeds=False)
    assert "cfs node recover-admin" in output
    assert sites.playbook.changed_hosts(output) == set()
