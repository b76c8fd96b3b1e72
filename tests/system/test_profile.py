"""Changing the erasure profile under load raises fault tolerance from one node to two.

After a change back to a narrower profile, placement groups drop their surplus members, and a node
can be drained again.
"""

import pytest

from tests.system.cluster import FEW_GROUPS, cfs, cfs_json, full, until
from tests.system.nodes import assert_same, write_tree
from tests.system.redundancy import Load, add, admin, jobs, nodes, remount, start

pytestmark = pytest.mark.acceptance

GROUPS = FEW_GROUPS


def test_a_new_profile_reencodes_stored_data(cluster):
    tree = write_tree(
        cluster.mount, seed=8, small=40, medium=20, large_bytes=full(300 << 20, 8 << 20)
    )
    refused = admin(cluster, "profile", "set", "2+2", check=False)
    assert refused.returncode == 1
    assert "needs 4 failure domains" in refused.stderr
    load = Load(cluster.mount / "load", seed=9)
    load.start()
    add(cluster, "storage4")
    admin(cluster, "profile", "set", "2+2", timeout=300)
    assert admin(cluster, "profile", "show").stdout.strip() == "2+2"
    load.end()
    cfs("sync", cluster.mount)  # with two of four nodes left nothing is stored
    until(
        lambda: all(j["state"] == "done" for j in jobs(cluster)),
        seconds=240,
        what=lambda: jobs(cluster),
    )
    until(lambda: cluster.status()["health"] == "ok", seconds=240, what="the cluster is healthy")
    cluster.kill("storage1")
    cluster.kill("storage3")
    remount(cluster)
    assert_same(tree, cluster.mount)
    load.verify()
    for name in ("storage1", "storage3"):
        start(cluster, name)
    until(
        lambda: all(n["state"] == "in" for n in nodes(cluster).values()),
        seconds=60,
        what="all nodes are in",
    )
    load = Load(cluster.mount / "more", seed=10)
    load.start()
    admin(cluster, "profile", "set", "2+1", timeout=300)

    def members():
        return sum(n["groups"] for n in nodes(cluster).values() if n["role"] == "storage")

    until(
        lambda: members() == 3 * GROUPS,
        seconds=240,
        what=lambda: f"{members()} members; {jobs(cluster)}",
    )
    cfs_json("admin", "node", "drain", "storage4", "--dir", cluster.state / "admin", timeout=300)
    load.end()
    remount(cluster)
    assert_same(tree, cluster.mount)
    load.verify()
