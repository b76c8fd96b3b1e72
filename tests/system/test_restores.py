"""`cfs undelete` and `cfs snapshot restore` reproduce the original tree exactly, across shards."""

import json
import os
import random
import re
import shutil
import stat

import pytest

from cfs.cli.mount_calls import place_of
from cfs.core.ids import shard_of
from cfs.fs.trash import undelete
from tests.system.cluster import cfs, full, make_accessible, run, until
from tests.system.conftest import running
from tests.system.random_trees import damage, describe, grow
from tests.system.test_snapshots import admin, take

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 3)
SEEDS = range(full(25, 1))
MIB = 1 << 20
ANN, EVE = 51001, 51002


@pytest.fixture(scope="module")
def mount(cluster):
    cfs("trash", "keep", "1h", *admin(cluster))
    return cluster.mount


def trashed_paths(top):
    return {e["path"] for e in json.loads(cfs("trash", "list", "--json", top).stdout)}


def limit(cluster, top, *limits):
    cfs("quota", "set", top, *limits, *admin(cluster))


def quotas(cluster, top):
    rows = json.loads(cfs("quota", "list", "--json", top, *admin(cluster)).stdout)
    return [(r["name"], r["bytes_hard"], r["state"]) for r in rows if not r["gone"]]


def test_a_file_removed_right_after_the_trash_is_turned_on_keeps_its_bytes(mount):
    (mount / "early").write_text("text")
    (mount / "early").unlink()
    assert undelete.undelete_at(place_of(mount / "early")).restored == 1
    assert (mount / "early").read_text() == "text"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.usefixtures("mount")
def test_random_trees_come_back(cluster, seed):
    restore_random_tree(cluster, seed)


@pytest.mark.acceptance
@pytest.mark.old_level
def test_random_trees_come_back_from_the_oldest_formats(tmp_path):
    with running(tmp_path, *OPTIONS, "--level", 1) as cluster:
        cfs("trash", "keep", "1h", *admin(cluster))
        for seed in SEEDS:
            restore_random_tree(cluster, seed)


def restore_random_tree(cluster, seed):
    rng, top = random.Random(seed), cluster.mount / f"random{seed}"
    grow(top, rng, 50)
    before, untimed = describe(top), describe(top, directory_times=False)
    take(cluster, top.name, top)
    damage(top, rng, 25)
    assert describe(top) != before
    cfs("snapshot", "restore", top.name, top)
    assert describe(top) == before
    cfs("trash", "empty", top)
    shutil.rmtree(top)
    cfs("undelete", top)
    assert describe(top, directory_times=False) == untimed
    assert not trashed_paths(top)


class KilledError(BaseException):
    """Raised by a test to simulate `cfs undelete` being killed partway."""


def test_an_undelete_that_is_killed_at_any_step_is_finished_by_the_next(mount, monkeypatch):
    top = mount / "killed"
    grow(top, random.Random(3), full(40, 12))
    before = describe(top, directory_times=False)
    shutil.rmtree(top)
    budget = 0

    def dying(call):
        def step(*arguments, **options):
            nonlocal budget
            call(*arguments, **options)
            budget -= 1
            if not budget:
                raise KilledError

        return step

    with monkeypatch.context() as patch:
        for name in ("mkdir", "rename", "chown", "chmod", "setxattr"):
            patch.setattr(os, name, dying(getattr(os, name)))
        for kills in range(500):
            budget = 1 + kills % 9  # a directory's attributes take up to eight steps
            try:
                assert not undelete.undelete_at(place_of(top)).failures
                break
            except KilledError:
                continue
            except undelete.NotFound:  # the last step had been taken
                break
    assert kills > 3
    assert describe(top, directory_times=False) == before


def test_parts_come_back_one_by_one_below_their_private_parents(mount):
    top = mount / "parts"
    (top / "monday").mkdir(parents=True)
    (top / "tuesday").mkdir()
    (top / "monday" / "a").write_text("a")
    os.link(top / "monday" / "a", top / "tuesday" / "a")
    os.chown(top, ANN, ANN)
    run("setfacl", "-m", f"u:{EVE}:r,g::-,o::-,d:u:{EVE}:rwx", top)
    before = describe(top, directory_times=False)
    for part in ("monday", "tuesday", ""):
        shutil.rmtree(top / part)
    cfs("undelete", top / "monday" / "a")
    now = describe(top)["."]
    assert all(now[key] == before["."][key] for key in ("mode", "owner", "xattrs"))
    assert trashed_paths(top) == {"/parts/tuesday", "/parts/tuesday/a"}
    cfs("undelete", top)
    assert describe(top, directory_times=False) == before


def test_private_files_are_not_put_into_a_strangers_directory_or_through_a_link(mount):
    top = mount / "shared"
    (top / "private").mkdir(0o700, parents=True)
    (top / "private" / "secret").write_text("secret")
    (top / "elsewhere").mkdir()
    shutil.rmtree(top / "private")
    (top / "private").mkdir(0o700)
    os.chown(top / "private", EVE, EVE)
    done = cfs("undelete", top / "private", check=False)
    assert (done.returncode, "open to more users" in done.stderr) == (1, True)
    assert not list((top / "private").iterdir())
    (top / "private").rename(top / "away")
    (top / "private").symlink_to("elsewhere")
    cfs("undelete", top)
    assert not list((top / "elsewhere").iterdir())
    assert "/shared/private/secret" in trashed_paths(top)


