"""A cluster over RDMA, between two emulated machines with soft-RoCE adapters.

192.0.2.1   this machine: the administrator, by TCP
192.0.2.2   a metadata node and a storage node
192.0.2.3   a mount

The client's firewall counts the bytes of each protocol, independently of what CFS reports.
"""

import contextlib
import hashlib
import json
import random
import re
import shlex
import sys
import time
from pathlib import Path

import pytest

from tests.guests import smc_setup
from tests.guests.emulated import EmulatedGuest, debian_kernel
from tests.guests.network import Host, address_of
from tests.system.cluster import until

pytestmark = [pytest.mark.acceptance, pytest.mark.usefixtures("can_emulate")]

CFS = (sys.executable, "-m", "cfs.cli.main")
GUEST_CFS = f"cd {Path(__file__).parents[2]}; {shlex.join(CFS)}"
SERVER = address_of(2)
FILE_BYTES = 4 << 20
USERS = 1001, 1002
SLOW_S = 900
SOFT_ROCE = f"""
modprobe -a crc32_generic rdma_rxe fuse smc
rdma link add rxe0 type rxe netdev eth0
python3 -IS {smc_setup.__file__}
"""
COUNTERS = f"""nft '
add table ip t; add counter ip t by_tcp; add counter ip t by_rdma
add chain ip t i {{ type filter hook input priority 0; }}
add chain ip t o {{ type filter hook output priority 0; }}
add rule ip t i ip saddr {SERVER} ip protocol tcp counter name by_tcp
add rule ip t o ip daddr {SERVER} ip protocol tcp counter name by_tcp
add rule ip t i udp dport 4791 counter name by_rdma
add rule ip t o udp dport 4791 counter name by_rdma'
"""
CLIENT_SETTINGS = '[client]\ncache_bytes = 0\n[metrics]\nlisten = "127.0.0.1:9100"\n'


class Rig:
    """The three machines, with the cluster running and mounted at the client's /run/mnt."""

    def __init__(self, stack, base):
        self.base, self.hub = base, Host(stack, 1)
        self._enrol()
        for user in USERS:
            (base / str(user)).write_bytes(random.Random(user).randbytes(FILE_BYTES))
        kernel = debian_kernel("linux-image-6.12-amd64")
        self.server = EmulatedGuest(self.hub, base / "guest2", 2, kernel)
        self.client = EmulatedGuest(self.hub, base / "guest3", 3, kernel)
        for guest, roles in ((self.server, "meta storage"), (self.client, "client")):
            guest.wait()
            guest.run(f"{SOFT_ROCE} cd {base}; cp -a {roles} /run")
        self.client.run(f"{COUNTERS} mkdir /run/mnt")
        self.serve("meta", 7101)
        self.client.run(f"{GUEST_CFS} mount --foreground --dir /run/client /run/mnt &>/run/out &")
        self.serve("storage", 7102)
        self.wait(self.client, "grep -q fuse.cfs /proc/mounts")
        self.client.run("chmod 777 /run/mnt")

    def admin(self, *words):
        return self.hub.run(*CFS, *words, "--dir", self.base / "admin").stdout

    def serve(self, role, port):
        start = f"{GUEST_CFS} serve {role} --dir /run/{role} &>>/run/out &"
        self.server.run(f"{start} echo $! >/run/{role}.pid")
        self.wait(self.server, f"grep -q ':{port:X} 00000000:0000 0A' /proc/net/tcp")

    def wait(self, guest, condition):
        in_time = "((SECONDS < 200)) || { tail /run/out; exit 1; }"
        guest.run(f"until {condition}; do {in_time}; sleep 0.5; done", timeout=2 * SLOW_S)

    def traffic(self, script):
        """Run a script at the client; return its output, and the bytes by RDMA and by TCP."""
        self.client.run("nft reset counters")
        output = self.client.run(script, timeout=SLOW_S).stdout
        listed = json.loads(self.client.run("nft --json list counters").stdout)["nftables"][1:]
        counts = {entry["counter"]["name"]: entry["counter"]["bytes"] for entry in listed}
        sys.stdout.write(f"{counts}\n")
        return output, counts["by_rdma"], counts["by_tcp"]

    def links(self, address):
        """Return the links from an address, by node and transport."""
        nodes = json.loads(self.admin("admin", "links", "--json"))["nodes"]
        return {
            (node["name"], link["transport"]): link
            for node in nodes
            for link in node["links"]
            if link["address"] == address
        }

    def _enrol(self):
        """Create the members' directories without emulation, at the address of the server."""
        base, hub = self.base, self.hub
        hub.ip(f"address add {SERVER}/32 dev lo")
        hub.run(
            *CFS,
            "cluster",
            "init",
            "--dir",
            base / "meta",
            "--admin",
            base / "admin",
            "--node",
            "meta",
            "--host",
            SERVER,
            "--port",
            7101,
            "--profile",
            "1+0",
            "--shards",
            1,
            "--groups",
            16,
        )
        meta = hub.start(*CFS, "serve", "meta", "--dir", base / "meta", log=base / "meta.log")
        until(lambda: hub.listens(7101), seconds=120, what="the metadata node listens")
        tokens = {r: self.admin("node", "token", "--role", r) for r in ("storage", "client")}
        self.admin("admin", "upgrade", "finish")
        for role, address in (("storage", ("--host", SERVER, "--port", 7102)), ("client", ())):
            hub.run(
                *CFS,
                "node",
                "join",
                "--token",
                tokens[role].strip(),
                "--dir",
                base / role,
                "--name",
                role,
                *address,
            )
        meta.terminate()
        meta.wait(120)
        hub.ip(f"address del {SERVER}/32 dev lo")
        for role in ("meta", "storage", "client"):
            with (base / role / "cfs.toml").open("a") as configuration:
                configuration.write('\n[network]\ntransport = "rdma"\n')
                configuration.write(CLIENT_SETTINGS if role == "client" else "")


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Rig(stack, tmp_path_factory.mktemp("rdma"))


