"""Nodes keep their data when their addresses change or their system disks are lost."""

import random
import shutil

import pytest

from tests.system.cluster import cfs, until
from tests.system.conftest import running
from tests.system.under_load import kill, start, under_load

DATA = random.Random(1).randbytes(3 << 20)
SMALL = ("--shards", 1, "--groups", 8)


def addresses(cluster):
    return {node["name"]: node["address"].split(":")[0] for node in cluster.status()["nodes"]}


def wait_for_health(cluster):
    until(lambda: cluster.status()["health"] == "ok", seconds=90, what=cluster.status)


@pytest.mark.parametrize("metas", [1, pytest.param(3, marks=pytest.mark.acceptance)])
def test_nodes_move_singly_and_all_at_once_under_a_running_mount(tmp_path, metas):
    with running(tmp_path, *SMALL, "--meta", metas, "--storage", 1, "--profile", "1+0") as cluster:
        (cluster.mount / "file").write_bytes(DATA)
        cfs("sync", cluster.mount)
        names = [*cluster.nodes("meta"), "storage1"]
        cluster.kill("storage1")
        file = cluster.state / "storage1/cfs.toml"
        file.write_text(file.read_text().replace('"127.0.0.1"', '"127.0.0.2"  # moved'))
        start(cluster, "storage1")
        until(lambda: addresses(cluster)["storage1"] == "127.0.0.2", seconds=60, what="announced")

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


@pytest.mark.acceptance
def test_a_node_moves_under_load_and_is_killed_halfway(tmp_path):
    with running(tmp_path, *SMALL, "--meta", 1) as cluster, under_load(cluster) as load:
        kill(cluster, "storage1")
        file = cluster.state / "storage1/cfs.toml"
        file.write_text(file.read_text().replace('"127.0.0.1"', '"127.0.0.2"'))
        start(cluster, "storage1")
        load.crash("storage1")
        until(lambda: addresses(cluster)["storage1"] == "127.0.0.2", seconds=60, what="announced")
        wait_for_health(cluster)
