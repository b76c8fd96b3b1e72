"""Nodes keep their data when their addresses change or their system disks are lost."""

import json
import random
import shutil

import pytest

from cfs.fs.membership.directory import NodeDirectory
from tests.system.cluster import cfs, cfs_json, until
from tests.system.conftest import running
from tests.system.nodes import configure
from tests.system.under_load import (
    WAIT_S,
    audited,
    kill,
    root_leader,
    start,
    under_load,
    wait_for_health,
)

pytestmark = pytest.mark.acceptance

DATA = random.Random(1).randbytes(3 << 20)
SMALL = ("--shards", 1, "--groups", 8)


def addresses(cluster):
    return {node["name"]: node["address"].split(":")[0] for node in cluster.status()["nodes"]}


@pytest.mark.parametrize("metas", [1, 3])
def test_nodes_move_singly_and_all_at_once_under_a_running_mount(tmp_path, metas):
    with running(tmp_path, *SMALL, "--meta", metas, "--storage", 1, "--profile", "1+0") as cluster:
        (cluster.mount / "file").write_bytes(DATA)
        cfs("sync", cluster.mount)
        names = [*cluster.nodes("meta"), "storage1"]
        cluster.kill("storage1")
        file = cluster.state / "storage1/cfs.toml"
        file.write_text(file.read_text().replace('"127.0.0.1"', '"127.0.0.2"  # moved'))
        configure(cluster, "storage1", "meta", pack_after_s=1)
        start(cluster, "storage1")
        until(lambda: addresses(cluster)["storage1"] == "127.0.0.2", seconds=60, what="announced")
        problem = "storage1 has no effect: delete meta.pack_after_s"  # it needs a heartbeat
        until(lambda: problem in str(cluster.status()["problems"]), seconds=10, what=problem)

        for name in names:
            cluster.kill(name)
        exchange = ("127.0.0.1=127.0.0.2", "127.0.0.2=127.0.0.1", "--dir", cluster.state)
        for _ in range(2):  # a repetition does not undo it
            cfs("node", "readdress", *exchange)
        assert '"127.0.0.1"  # moved' in file.read_text()
        start(cluster, *names)
        expected = dict.fromkeys(names, "127.0.0.2") | {"storage1": "127.0.0.1"}
        until(lambda: addresses(cluster) == expected, seconds=90, what="all announced")
        wait_for_health(cluster)
        (cluster.mount / "later").write_bytes(DATA[::-1])
        cfs("sync", cluster.mount)
        with cluster.mounted(second := tmp_path / "second"):
            assert (second / "file").read_bytes() == DATA
            assert (second / "later").read_bytes() == DATA[::-1]
        refused = cfs("node", "readdress", "127.0.0.9=127.0.0.3", *exchange[2:], check=False)
        assert len(audited(cluster, "node_readdress")) == 1 + len(names)
        assert "no node is at 127.0.0.9" in refused.stderr


def test_two_reinstalled_machines_adopt_their_disks(tmp_path):
    with running(tmp_path, *SMALL, "--meta", 1) as cluster:
        admin = ("--dir", cluster.state / "admin")
        (cluster.mount / "file").write_bytes(DATA)
        cfs("sync", cluster.mount)
        before = {node["name"]: node for node in cluster.status()["nodes"]}
        for old, new in (("storage1", "storage1"), ("storage2", "storage7")):
            cluster.kill(old)
            shutil.move(cluster.state / old, tmp_path / old)
            disk = next((tmp_path / old).rglob("cfs-disk.json")).parent
            token = cfs("node", "token", "--role", "storage", *admin).stdout.strip()
            host, port = before[old]["address"].split(":")
            place = ("--dir", cluster.state / new, "--host", host, "--port", port)
            cfs("node", "join", "--token", token, "--name", new, "--disk", disk, *place)
        start(cluster, "storage1", "storage7")
        wait_for_health(cluster)
        assert sorted(addresses(cluster)) == ["meta1", "storage1", "storage3", "storage7"]
        cluster.kill("storage3")
        with cluster.mounted(second := tmp_path / "second"):
            assert (second / "file").read_bytes() == DATA
        stolen = cfs("status", "--dir", tmp_path / "storage1", check=False)
        assert "revoked" in stolen.stderr


