"""With the trash index, searches and `cfs undelete` give the results of a full scan."""

import os
import random
import shutil

import pytest

from cfs.cli.mount_calls import place_of
from cfs.fs.trash import search as trash_search
from cfs.fs.trash import undelete
from cfs.fs.trash.entries import all_entries
from tests.system import test_restores as unindexed
from tests.system.cluster import LENIENT, cfs, until
from tests.system.databases import check_databases, create_databases, delete_databases
from tests.system.random_trees import describe, grow
from tests.system.test_snapshots import admin

pytestmark = pytest.mark.acceptance

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 3)


@pytest.fixture(scope="module")
def mount(cluster):
    cfs("trash", "keep", "1h", *admin(cluster))
    return cluster.mount


def wait_for_index(mount):
    until(
        lambda: trash_search.Search.open(place_of(mount / "any")),
        seconds=60 * LENIENT,
        what="the trash is indexed",
    )


def test_a_tree_is_found_and_restored_without_a_scan(mount, monkeypatch):
    top = mount / "indexed"
    for seed in (1, 2):  # an older version of the path, and a live directory above it
        (top / "live").mkdir(parents=True, exist_ok=True)
        grow(top / "live" / "twice", random.Random(seed), 12)
        shutil.rmtree(top / "live" / "twice")
    grow(top / "once", random.Random(3), 20)
    (top / "once" / "file").write_text("text")
    os.link(top / "once" / "file", top / "once" / "link")
    before = describe(top / "once", directory_times=False)
    shutil.rmtree(top / "once")
    wait_for_index(mount)
    everything = all_entries(place_of(mount).calls)
    monkeypatch.delattr(trash_search, "scan")
    monkeypatch.delattr(undelete, "scan")
    for path in {"/indexed", *(entry.path for entry in everything if entry.is_directory)}:
        found = trash_search.entries_below(place_of(mount / path[1:]))
        expected = [entry for entry in everything if entry.path.startswith(path + "/")]
        assert sorted(found, key=lambda e: e.ino) == sorted(expected, key=lambda e: e.ino)
    for path in ("once/file", "once/link", "once"):
        assert not undelete.undelete_at(place_of(top / path)).failures
    assert describe(top / "once", directory_times=False) == before
    cfs("trash", "empty", top)
    assert all_entries(place_of(mount).calls) == []


def test_databases_keep_their_commits(mount):
    top = mount / "databases"
    create_databases(top)
    undelete.undelete_at(place_of(top))
    assert not (top / "wal-journal").exists()
    delete_databases(top)
    assert not undelete.undelete_at(place_of(top)).failures
    check_databases(top)
    assert undelete.undelete_at(place_of(top / "wal-journal")).restored


def test_the_difficult_restores_work_with_the_index(cluster, mount, monkeypatch):
    wait_for_index(mount)
    unindexed.test_random_trees_come_back(cluster, 0)
    unindexed.test_an_undelete_that_is_killed_at_any_step_is_finished_by_the_next(
        mount, monkeypatch
    )
    unindexed.test_parts_come_back_one_by_one_below_their_private_parents(mount)
    unindexed.test_private_files_are_not_put_into_a_strangers_directory_or_through_a_link(mount)
    unindexed.test_a_symbolic_link_cannot_pose_as_the_note_of_a_hard_link(mount)
    unindexed.test_a_quota_comes_back_with_its_directory_in_whichever_shard(cluster, mount)
