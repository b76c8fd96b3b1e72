"""Corruption on a metadata node is never served; it is detected and repaired from peers."""

import os
import random
import sys

import pytest

from tests.system.cluster import ALL_CASES, LENIENT, cfs, cfs_json, full, run, until
from tests.system.nodes import assert_same, flip, remount, runs, stop, write_tree
from tests.system.test_scrub import findings, scrub

VICTIM = "meta2"


@pytest.fixture(scope="module")
def tree(cluster):
    """A directory tree of test files on the mount."""
    return write_tree(
        cluster.mount / "tree",
        seed=6,
        small=full(2000, 150),
        medium=full(50, 4),
        large_bytes=full(32 << 20, 1 << 20),
    )


def wait_for_replicas(cluster):
    """Wait until all replicas are present and have caught up."""
    cluster.settle(seconds=20 * LENIENT)


def check_repaired(cluster, tree):
    """Check that scrub is clean and all data is readable with another metadata node down."""
    scrub(cluster, "--deep")
    assert findings(cluster) == []
    others = [name for name in cluster.nodes("meta") if name != VICTIM]
    for name in others if ALL_CASES else others[:1]:
        stop(cluster, name)
        remount_without(cluster)
        assert_same(tree, cluster.mount / "tree")
        cluster.up()
        wait_for_replicas(cluster)


def assert_node_refuses(cluster):
    """Check that the damaged node exits with a message naming the damage and the remedy."""
    until(lambda: not runs(cluster, VICTIM), seconds=20 * LENIENT, what="the damaged node exits")
    output = (cluster.state / VICTIM / "log" / "output.log").read_text().strip().splitlines()[-1]
    assert "damaged" in output
    assert "cfs node rebuild-meta" in output


def remount_without(cluster):
    """Unmount and mount the test cluster again, leaving any stopped node down."""
    cfs("umount", cluster.mount)
    cfs("mount", "--dir", cluster.state / "client", cluster.mount)


@pytest.mark.acceptance
def test_bytes_flipped_in_the_state_of_a_replica(cluster, tree):
    wait_for_replicas(cluster)
    state = cluster.state / VICTIM / "state" / "data.mdb"
    assert flip(state, every=4000, seed=2)
    remount(cluster)
    assert_same(tree, cluster.mount / "tree")
    if runs(cluster, VICTIM):
        stop(cluster, VICTIM)
    cluster.up()
    assert_node_refuses(cluster)
    cfs_json("node", "rebuild-meta", "--dir", cluster.state / VICTIM)
    cluster.up()
    wait_for_replicas(cluster)
    check_repaired(cluster, tree)


@pytest.mark.acceptance
def test_a_replica_that_lacks_records_is_found_by_a_deep_scrub_and_rebuilt(cluster, tree):
    stop(cluster, VICTIM)
    run_python(DROP, cluster.state / VICTIM / "state")
    cluster.up()
    wait_for_replicas(cluster)
    remount(cluster)
    scrub(cluster, "--deep", "--report")
    found = findings(cluster)
    assert found
    assert all(f["kind"] == "replica" and f["where"] == VICTIM for f in found)
    assert_same(tree, cluster.mount / "tree")
    scrub(cluster, "--deep")
    assert findings(cluster) == []
    wait_for_replicas(cluster)
    check_repaired(cluster, tree)


@pytest.mark.acceptance
def test_scrub_detects_and_rewrites_a_damaged_log(cluster, tree):
    damage_log(cluster, 9)
    scrub(cluster, "--deep", "--report")
    assert {f["kind"] for f in findings(cluster)} == {"log"}
    scrub(cluster, "--deep")
    assert findings(cluster) == []
    cluster.kill(VICTIM)
    until(lambda: not runs(cluster, VICTIM), seconds=20, what="the node exits")
    cluster.up()
    wait_for_replicas(cluster)
    assert_same(tree, cluster.mount / "tree")


def test_a_node_with_a_damaged_log_refuses_to_start_and_is_rebuilt(cluster, tree):
    stop(cluster, VICTIM)
    damage_log(cluster, 12)
    cluster.up()
    assert_node_refuses(cluster)
    assert_same(tree, cluster.mount / "tree")
    output = cfs("node", "rebuild-meta", "--discard", "--dir", cluster.state / VICTIM).stdout
    assert "will start empty" in output
    cluster.up()
    wait_for_replicas(cluster)
    check_repaired(cluster, tree)


def damage_log(cluster, seed):
    """Corrupt bytes in the first half of a metadata node's write-ahead log.

    There, later records prove that the bytes were durable.
    """
    rng = random.Random(seed)
    path = min((cluster.state / VICTIM / "wal").glob("wal-*"))
    with path.open("r+b", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        for _ in range(8):
            at = rng.randrange(64, size // 2)
            old = os.pread(file.fileno(), 1, at)
            os.pwrite(file.fileno(), bytes([old[0] ^ 0x5A]), at)
        os.fsync(file.fileno())


DROP = """
import sys, lmdb
with lmdb.open(sys.argv[1], map_size=1 << 30) as env, env.begin(write=True) as txn:
    keys = [k for k, _ in txn.cursor() if k[:2] != b"\\xff\\xff" and k[2:3] == b"i"]
    for key in keys[:: max(1, len(keys) // 5)]:
        txn.delete(key)
"""


def run_python(program, *arguments):
    """Run a few lines of Python in a process of their own."""
    run(sys.executable, "-c", program, *arguments)
