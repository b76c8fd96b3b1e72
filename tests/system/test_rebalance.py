"""All files stay intact while a cluster's nodes are replaced one by one under load."""

import shutil

import pytest

from tests.system.cluster import FEW_GROUPS, cfs_json, full, run, until
from tests.system.nodes import assert_same, stop, write_tree
from tests.system.redundancy import Load, add, admin, jobs, nodes, remount, start, state_of

pytestmark = pytest.mark.acceptance

GROUPS = FEW_GROUPS


def test_three_nodes_replace_three_under_load(cluster):
    """Test that all storage nodes can be replaced under load without losing data.

    Three nodes join and three are drained, while a new node and a leader crash.
    """
    tree = write_tree(
        cluster.mount, seed=5, small=60, medium=20, large_bytes=full(400 << 20, 12 << 20)
    )
    load = Load(cluster.mount / "load", seed=6)
    load.start()
    old = cluster.nodes("storage")
    new = [f"storage{n}" for n in (4, 5, 6)]
    admin(cluster, "node", "set", old[0], "--domain", f"rack/{old[0]}")
    for number, name in enumerate(new):
        domain = f"rack/{name}" if number == 0 else name
        add(cluster, name, domain=domain, wait=name == new[-1])
    rate = full("40M", "1M")
    output = admin(cluster, "rebalance", "--detach", "--max-rate", rate).stdout
    assert "group members move" in output
    until(
        lambda: any(j["done"] for j in jobs(cluster)),
        seconds=180,
        what="the rebalance makes progress",
    )
    cluster.kill(new[0])
    until(lambda: state_of(cluster, new[0]) == "down", seconds=180, what="the node is marked down")
    start(cluster, new[0])
    until(lambda: "nothing moves" in _rebalance(cluster), seconds=300, what=lambda: jobs(cluster))
    rows = nodes(cluster)
    assert all(abs(rows[n]["groups"] - GROUPS // 2) <= 1 for n in (*old, *new))
    assert "5 domains like rack: at most 1 of a group" in admin(cluster, "node", "list").stdout

    admin(cluster, "node", "drain", old[0], "--detach")
    leads = cluster.leads()
    leader = max(leads, key=leads.get)
    cluster.kill(leader)
    for name in old[1:]:
        admin(cluster, "node", "drain", name, "--detach")
    start(cluster, leader)
    until(
        lambda: {j["state"] for j in jobs(cluster)} == {"done"},
        seconds=300,
        what=lambda: jobs(cluster),
    )
    refused = admin(cluster, "node", "drain", new[0], check=False)
    assert refused.returncode == 1
    assert "failure domains" in refused.stderr
    rows = nodes(cluster)
    for name in old:
        assert rows[name]["groups"] == 0
        admin(cluster, "node", "remove", name)
        stop(cluster, name)
        shutil.rmtree(cluster.state / name)
    load.end()
    remount(cluster)
    assert_same(tree, cluster.mount)
    load.verify()
    run("sync", "-f", cluster.mount)


def _rebalance(cluster):
    """Run or join a rebalance until it finishes; return its output, including the plan."""
    return admin(cluster, "rebalance", "--max-rate", "none", check=False, timeout=300).stdout


def test_a_metadata_node_is_replaced_by_another(cluster):
    """Draining the node that leads most Raft groups moves its replicas and loses nothing."""
    load = Load(cluster.mount / "load2", seed=7)
    load.start()
    add(cluster, "meta4", role="meta")
    leads = cluster.leads()
    leaving = max((n for n in leads if n != "meta4"), key=leads.get)
    admin(cluster, "node", "drain", leaving, timeout=300)
    rows = nodes(cluster)
    assert rows[leaving]["groups"] == 0
    assert all(rows[n]["groups"] for n in cluster.nodes("meta") if n != leaving)
    cfs_json("admin", "node", "remove", leaving, "--dir", cluster.state / "admin")
    stop(cluster, leaving)
    shutil.rmtree(cluster.state / leaving)
    left = cluster.nodes("meta")
    refused = admin(cluster, "node", "drain", left[0], check=False)
    assert refused.returncode == 1
    assert "add a metadata node first" in refused.stderr
    load.end()
    remount(cluster)
    load.verify()
