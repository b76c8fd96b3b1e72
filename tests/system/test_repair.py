"""Losing nodes and disks, even during a repair, loses no data, and redundancy is restored."""

import os
import shutil
import signal

import pytest

from tests.system.cluster import FEW_GROUPS, Cluster, cfs, cfs_json, full, run, until
from tests.system.nodes import assert_same, configure, runs, stop, storage_status, write_tree
from tests.system.redundancy import Load, admin, jobs, nodes, remount, start, state_of

GRACE_S = 3


@pytest.fixture
def cluster(tmp_path):
    """A test cluster that is not started yet, so that each test can choose its options."""
    instance = Cluster(tmp_path / "state", tmp_path / "mnt")
    try:
        yield instance
    finally:
        instance.down()
        if not os.path.ismount(instance.mount):
            shutil.rmtree(tmp_path, ignore_errors=True)


def group_count(cluster, name):
    """Return the number of placement groups assigned to a node."""
    return nodes(cluster)[name]["groups"]


@pytest.mark.acceptance
def test_losses_with_seven_nodes_and_two_parities(cluster):
    """Test that a 4+2 erasure-coded cluster of seven nodes survives overlapping node failures.

    Two nodes fail and one returns; a third and a leader fail during the repair.
    """
    cluster.up("--storage", "7", "--profile", "4+2", "--groups", FEW_GROUPS)
    admin(cluster, "set", "grace_s", GRACE_S)
    admin(cluster, "set", "repair_rate", "200K")
    tree = write_tree(
        cluster.mount, seed=1, small=40, medium=20, large_bytes=full(400 << 20, 12 << 20)
    )
    load = Load(cluster.mount / "load", seed=2)
    load.start()
    run("sync", "-f", cluster.mount)
    before = group_count(cluster, "storage2")

    cluster.kill("storage1")
    cluster.kill("storage2")
    for name in ("storage1", "storage2"):
        until(lambda n=name: state_of(cluster, n) == "down", seconds=180, what=f"{name} is down")
    assert_same(tree, cluster.mount)
    assert not jobs(cluster, "repair"), "five domains are in, the profile needs six"
    start(cluster, "storage2")
    until(lambda: state_of(cluster, "storage2") == "in", seconds=180, what="storage2 is back")
    assert group_count(cluster, "storage2") >= before, "a returning node keeps its placement groups"
    assert not jobs(cluster, "tidy"), "a returning node keeps its data and needs no cleanup"

    until(lambda: jobs(cluster, "repair"), seconds=180, what="the repair begins")
    job = jobs(cluster, "repair")[0]
    until(
        lambda: any(j["done"] for j in jobs(cluster, "repair")),
        seconds=240,
        what="the repair makes progress",
    )
    cluster.kill("storage3")
    leads = cluster.leads()
    cluster.kill(max(leads, key=leads.get), signal.SIGKILL)
    until(lambda: jobs(cluster, "repair"), seconds=180, what="another leader answers")
    admin(cluster, "job", "rate", job["id"], "none", check=False)  # it may be done already
    start(cluster, "storage3")
    until(lambda: group_count(cluster, "storage1") == 0, seconds=240, what=lambda: jobs(cluster))
    until(
        lambda: {j["state"] for j in jobs(cluster, "repair")} == {"done"},
        seconds=180,
        what="the repair finishes",
    )

    for name in cluster.nodes("meta"):
        if not runs(cluster, name):
            start(cluster, name)
    cluster.kill("storage4")
    cluster.kill("storage5")
    load.end()
    remount(cluster)
    assert_same(tree, cluster.mount)
    load.verify()


def test_a_lost_disk_is_rebuilt(cluster):
    cluster.up("--groups", FEW_GROUPS)
    second = cluster.state / "storage2" / "disk2"
    configure(cluster, "storage2", "storage", disks=f'["disk", "{second}"]')
    stop(cluster, "storage2")
    start(cluster, "storage2")
    admin(cluster, "set", "grace_s", GRACE_S)
    tree = write_tree(
        cluster.mount, seed=3, small=30, medium=20, large_bytes=full(200 << 20, 10 << 20)
    )
    run("sync", "-f", cluster.mount)
    until(
        lambda: storage_status(cluster.status(), "storage2")["stored"] > 0,
        seconds=180,
        what="stored",
    )
    cluster.kill("storage2")
    shutil.rmtree(second)
    start(cluster, "storage2")
    until(
        lambda: [j for j in jobs(cluster, "repair") if j["state"] == "done"],
        seconds=240,
        what=lambda: jobs(cluster),
    )
    disks = ("node", "disks", "--dir", cluster.state / "admin")
    assert f"storage2: disk {second}" in cfs(*disks).stderr
    assert f"storage2: disk {second}" in cfs_json(*disks).stdout
    cluster.kill("storage3")
    remount(cluster)
    assert_same(tree, cluster.mount)


@pytest.mark.acceptance
def test_thirty_nodes_lose_one_and_recover_under_load(cluster):
    cluster.up(
        "--meta",
        1,
        "--storage",
        30,
        "--profile",
        "2+1",
        "--groups",
        128,
        "--shards",
        1,
    )
    tree = write_tree(cluster.mount, seed=4, small=40, medium=40, large_bytes=200 << 20)
    run("sync", "-f", cluster.mount)
    load = Load(cluster.mount / "load", seed=5)
    load.start()
    lost = max(nodes(cluster).values(), key=lambda node: node["stored"])["name"]
    cluster.kill(lost)
    until(lambda: state_of(cluster, lost) == "down", seconds=180, what=f"{lost} is down")
    cfs_json("admin", "node", "out", lost, "--dir", cluster.state / "admin")
    (repair,) = until(
        lambda: [job for job in jobs(cluster, "repair") if job["state"] == "done"],
        seconds=300,
        what=lambda: jobs(cluster),
    )
    assert repair["done"] > 0
    assert repair["rate"] > 400 << 20, "the default rate grows with the cluster"
    assert (repair["findings"], group_count(cluster, lost)) == (0, 0)
    admin(cluster, "node", "remove", lost)
    load.end()
    cluster.kill(max(nodes(cluster).values(), key=lambda node: node["stored"])["name"])
    remount(cluster)
    assert_same(tree, cluster.mount)
    load.verify()
