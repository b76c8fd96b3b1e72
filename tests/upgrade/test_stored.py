"""Opens the stopped cluster and the backups that the software of each earlier level has written."""

import shutil

import pytest

from cfs.core import levels
from tests.system.nodes import stop
from tests.system.test_snapshots import admin
from tests.unit.seeds import rare
from tests.upgrade.contents import TREES, differences, fill, picture, pictures
from tests.upgrade.software import PREVIOUS
from tests.upgrade.test_previous_release import finish, upgrade_status
from tests.upgrade.test_upgrade import assert_whole, await_conversion

SMALL = ("--meta", 1, "--groups", 16, "--shards", 3)
FULL_BACKUPS = 4
"""The feature level that introduced `cfs backup`."""


@pytest.mark.parametrize("level", [levels.OLDEST, *rare(*PREVIOUS)], indirect=True)
def test_a_stored_cluster_and_its_backups_open(clusters, level, previous, new, tmp_path):
    cluster = clusters("a", previous, *SMALL)
    if level > levels.OLDEST:
        cluster.cfs("admin", "upgrade", "finish", *admin(cluster))
    fill(cluster, cluster.mount, cluster.mount)
    was = pictures(cluster, cluster.mount)
    meta = cluster.state / "meta1"
    if level >= FULL_BACKUPS:
        cluster.cfs("backup", "create", tmp_path / "full", *admin(cluster))
    cluster.cfs("admin", "backup", tmp_path / "metadata", "--with-key", meta, *admin(cluster))
    cluster.down()  # kills the nodes, so the new software also replays the old logs

    cluster.cfs = new.cfs
    cluster.up()
    assert upgrade_status(cluster)["level"] == level
    assert not differences(was, pictures(cluster, cluster.mount))
    finish(cluster)
    await_conversion(cluster)
    assert not differences(was, pictures(cluster, cluster.mount))
    assert_whole(cluster)

    cluster.cfs("umount", cluster.mount)
    stop(cluster, "meta1")
    shutil.rmtree(meta)
    restore = ("admin", "restore", tmp_path / "metadata", "--map-from", cluster.state / "storage1")
    cluster.cfs(*restore, "--dir", meta, "--log-file", "log/node.log")
    cluster.up()
    assert not differences(was, pictures(cluster, cluster.mount))
    cluster.down()

    if level >= FULL_BACKUPS:
        other = clusters("b", new, *SMALL)
        other.cfs("umount", other.mount)
        key = meta / "master.key"
        other.cfs("backup", "restore", tmp_path / "full", "--master-key", key, *admin(other))
        other.up()
        trees = {name: was[name] for name in TREES}
        assert not differences(trees, {name: picture(other.mount / name) for name in TREES})
