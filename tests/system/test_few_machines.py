"""One machine survives a dead disk, and grows into a cluster of unequal machines under load."""

import contextlib
import json

import pytest

from cfs.cli.commands.up import free_port
from tests.system import redundancy
from tests.system.cluster import cfs, run, until
from tests.system.conftest import running
from tests.system.redundancy import admin
from tests.system.under_load import WAIT_S, kill, start, under_load

OPTIONS = ("--meta", 1, "--shards", 1, "--groups", 16)


@pytest.fixture
def new_disk(tmp_path_factory):
    """Return a function that mounts a file system of some MiB, which is a device of its own."""
    with contextlib.ExitStack() as mounts:

        def mount(mib=400):
            path = tmp_path_factory.mktemp("disk")
            run("mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", path)
            mounts.callback(run, "umount", "--lazy", path, check=False)
            return path

        yield mount


def as_options(disks):
    return [word for disk in disks for word in ("--disk", disk)]


def lose_disk(cluster, name, disk):
    kill(cluster, name)
    run("umount", "--lazy", disk)
    start(cluster, name)
    until(lambda: f"{name} lacks" in str(cluster.status()["problems"]), seconds=WAIT_S, what=name)


def wait_until_it_survives(cluster, machines, disks):
    def survives():
        status = cluster.status()
        found = status["health"], status["survives"]["storage_nodes"], status["survives_disks"]
        return found == ("ok", machines, disks) and "re-encoded" not in str(status["problems"])

    until(survives, seconds=2 * WAIT_S, what=lambda: cluster.status()["problems"])


def add_disk(cluster, name, disk, *options, check=True):
    words = ("node", "add-disk", "--dir", cluster.state / name, "--disk", disk, *options)
    return cfs(*words, check=check)


def add_machine(cluster, name, disks):
    options = ("--host", "127.0.0.1", "--port", free_port(), "--log-file", "log/node.log")
    token = cfs("node", "token", "--role", "storage", "--dir", cluster.state / "admin").stdout
    identity = ("--token", token.strip(), "--dir", cluster.state / name, "--name", name)
    cfs("node", "join", *identity, *options, *as_options(disks))
    start(cluster, name)
    until(lambda: redundancy.state_of(cluster, name) == "in", seconds=WAIT_S, what=name)


def test_one_machine_loses_a_disk_and_gets_another(tmp_path, new_disk):
    disks = [new_disk() for _ in range(3)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        assert (
            "can lose no machine, but any 1 disk,"
            in cfs("status", "--dir", cluster.state / "admin").stdout
        )
        with under_load(cluster, large_bytes=4 << 20) as load:
            lose_disk(cluster, "storage1", disks[0])
            load.progress()
            assert "too few devices are left" in str(cluster.status()["problems"])
            admin(cluster, "set", "grace_s", 5)
            (unmounted := tmp_path / "forgotten").mkdir()
            assert "mount the disk" in add_disk(cluster, "storage1", unmounted, check=False).stderr
            pid = cluster.pid("storage1")
            add_disk(cluster, "storage1", new_disk())
            until(lambda: cluster.status()["health"] == "ok", seconds=WAIT_S, what=cluster.status)
            assert cluster.pid("storage1") == pid
            lose_disk(cluster, "storage1", disks[1])


@pytest.mark.acceptance
def test_one_machine_grows_to_four_and_loses_a_disk_at_each_stage(tmp_path, new_disk):
    first = [new_disk() for _ in range(3)]
    second, third, fourth = ([new_disk(mib) for _ in range(3)] for mib in (400, 600, 900))
    with running(tmp_path, *OPTIONS, *as_options(first)) as cluster, under_load(cluster) as load:
        admin(cluster, "set", "grace_s", 10)
        lose_disk(cluster, "storage1", first[0])
        for _ in range(2):
            add_disk(cluster, "storage1", new_disk())
        wait_until_it_survives(cluster, 0, 1)

        add_machine(cluster, "storage2", second)
        admin(cluster, "rebalance")
        lose_disk(cluster, "storage2", second[0])
        wait_until_it_survives(cluster, 0, 1)

        add_machine(cluster, "storage3", third)
        admin(cluster, "rebalance")
        wait_until_it_survives(cluster, 1, 1)
        admin(cluster, "profile", "set", "4+2", "--detach")
        wait_until_it_survives(cluster, 1, 2)
        lose_disk(cluster, "storage3", third[0])
        wait_until_it_survives(cluster, 1, 2)

        add_machine(cluster, "storage4", fourth)
        admin(cluster, "rebalance")
        lose_disk(cluster, "storage1", first[1])
        wait_until_it_survives(cluster, 1, 2)
        usage = json.loads(admin(cluster, "node", "list", "--json").stdout)
        weights = {node["name"]: node["weight"] for node in usage}
        assert weights["storage4"] > weights["storage3"] > weights["storage2"]
        kill(cluster, "storage4")
        load.progress()
        until(lambda: redundancy.state_of(cluster, "storage4") == "out", seconds=WAIT_S, what="out")
        wait_until_it_survives(cluster, 1, 2)
        kill(cluster, "storage2")
