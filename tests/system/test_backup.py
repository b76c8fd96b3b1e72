"""Recovery from the loss of all metadata nodes, or of a majority of them."""

import shutil
import subprocess
import sys
import time

import pytest

from cfs.fs.membership.directory import NodeDirectory
from tests.system.cluster import LENIENT, cfs, cfs_json, full, until
from tests.system.conftest import running
from tests.system.nodes import assert_same, copy_tree, stop, write_tree
from tests.system.redundancy import admin, jobs
from tests.system.test_fsck import CHURN, fsck
from tests.system.test_scrub import findings, scrub


def back_up(cluster, dest, *options):
    """Run a metadata backup of everything written so far, and return its summary line."""
    if cluster.mount.is_mount():
        cfs("sync", cluster.mount)
    output = cfs("admin", "backup", dest, *options, "--dir", cluster.state / "admin").stdout
    return output.splitlines()[0]


def release(cluster):
    assert "cfs admin release" in str(cluster.status()["problems"])
    admin(cluster, "release")
    assert "cfs admin release" not in str(cluster.status()["problems"])


def new_pieces(line):
    """Parse the number of new chunks from a backup's summary line."""
    return int(line.split(" of them new")[0].split()[-1])


def test_all_metadata_nodes_are_lost_and_restored(cluster, tmp_path):
    tree = write_tree(
        cluster.mount / "tree",
        seed=9,
        small=full(3000, 200),
        medium=full(50, 5),
        large_bytes=full(64 << 20, 1 << 20),
    )
    churn = subprocess.Popen([sys.executable, "-c", CHURN, str(cluster.mount / "churn")])
    try:
        until((cluster.mount / "churn").exists, seconds=20, what="the churn began")
        first = back_up(cluster, tmp_path / "bk", "--with-key", cluster.state / "meta1")
    finally:
        churn.terminate()
        churn.wait()
    copy_tree({"later": b"written after the first backup"}, cluster.mount)
    cfs("umount", cluster.mount)
    cluster.settle(seconds=20 * LENIENT)
    second = back_up(cluster, tmp_path / "bk")
    assert new_pieces(second) <= new_pieces(first)
    until(  # out of a dozen or more; shards keep changing until their background cleanup ends
        lambda: new_pieces(back_up(cluster, tmp_path / "bk")) <= 4,
        seconds=60 * LENIENT,
        what="a backup of the idle cluster reuses the earlier pieces",
    )
    # every segment is written again, and the old ones are freed, as compaction does with some
    admin(cluster, "profile", "set", "1+2", timeout=120)
    metas = cluster.nodes("meta")
    stop(cluster, *metas)
    for name in metas:
        shutil.rmtree(cluster.state / name)
    again = ("admin", "restore", tmp_path / "bk", "--dir", cluster.state / "meta1")
    cfs(*again)
    cfs(*again, "--abort")
    assert not list((cluster.state / "meta1").iterdir())
    cfs_json(
        "admin",
        "restore",
        tmp_path / "bk",
        "--dir",
        cluster.state / "meta1",
        "--log-file",
        "log/node.log",
    )
    cluster.up()
    cluster.settle(seconds=30 * LENIENT)
    [relinked] = [j["result"] for j in jobs(cluster) if j["kind"] == "relink"]
    assert relinked["found_again"] > 0
    assert relinked["missing"] == 0
    assert_same(tree, cluster.mount / "tree")
    assert (cluster.mount / "later").read_bytes() == b"written after the first backup"
    (cluster.mount / "new").write_bytes(b"n" * 300_000)
    assert fsck(cluster)[1] == []
    scrub(cluster, "--deep")
    assert findings(cluster) == []
    release(cluster)
    stop(cluster, "meta1")
    assert "has run since its restore" in cfs(*again, "--abort", check=False).stderr
    cluster.up()


