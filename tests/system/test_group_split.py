"""A cluster that began with two placement groups grows under load."""

import json
import shutil

import pytest

from tests.system.cluster import cfs, cfs_json, make_accessible, run, until
from tests.system.conftest import running
from tests.system.nodes import assert_same, stop, write_tree
from tests.system.redundancy import Load, add, admin, jobs, nodes, remount, start, state_of
from tests.system.test_fsck import fsck
from tests.system.test_scrub import findings, scrub

SMALL = ("--meta", 1, "--shards", 1, "--groups", 2)
WAIT_S = 240
TEXTS = "/usr/share/common-licenses"
NOBODY = ("setpriv", "--reuid", 65534, "--regid", 65534, "--clear-groups")


def groups(cluster):
    return json.loads(admin(cluster, "groups", "show", "--json").stdout)


@pytest.mark.acceptance
@pytest.mark.old_level
def test_a_split_needs_level_five_and_keeps_the_data(tmp_path):
    with running(tmp_path, *SMALL, "--storage", 1, "--profile", "1+0", "--level", 4) as cluster:
        tree = write_tree(cluster.mount, seed=1, small=2, medium=4, large_bytes=1 << 20)
        assert "feature level 5" in admin(cluster, "groups", "set", 6, check=False).stderr
        until(
            lambda: admin(cluster, "upgrade", "finish", check=False).returncode == 0,
            seconds=WAIT_S,
            what="the level is raised",
        )
        assert "multiple of 2" in admin(cluster, "groups", "set", 5, check=False).stderr
        until(
            lambda: admin(cluster, "groups", "set", 6, "--json", check=False).returncode == 0,
            seconds=WAIT_S,
            what=lambda: jobs(cluster),
        )
        assert "placement groups  6 " in admin(cluster, "groups", "show").stdout
        remount(cluster)
        assert_same(tree, cluster.mount)


@pytest.mark.acceptance
def test_growth_under_load_and_a_restore_from_before_it(tmp_path):
    options = (*SMALL, "--storage", 3, "--profile", "2+1")
    with running(tmp_path / "c", *options) as cluster:
        tree = write_tree(cluster.mount / "tree", seed=2, small=20, medium=20, large_bytes=48 << 20)
        cfs("sync", cluster.mount)
        admin(cluster, "backup", tmp_path / "backup", "--with-key", cluster.state / "meta1")
        with cluster.mounted(tmp_path / "second") as second:
            make_accessible(second)
            run("install", "-d", "-o", 65534, second / "nobody")
            load = Load(cluster.mount / "load", seed=3, pause_s=0.5)
            load.start()
            grow(cluster, lambda: run(*NOBODY, "cp", "-r", TEXTS, second / "nobody"))
            load.end()
            assert_same(tree, second / "tree")
        shares = [n["groups"] for name, n in nodes(cluster).items() if name.startswith("storage")]
        assert shares == [256] * 6
        remount(cluster)
        load.verify()
        run("diff", "-r", "--no-dereference", TEXTS, cluster.mount / "nobody/common-licenses")
        assert_clean(cluster)

        cfs("umount", cluster.mount)
        stop(cluster, "meta1")
        shutil.rmtree(cluster.state / "meta1")
        cfs_json(
            "admin",
            "restore",
            tmp_path / "backup",
            "--dir",
            cluster.state / "meta1",
            "--map-from",
            cluster.state / "storage5",
            "--log-file",
            "log/node.log",
        )
        cluster.up()
        cluster.settle(seconds=WAIT_S)
        assert groups(cluster)["groups"] == 512
        assert_same(tree, cluster.mount / "tree")
        assert_clean(cluster)


def grow(cluster, meanwhile):
    """Add nodes until the groups split, and kill two nodes during the rebalance."""
    admin(cluster, "set", "groups_per_node", 50)
    assert groups(cluster)["target"] == 2
    for number in (4, 5, 6):
        add(cluster, f"storage{number}")
    until(lambda: groups(cluster)["groups"] == 512, seconds=WAIT_S, what=lambda: groups(cluster))
    admin(cluster, "rebalance", "--detach", "--max-rate", "100K")
    assert "is running" in admin(cluster, "groups", "set", 1024, check=False).stderr
    cluster.kill("storage1")
    meanwhile()
    until(lambda: state_of(cluster, "storage1") == "down", seconds=WAIT_S, what="it is down")
    cluster.kill("meta1")
    start(cluster, "storage1")
    start(cluster, "meta1")
    until(lambda: state_of(cluster, "storage1") == "in", seconds=WAIT_S, what="it is in")
    rebalance = ("rebalance", "--max-rate", "none")
    until(
        lambda: "nothing moves" in admin(cluster, *rebalance, check=False, timeout=WAIT_S).stdout,
        seconds=WAIT_S,
        what=lambda: jobs(cluster),
    )


def assert_clean(cluster):
    assert fsck(cluster)[1] == []
    scrub(cluster, "--deep")
    assert findings(cluster) == []
