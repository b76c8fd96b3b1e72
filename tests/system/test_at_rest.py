"""Data at rest is encrypted, deduplicated, reclaimed after deletion, and verified on read."""

import shutil
import threading

import pytest

from tests.system.cluster import FEW_GROUPS, LENIENT, LIGHT, full, run, until
from tests.system.conftest import running
from tests.system.nodes import (
    allocated,
    assert_same,
    copy_tree,
    find_bytes,
    flip,
    pack_soon,
    remount,
    runs,
    settle,
    stop,
    storage_status,
    store_data_on,
    volumes,
    write_tree,
)

MARK = b"a passage that no other test will ever write: wexlibrund"
NAME = "unmistakable-quendelforst"
VICTIM = "storage1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The test module's cluster, with small files moved to storage nodes after a second.

    It is in memory. Deduplication gives up on a disk that stalls for a second, as the one that
    all tests share may do.
    """
    base = tmp_path_factory.mktemp("cluster")
    run("mount", "-t", "tmpfs", "-o", "size=8g,mode=755", "tmpfs", base)
    try:
        with running(base, "--groups", FEW_GROUPS, *LIGHT) as instance:
            pack_soon(instance)
            yield instance
    finally:
        run("umount", "--lazy", base)


@pytest.fixture(scope="module")
def tree(cluster):
    """A directory tree on the mount, with all of its data on the storage nodes."""
    contents = write_tree(
        cluster.mount / "tree",
        seed=1,
        small=full(4000, 250),
        medium=full(200, 20),
        large_bytes=full(256 << 20, 12 << 20),
    )
    settle(cluster)
    return contents


def test_space_statistics_match_disk_usage(cluster, tree):
    logical = sum(map(len, tree.values()))

    def agree():
        totals = cluster.status()["bytes"]
        return totals if abs(totals["allocated"] - allocated(cluster)) < 1 << 16 else None

    totals = until(agree, seconds=20, what="the heartbeats show what is stored")
    assert totals["logical"] == logical
    assert 0.9 * logical < totals["deduplicated"] <= logical
    assert totals["compressed"] < totals["deduplicated"]
    assert abs(totals["stored"] - allocated(cluster)) < 0.05 * allocated(cluster)
    assert 1.4 * totals["compressed"] < totals["stored"] < 1.7 * totals["compressed"]
    for category in ("meta_logs", "meta_state", "store_indexes"):
        assert totals[category] > 0, category


def test_the_same_tree_again_takes_no_space(cluster, tree):
    before = settle(cluster, sum(map(len, tree.values())))
    used = allocated(cluster)
    copy_tree(tree, cluster.mount / "again")
    after = settle(cluster, 2 * before["logical"])
    assert after["logical"] == 2 * before["logical"]
    assert allocated(cluster) - used < 0.05 * used
    assert_same(tree, cluster.mount / "again")


def test_storage_nodes_hold_no_plaintext(cluster, tree):
    folder = cluster.mount / f"folder-{NAME}"
    folder.mkdir()
    (folder / f"{NAME}.txt").write_bytes(MARK)
    (folder / f"{NAME}.big").write_bytes(b"".join(b"%8d %s\n" % (i, MARK) for i in range(40_000)))
    needles = [MARK, MARK[:24], NAME.encode(), b"small-1", b"medium-1"]
    contents = [c for c in tree.values() if len(c) > 64]
    needles += [c[len(c) // 2 :][:16] for c in contents[:: len(contents) // 12]]
    assert find_bytes(folder, [MARK])  # proves that the search works
    settle(cluster)
    for name in cluster.nodes("storage"):
        assert find_bytes(cluster.state / name, [b"CFSr"]), "the search reaches the volume logs"
        assert find_bytes(cluster.state / name, needles) == []


@pytest.mark.acceptance
def test_a_damaged_index_never_gives_a_wrong_byte(cluster, tree):
    index = cluster.state / VICTIM / "disk" / "index" / "fragments.db"
    remount(cluster)
    assert flip(index, every=200, seed=2)
    assert_same(tree, cluster.mount / "tree")
    if runs(cluster, VICTIM):
        stop(cluster, VICTIM)
    remount(cluster)
    assert_same(tree, cluster.mount / "tree")
    assert runs(cluster, VICTIM)


def test_damaged_volume_logs_never_give_a_wrong_byte(cluster, tree):
    tree["on-victim"] = store_data_on(cluster, VICTIM, cluster.mount / "tree" / "on-victim")
    settle(cluster)
    counted = cluster.status()["bytes"]["corrupt_reads"]
    for number, path in enumerate(volumes(cluster, VICTIM)):
        assert flip(path, every=20_000, seed=number)
    remount(cluster)
    assert_same(tree, cluster.mount / "tree")

    seen = []

    def noticed():
        status = cluster.status()
        seen[:] = counted, status["bytes"]["corrupt_reads"], status["problems"]
        lines = [p for p in status["problems"] if VICTIM in p and "checksum errors" in p]
        return status["bytes"]["corrupt_reads"] > counted and lines

    until(noticed, seconds=20, what=lambda: f"the status shows damaged reads: {seen}")
    assert storage_status(cluster.status(), VICTIM)["corrupt_reads"] > 0
    # the same after the node replayed damaged logs
    stop(cluster, VICTIM)
    remount(cluster)
    assert_same(tree, cluster.mount / "tree")
    assert runs(cluster, VICTIM)


@pytest.mark.acceptance
def test_space_of_deleted_trees_is_reclaimed_during_other_writes(cluster, tree):
    names = sorted(p.name for p in cluster.mount.iterdir())
    done = threading.Event()
    written = {}

    def write():
        number = 0
        while not done.is_set() and number < 2000:
            content = b"%d kept\n" % number * 2000
            path = cluster.mount / f"kept-{number % 50}"
            path.write_bytes(content)
            written[path] = content
            number += 1
            done.wait(0.05)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for name in names:
            shutil.rmtree(cluster.mount / name)
        until(
            lambda: allocated(cluster) < full(16 << 20, 3 << 20),
            seconds=full(60, 40) * LENIENT,
            what=lambda: f"space is given back; {allocated(cluster)} bytes are left",
        )
        until(lambda: len(written) == 50, seconds=60, what="the writer has written every file")
    finally:
        done.set()
        writer.join(60)
    remount(cluster)
    for path, content in written.items():
        assert path.read_bytes() == content