def as_users(command):
    """Return a script that runs a command as both users at once; `$u` is the user's id."""
    start = f'setpriv --reuid $u --regid $u --clear-groups {command} & jobs="$jobs $!"'
    return f"for u in {USERS[0]} {USERS[1]}; do {start}; done; for j in $jobs; do wait $j; done"


def assert_read_by_rdma(rig):
    read = "dd if=/run/mnt/$u bs=1M iflag=direct | md5sum"
    output, by_rdma, by_tcp = rig.traffic(as_users(read))
    for user in USERS:
        assert hashlib.md5((rig.base / str(user)).read_bytes()).hexdigest() in output
    assert by_rdma > 2 * FILE_BYTES
    assert by_tcp < FILE_BYTES / 50


def test_file_data_does_not_travel_by_tcp(rig):
    write = f"dd of=/run/mnt/$u bs=1M conv=fsync <{rig.base}/$u"
    _, by_rdma, by_tcp = rig.traffic(as_users(write))
    assert by_rdma > 2 * FILE_BYTES
    assert by_tcp < FILE_BYTES / 50
    assert_read_by_rdma(rig)
    metrics = rig.client.run("busybox wget -qO- http://127.0.0.1:9100/metrics").stdout
    assert re.search(r"^cfs_client_engine_fetched_bytes_total\S* [1-9]", metrics, re.MULTILINE)


def test_the_status_shows_what_each_link_uses(rig):
    summary = r"RDMA: on 2 of 2 nodes; their connections: [1-9]\d* rdma"
    until(  # the nodes count every 5 s of the guest's slow clock
        lambda: re.search(summary, rig.admin("status")), seconds=120, what="RDMA in the status"
    )
    sys.stdout.write(rig.admin("admin", "links"))
    links = rig.links(rig.client.address)
    assert set(links) == {("meta", "rdma"), ("storage", "rdma")}
    assert links["meta", "rdma"]["members"] == ["client"]
    links = rig.links(rig.hub.address)
    assert set(links) == {("meta", "tcp"), ("storage", "tcp")}
    assert "does not offer RDMA" in links["storage", "tcp"]["reason"]


def test_rdma_resumes_after_a_node_is_killed(rig):
    rig.server.run(
        "p=$(</run/storage.pid); kill -KILL $p; while [ -e /proc/$p/fd/0 ]; do sleep 1; done"
    )
    rig.serve("storage", 7102)
    assert_read_by_rdma(rig)


def test_the_nodes_outlast_a_client_that_is_unplugged(rig):
    rig.hub.ip("link set tap3 down")
    until(
        lambda: time.sleep(30) or not rig.links(rig.client.address),
        seconds=SLOW_S,
        what="its links end",
    )
    rig.hub.ip("link set tap3 up")
    assert len(rig.links(rig.hub.address)) == 2
    rig.wait(rig.client, "dd if=/dev/urandom of=/run/mnt/back bs=200k count=1 conv=fsync")


def test_traffic_falls_back_to_tcp_without_an_adapter(rig):
    """This also shows that the counters would notice file data in TCP."""
    rig.client.run("rdma link delete rxe0")
    _, _, by_tcp = rig.traffic("dd if=/dev/urandom of=/run/mnt/tcp bs=1M count=1 conv=fsync")
    assert by_tcp > 1 << 20
    assert "adapter" in rig.links(rig.client.address)["storage", "tcp"]["reason"]