def test_restore_names_the_damaged_piece_of_a_backup(cluster, tmp_path):
    back_up(cluster, tmp_path / "bk", "--with-key", cluster.state / "meta1")
    piece = max((tmp_path / "bk" / "pieces").rglob("*"), key=lambda p: p.stat().st_size)
    data = bytearray(piece.read_bytes())
    data[len(data) // 2] ^= 1
    piece.write_bytes(data)
    done = cfs("admin", "restore", tmp_path / "bk", "--dir", tmp_path / "new", check=False)
    assert done.returncode
    assert piece.name in done.stderr
    (tmp_path / "bk" / "master.key").unlink()
    done = cfs("admin", "restore", tmp_path / "bk", "--dir", tmp_path / "new", check=False)
    assert "specify it with --master-key FILE" in done.stderr


@pytest.mark.acceptance
def test_one_survivor_recovers_from_the_loss_of_a_majority(cluster, tmp_path):
    tree = {f"major/{n}": b"%d" % n * 5000 for n in range(40)}
    copy_tree(tree, cluster.mount)
    cfs("umount", cluster.mount)
    cluster.settle(seconds=20 * LENIENT)
    metas = cluster.nodes("meta")
    stop(cluster, *metas)
    survivor, *lost = metas
    for name in lost:
        shutil.rmtree(cluster.state / name)
    done = cfs("node", "recover-meta", "--dir", cluster.state / survivor, check=False)
    assert done.returncode
    assert "--accept-loss" in done.stderr
    cfs("node", "recover-meta", "--accept-loss", "--dir", cluster.state / survivor)
    cluster.up()
    cluster.settle(seconds=30 * LENIENT)
    assert_same(tree, cluster.mount)
    assert fsck(cluster)[1] == []
    (cluster.mount / "goes-on").write_bytes(b"x" * 200_000)
    assert (cluster.mount / "goes-on").read_bytes() == b"x" * 200_000
    release(cluster)


@pytest.mark.acceptance
def test_a_restore_keeps_reencrypted_files_and_the_trash(tmp_path):
    with running(tmp_path / "c", "--meta", 1, "--storage", 1, "--profile", "1+0") as cluster:
        where, meta = ("--dir", cluster.state / "admin"), cluster.state / "meta1"
        tree = write_tree(cluster.mount / "tree", seed=3, small=5, medium=2, large_bytes=1 << 20)
        cfs("trash", "keep", "30s", *where)
        copy_tree({"deleted": b"in the trash"}, cluster.mount)
        (cluster.mount / "deleted").unlink()
        expired_at = time.monotonic() + 45
        back_up(cluster, tmp_path / "bk", "--with-key", meta)
        cfs("key", "rotate", "--reseal", *where, timeout=120)
        assert "no space is freed" in str(cluster.status()["problems"])
        time.sleep(20)  # for the collector to do its worst
        cluster.down()
        shutil.rmtree(meta)
        cfs("admin", "restore", tmp_path / "bk", "--dir", meta, "--log-file", "log/node.log")
        cluster.up()
        assert_same(tree, cluster.mount / "tree")
        time.sleep(max(10, expired_at - time.monotonic()))

        def is_in_trash():
            return "/deleted" in cfs("trash", "list", cluster.mount).stdout

        assert is_in_trash()
        release(cluster)
        until(lambda: not is_in_trash(), seconds=60, what="the trash expires")


@pytest.mark.acceptance
def test_a_restore_that_has_run_is_aborted_for_an_older_backup(tmp_path):
    with running(tmp_path / "c", "--meta", 1, "--storage", 1, "--profile", "1+0") as cluster:
        meta = cluster.state / "meta1"
        tree = write_tree(cluster.mount / "tree", seed=4, small=5, medium=2, large_bytes=1 << 20)
        back_up(cluster, tmp_path / "older", "--with-key", meta)
        copy_tree({"later": b"only in the newer backup"}, cluster.mount)
        back_up(cluster, tmp_path / "newer", "--with-key", meta)
        epoch, storage = cluster.status()["epoch"], NodeDirectory(cluster.state / "storage1")
        until(lambda: storage.load_map().epoch >= epoch, seconds=30, what="the map arrives")
        cluster.down()
        shutil.rmtree(meta)
        options = ("--dir", meta, "--log-file", "log/node.log")
        cfs("admin", "restore", tmp_path / "newer", *options)
        cluster.up()
        assert (cluster.mount / "later").exists()
        cluster.down()
        abort = ("admin", "restore", tmp_path / "newer", "--dir", meta, "--abort")
        assert "add --accept-loss" in cfs(*abort, check=False).stderr
        cfs(*abort, "--accept-loss")
        old_map = storage.path / "before-restore"
        cfs("admin", "restore", tmp_path / "older", *options, "--map-from", old_map)
        cluster.up()
        assert not (cluster.mount / "later").exists()
        assert_same(tree, cluster.mount / "tree")
        copy_tree({"new": b"n" * 300_000}, cluster.mount)
        release(cluster)