def test_a_snapshot_restore_fills_no_directory_of_a_stranger(cluster, mount):
    top = mount / "scratch"
    secret = top / "private" / "inner" / "secret"
    secret.parent.mkdir(parents=True)
    secret.write_text("secret")
    (top / "private").chmod(0o700)
    take(cluster, "strangers", top)
    secret.unlink()
    (top / "private").chmod(0o755)
    cfs("snapshot", "restore", "strangers", secret)  # its owner has opened the same directory
    shutil.rmtree(top / "private")
    secret.parent.mkdir(parents=True)
    os.chown(top / "private", EVE, EVE)
    for path in (secret, secret.parent, top):
        done = cfs("snapshot", "restore", "strangers", path, check=False)
        assert (done.returncode, "private has replaced" in done.stderr) == (1, True), path
        assert not secret.exists()
    (top / "private").rename(mount / "strangers")
    cfs("admin", "job", "resume", re.search(r"job resume (\d+)", done.stderr)[1], "--on", mount)
    until(secret.exists, seconds=60, what="the resumed restore")
    assert secret.read_text() == "secret"


def test_a_symbolic_link_cannot_pose_as_the_note_of_a_hard_link(mount):
    (mount / "victim").write_text("secret")
    target = f"cfs-removed-link/{(mount / 'victim').stat().st_ino:x}/1/0/forged"
    (mount / "forged").symlink_to(target)
    (mount / "forged").unlink()
    cfs("undelete", mount / "forged")
    assert str((mount / "forged").readlink()) == target


def test_a_quota_comes_back_with_its_directory_in_whichever_shard(cluster, mount):
    directories = [mount / f"quota{number}" for number in range(8)]
    for directory in directories:
        directory.mkdir()
    first = directories[0]
    top = next(p for p in directories if shard_of(p.stat().st_ino) != shard_of(first.stat().st_ino))
    first.rename(top)  # once recreated, it will be in a different shard than its files
    grow(top / "tree", random.Random(5), 15)
    limit(cluster, top, "--bytes", "100M")
    before, wanted = describe(top, directory_times=False), quotas(cluster, top)
    take(cluster, "quota")
    shutil.rmtree(top)
    cfs("undelete", top)
    assert (describe(top, directory_times=False), quotas(cluster, top)) == (before, wanted)
    shutil.rmtree(top)
    cfs("snapshot", "restore", "quota", top / "tree")  # its parent is missing, too
    assert (describe(top, directory_times=False), quotas(cluster, top)) == (before, wanted)
    shutil.rmtree(top)
    cfs("snapshot", "restore", "quota", top)
    assert (describe(top, directory_times=False), quotas(cluster, top)) == (before, wanted)


def test_only_the_final_state_of_a_restore_has_to_fit_a_quota(cluster, mount):
    top = mount / "tight" / "ann"
    (top / "later").mkdir(parents=True)
    for name in ("damaged", "cut", "linked"):
        (top / name).write_bytes(os.urandom(MIB))
    os.link(top / "linked", top / "later" / "linked")
    limit(cluster, top, "--bytes", 3 * MIB + MIB // 2)
    before = describe(top.parent)
    take(cluster, "tight", top.parent)
    os.truncate(top / "cut", 0)
    for name in ("damaged", "linked"):
        with (top / name).open("r+b") as file:
            file.write(b"damage")
    (top / "later" / "new").write_bytes(bytes(MIB))
    cfs("snapshot", "restore", "tight", top.parent)
    assert describe(top.parent) == before
    os.truncate(top / "cut", 5)
    limit(cluster, top, "--bytes", 2 * MIB + MIB // 2)
    done = cfs("snapshot", "restore", "tight", top / "cut", check=False)
    assert (done.returncode, "quota" in done.stderr) == (1, True)
    assert describe(top.parent).keys() == before.keys(), "no temporary file is left"
    assert stat.S_ISREG((top / "cut").lstat().st_mode)
    assert (top / "cut").stat().st_size == 5


def test_a_plain_up_continues_the_cluster_as_it_is(cluster):
    cluster.up()
    assert (len(cluster.nodes("meta")), len(cluster.nodes("storage"))) == (1, 1)


def test_root_restores_from_a_snapshot_whose_own_directory_is_gone(cluster, mount):
    top, beside = mount / "above" / "top", mount / "above" / "top-beside"
    top.parent.mkdir()
    grow(top, random.Random(1), 8)
    beside.touch()
    before = describe(top)
    cfs("snapshot", "create", "of-top", top, *admin(cluster))
    shutil.rmtree(top.parent)
    assert "does not contain" in cfs("snapshot", "restore", "of-top", beside, check=False).stderr
    cfs("snapshot", "restore", "of-top", top)
    assert describe(top) == before

    (top / "later").touch()
    assert "+ /later" in cfs("snapshot", "diff", top, "of-top").stdout
    cfs("snapshot", "restore", "of-top", top)
    assert describe(top) == before
    make_accessible(mount)
    hidden = mount / ".snapshots/.trash/@of-top"
    assert hidden.is_dir()
    assert "Permission denied" in run("ls", hidden, user=EVE, check=False).stderr
