"""An aborted `cfs snapshot restore` leaves a random tree as it was before the restore."""

import json
import os
import random
from pathlib import Path

import pytest

from tests.system.cluster import cfs, cfs_as, checked, full, make_accessible, until
from tests.system.random_trees import damage, describe, grow
from tests.system.redundancy import jobs, start, state_of
from tests.system.test_snapshots import admin, take

pytestmark = pytest.mark.acceptance

GROUPS = 8
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2)
ANN = 51001


def names_of_snapshots(cluster):
    listed = json.loads(cfs("snapshot", "list", "--json", *admin(cluster)).stdout)
    return [snapshot["name"] for snapshot in listed["snapshots"]]


@pytest.mark.parametrize("seed", range(full(10, 3)))
def test_an_abort_puts_a_random_tree_back(cluster, seed):
    top, rng = cluster.mount / f"tree{seed}", random.Random(seed)
    grow(top, rng, 60)
    take(cluster, top.name, top)
    damage(top, rng, 80)
    before = describe(top)
    restore = ("snapshot", "restore", top.name, top, "--detach", "--max-rate", "4K")
    number = json.loads(cfs(*restore, "--json").stdout)["id"]
    until(lambda: jobs(cluster, "restore")[-1]["done"] > 2, seconds=60, what="the restore begins")
    if not seed:
        cluster.kill("meta1")
        start(cluster, "meta1")
        until(lambda: state_of(cluster, "meta1"), seconds=60, what="meta1 answers")
    assert f"before-restore-{number}" in names_of_snapshots(cluster)
    cfs("admin", "job", "abort", number, *admin(cluster), timeout=120)
    assert jobs(cluster, "abort")[-1]["result"]["restored"]
    assert describe(top) == before
    assert f"before-restore-{number}" not in names_of_snapshots(cluster)


def test_a_user_aborts_a_restore_of_her_own_files(cluster):
    def as_ann(*words):
        return checked(cfs_as(ANN, *words)).stdout

    def fill(names, text):
        for name in names:
            (home / name).write_text(text)
            os.chown(home / name, ANN, ANN)

    make_accessible(cluster.mount)
    (home := cluster.mount / "ann").mkdir()
    os.chown(home, ANN, ANN)
    fill(map(str, range(60)), "old")
    take(cluster, "ann", home)
    fill([*map(str, range(60)), "added"], "newer")
    before = describe(home)
    restore = ("snapshot", "restore", "ann", home, "--detach", "--json", "--max-rate", "4K")
    number = json.loads(as_ann(*restore))["id"]
    paths = [home / str(name) for name in range(60)]
    until(lambda: "old" in map(Path.read_text, paths), seconds=60, what="a file is replaced")
    as_ann("admin", "job", "abort", number, "--on", home)
    assert describe(home) == before