def test_a_node_moves_under_load_and_is_killed_halfway(tmp_path):
    with running(tmp_path, *SMALL, "--meta", 1) as cluster, under_load(cluster) as load:
        kill(cluster, "storage1")
        file = cluster.state / "storage1/cfs.toml"
        file.write_text(file.read_text().replace('"127.0.0.1"', '"127.0.0.2"'))
        start(cluster, "storage1")
        load.crash("storage1")
        until(lambda: addresses(cluster)["storage1"] == "127.0.0.2", seconds=60, what="announced")
        wait_for_health(cluster)


def test_a_reinstalled_machine_adopts_its_disk_under_load(tmp_path):
    with running(tmp_path, *SMALL) as cluster, under_load(cluster) as load:
        old = next(node for node in cluster.status()["nodes"] if node["name"] == "storage1")
        leader = root_leader(cluster)
        kill(cluster, "storage1")
        disk = shutil.move(cluster.state / "storage1/disk", tmp_path / "another chassis")
        shutil.rmtree(cluster.state / "storage1")
        load.progress()
        token = cfs("node", "token", "--role", "storage", "--dir", cluster.state / "admin").stdout
        kill(cluster, leader)
        place = ("--host", "127.0.0.2", "--port", old["address"].split(":")[1], "--disk", disk)
        identity = ("--token", token.strip(), "--name", "storage7")
        cfs("node", "join", *identity, "--dir", cluster.state / "storage7", *place)
        start(cluster, leader, "storage7")
        load.crash("storage7")
        wait_for_health(cluster)
        assert any("adopted_node" in entry for entry in audited(cluster, "node_join"))
        kill(cluster, "storage2")  # the comparison needs the adopted fragments


def test_a_site_moves_under_load_and_the_next_leader_of_the_other_follows(tmp_path):
    smallest = (*SMALL, "--storage", 1, "--profile", "1+0")
    invitation = tmp_path / "invitation"
    for name in "ab":
        (tmp_path / name).mkdir()
    with running(tmp_path / "a", *smallest, "--meta", 1, "--name", "a") as a:
        invited = cfs_json("site", "invite", "b", "--dir", a.state / "admin").stdout
        invitation.write_text(json.loads(invited)["invitation"])
        with running(tmp_path / "b", *smallest, "--name", "b", "--follow", invitation) as b:
            cfs("admin", "set", "site_period_s", 1, "--dir", b.state / "admin")

            def wait_for_copy(source, target, name):
                (source.mount / name).write_text(name)
                cfs("sync", source.mount)
                until((target.mount / name).exists, seconds=WAIT_S, what=f"{name} is replicated")

            def known_hosts(cluster, name):
                peer = NodeDirectory(cluster.state / name / "site").load_map()
                return {node.host for node in peer.nodes if node.is_meta_node} if peer else set()

            with under_load(a) as load:
                wait_for_copy(a, b, "before")
                leader = root_leader(b)
                kill(a, "meta1", "storage1")
                kill(b, leader)
                for state in (a.state, *(b.state / name for name in b.nodes("meta"))):
                    directory = state if state == a.state else state / "site"
                    cfs("node", "readdress", "127.0.0.1=127.0.0.2", "--dir", directory)
                (a.state / "meta1/site/moves").unlink()  # on loopback, b has the old address too
                start(a, "meta1", "storage1")
                wait_for_copy(a, b, "moved")
                start(b, leader)
                until(
                    lambda: known_hosts(b, leader) == {"127.0.0.2"},
                    seconds=WAIT_S,
                    what="a follower learns the addresses",
                )
            wait_for_copy(a, b, "last")
            load.compare(b.mount)

            # The primary has no reason to call the secondary, and still follows it.
            kill(b, leader)
            file = b.state / leader / "cfs.toml"
            file.write_text(file.read_text().replace('"127.0.0.1"', '"127.0.0.3"'))
            start(b, leader)
            until(lambda: "127.0.0.3" in known_hosts(a, "meta1"), seconds=WAIT_S, what="a visit")
