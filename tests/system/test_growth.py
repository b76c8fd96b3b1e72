"""Group splits, added shards and shard processes together, with sites, tiering and backups."""

import contextlib
import json
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.core.ids import shard_of
from cfs.core.meta.spreading import HUB_SUBDIRECTORIES
from cfs.core.root import restore_hold, restore_review
from cfs.fs.gateway.s3.objects.order import INDEXED_NAMES
from cfs.fs.node import processes
from tests.buckets.faulty import faulty_bucket
from tests.system.cluster import cfs, make_accessible, run, until
from tests.system.nodes import assert_same, stop, write_tree
from tests.system.redundancy import add, jobs, remount
from tests.system.test_group_split import assert_clean, groups
from tests.system.test_meta_processes import (
    WAIT_S,
    add_process,
    admin,
    child_pid,
    kill_child,
    wait_for_leaders,
)
from tests.system.test_s3 import client, serving
from tests.system.test_shards import directory_in, grow, keep_busy, running, shards
from tests.system.test_site_resume import catch_up
from tests.system.test_sites import site_status
from tests.system.test_tier import tier
from tests.system.users import UIDS, Users, shell

pytestmark = pytest.mark.acceptance
ONE_SHARD = ("--shards", 1)
REARRANGE = """
umask 027
for n in 1 2 3 4 5 6; do mkdir -p $1$n/a/b; seq ${n}0000 >$1$n/a/b/file; done
cp -al ${1}1 ${1}links
rsync -aHA --link-dest=../${1}2 ${1}2/ ${1}copy
for n in 2 3 4; do mv $1$n/a ${1}1/a/b/$n; ln ${1}1/a/b/$n/b/file $1$n/link; done
mv ${1}5 ${1}1/a/b/2/5
mv ${1}6/a/b/file ${1}3/link
mv -T ${1}4 ${1}6/a/b
echo more >>${1}2/link
rm ${1}1/a/b/file
"""


def split(cluster, count):
    until(
        lambda: not admin(cluster, "admin", "groups", "set", count, check=False).returncode,
        seconds=WAIT_S,
        what=lambda: groups(cluster),
    )


def add_storage(cluster, name):
    add(cluster, name)
    admin(cluster, "admin", "rebalance", "--max-rate", "none")


def wait_for_jobs(cluster, kind):
    def are_done():
        """The hold and the review of a restore last until an administrator ends them."""
        manual = (restore_hold.KIND, restore_review.KIND)
        others = [job for job in jobs(cluster) if job["kind"] not in manual]
        return all(job["state"] == "done" for job in others)

    until(lambda: jobs(cluster, kind) and are_done(), seconds=WAIT_S, what=lambda: jobs(cluster))


def listed(cluster, key):
    """List the bucket `many` through a new gateway, which has nothing cached."""
    with serving(cluster) as (_, address):
        pages = client(key, address).get_paginator("list_objects_v2").paginate(Bucket="many")
        return [row["Key"] for page in pages for row in page["Contents"]]


def test_two_sites_grow_during_replication_then_fail_over_and_back(tmp_path):
    users, invitation = Users(tmp_path), tmp_path / "invitation"
    names = [f"{number:04}" for number in range(INDEXED_NAMES + 100)]
    with running(tmp_path / "a", "--name", "a", *ONE_SHARD) as a:
        admin(a, "trash", "keep", "1d")
        tree = write_tree(a.mount / "tree", seed=1, small=10, medium=10, large_bytes=20 << 20)
        (a.mount / "many").mkdir()
        run("touch", *names, cwd=a.mount / "many")
        key = json.loads((a.state / "admin/s3-key.json").read_text())
        assert listed(a, key) == names
        invited = json.loads(admin(a, "site", "invite", "b", "--json").stdout)
        invitation.write_text(invited["invitation"])
        admin(a, "site", "throttle", "500K")
        with running(tmp_path / "b", "--name", "b", "--follow", invitation) as b:
            with users.working(a.mount, a.mount / "early"):
                for site, count in ((a, 16), (b, 24)):
                    admin(site, "admin", "set", "site_period_s", 2)
                    split(site, count)
                    add_process(site, "meta1")
                    add_storage(site, "storage2")
                grow(a, 3)
                for site in (a, b):
                    wait_for_leaders(site, "meta1", "meta1/2")
                    kill_child(site, "meta1")
                admin(a, "site", "throttle", "none")
            late = directory_in(2, a.mount)
            users.work(a.mount, late)
            (a.mount / "tree").rename(late / "tree")
            catch_up(a, b)
            shutil.rmtree(late)
            (a.mount / "many" / names.pop(7)).unlink()
            cfs("sync", a.mount)
            catch_up(a, b)
            assert listed(b, key) == names

            admin(b, "site", "pause")
            users.work(a.mount, directory_in(1, a.mount))
            cfs("sync", a.mount)
            a.down()
            admin(b, "failover", "b", "--accept-loss")
            cfs("undelete", b.mount / late.name)
            assert_same(tree, b.mount / late.name / "tree")
            (b.mount / "many/new").touch()
            assert listed(b, key) == [*names, "new"]
            with users.working(b.mount, b.mount / "early"):
                grow(b, 4)
                split(b, 48)
            users.work(b.mount, directory_in(3, b.mount))
            shutil.rmtree(b.mount / late.name / "tree")

            a.up()
            until(lambda: site_status(a)["role"] == "aside", seconds=WAIT_S, what="a stops")
            admin(b, "failback")
            catch_up(b, a)
            admin(a, "failover", "a")
            cfs("undelete", late / "tree")
            catch_up(a, b)
            for site in (a, b):
                remount(site)
                users.verify(site.mount)
                assert_same(tree, site.mount / late.name / "tree")
                assert listed(site, key) == [*names, "new"]
                assert len(shards(site)) == 4
                assert_clean(site)


def test_tiered_data_and_backups_survive_growth_and_a_new_profile(tmp_path):
    users, full = Users(tmp_path), tmp_path / "full"
    options = (*ONE_SHARD, "--storage", 2, "--profile", "1+1", "--groups", 2)
    with faulty_bucket() as s3, running(tmp_path / "old", *options) as cluster:
        mount, meta = cluster.mount, cluster.state / "meta1"
        tree = write_tree(mount / "tree", seed=2, small=10, medium=10, large_bytes=20 << 20)
        cfs("sync", mount)
        policy = ("--recall-reads", 0, "--high", "100%")
        tier(cluster, "add", "s3://bucket/a", *policy, *s3.options(tmp_path))
        tier(cluster, "evict", "/")
        admin(cluster, "backup", "create", full)
        admin(cluster, "admin", "backup", tmp_path / "before", "--with-key", meta)
        with users.working(mount, mount / "early"):
            split(cluster, 8)
            add_process(cluster, "meta1")
            grow(cluster, 3)
            add_storage(cluster, "storage3")
        late = directory_in(2, mount)
        cfs("clone", mount / "tree", late / "tree")
        admin(cluster, "snapshot", "create", "tiered")
        with users.working(mount, late):
            admin(cluster, "admin", "profile", "set", "2+1", "--detach")
            kill_child(cluster, "meta1")
            admin(cluster, "backup", "create", full)
            wait_for_jobs(cluster, "reencode")
        cfs("sync", mount)
        assert tier(cluster, "evict", "/")["result"]["bytes"] > 20 << 20
        split(cluster, 16)
        admin(cluster, "backup", "create", full)
        admin(cluster, "admin", "backup", tmp_path / "after", "--with-key", meta)
        for backup in ("before", "after"):
            admin(cluster, "admin", "drill", "restore", tmp_path / backup)

        restore_metadata(cluster, tmp_path / "after")
        users.verify(mount)
        assert_same(tree, mount / ".snapshots/tiered" / late.name / "tree")
        assert_clean(cluster)
        restore_metadata(cluster, tmp_path / "before", "--map-from", cluster.state / "storage3")
        assert_same(tree, mount / "tree")
        assert_clean(cluster)
        shutil.copytree(full, fewer_shards := tmp_path / "fewer-shards")
        admin(cluster, "backup", "create", fewer_shards)

    with running(tmp_path / "small", *ONE_SHARD) as new:
        cfs("umount", new.mount)
        admin(new, "backup", "restore", fewer_shards, "--master-key", meta / "master.key")
        new.up()
        assert_same(tree, new.mount / "tree")
        assert_clean(new)

    with running(tmp_path / "new", *ONE_SHARD) as new:
        cfs("umount", new.mount)
        grow(new, 4)
        add_process(new, "meta1")
        admin(new, "backup", "restore", full, "--master-key", meta / "master.key")
        new.up()
        users.verify(new.mount)
        assert_same(tree, new.mount / late.name / "tree")
        assert_clean(new)


def restore_metadata(cluster, backup, *options):
    cfs("umount", cluster.mount)
    stop(cluster, "meta1")
    shutil.rmtree(meta := cluster.state / "meta1")
    cfs("admin", "restore", backup, "--dir", meta, "--log-file", "log/node.log", *options)
    cluster.up()
    assert ("S3 key" in admin(cluster, "admin", "review").stdout) == ("--map-from" in options)
    admin(cluster, "admin", "review", "--done")
    wait_for_jobs(cluster, "relink")
    admin(cluster, "admin", "release")


def test_shard_processes_follow_new_keys_and_keep_journalled_writes(tmp_path):
    users, nodes = Users(tmp_path), ("meta1", "meta2", "meta3")
    names = (*nodes, *(f"{name}/2" for name in nodes))
    with running(tmp_path, *ONE_SHARD, metas=3) as cluster:
        mount = cluster.mount
        with users.working(mount, mount / "early"):
            for name in nodes:
                add_process(cluster, name)
            grow(cluster, 5)
            wait_for_leaders(cluster, *names)
        shard, leader = next(
            (number, row["leader"].removesuffix("/2"))
            for number, row in enumerate(shards(cluster))
            if number and row["leader"].endswith("/2")
        )
        late = directory_in(shard, mount)
        with users.working(mount, late):
            admin(cluster, "key", "replace-master")
            admin(cluster, "cluster", "rotate-ca")
            kill_child(cluster, leader)
            admin(cluster, "key", "rotate", "--reseal")
            grow(cluster, 6)
        wait_for_leaders(cluster, *names)
        admin(cluster, "admin", "drill", "leader", "--outage=20s", "--yes")
        wait_for_leaders(cluster, *names)

        doomed = cluster.second_mount(tmp_path / "doomed")
        pids = [processes.running(cluster.join("doomed")), *(child_pid(cluster, n) for n in nodes)]
        log = os.open(doomed / late.name / "log", os.O_WRONLY | os.O_CREAT | os.O_SYNC)
        for number in range(100):
            os.write(log, bytes([number]))
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(OSError):
            os.close(log)
        assert (late / "log").read_bytes() == bytes(range(100))
        assert any("journal_replayed" in p.read_text() for p in cluster.state.glob("*/log/node*"))
        wait_for_leaders(cluster, *names)
        assert_clean(cluster)

        with users.working(mount, late):
            admin(cluster, "node", "revoke", "--name", leader)
        remount(cluster)
        users.verify(mount)


def assert_equal_trees(expected, actual):
    """Compare names, contents, owners, modes, ACLs and hard links."""
    for source, target in ((expected, actual), (actual, expected)):
        assert run("rsync", "-nirlpgocHA", f"{source}/", target).stdout == ""


def test_an_automatically_spread_tree_behaves_like_a_local_one(tmp_path):
    with running(tmp_path, *ONE_SHARD) as cluster:
        home, local, done = cluster.mount / "home", tmp_path / "local", threading.Event()
        make_accessible(local)
        for top in (home, local):
            run("install", "-d", "-m", "3777", "-g", 500, top)
            run("setfacl", "-dm", "u:1003:rx", top)
            run("mkdir", *range(HUB_SUBDIRECTORIES), cwd=top)
        (scratch := cluster.mount / "scratch/a/b").mkdir(parents=True)
        cfs("quota", "set", home, "--bytes", "30M", "--inodes", 400)
        cfs("snapshot", "create", "empty", home)
        grow(cluster, 3)
        add_process(cluster, "meta1")
        wait_for_leaders(cluster, "meta1", "meta1/2")
        with ThreadPoolExecutor() as pool:
            busy = pool.submit(keep_busy, scratch, done)
            try:
                directory_in(2, home).rmdir()
            finally:
                done.set()
            busy.result()
            admin(cluster, "trash", "keep", "1d")
            second = cluster.second_mount(tmp_path / "second") / "home"
            tops = zip(2 * UIDS, (home, second, local, local), strict=True)
            for task in [pool.submit(shell, uid, top, REARRANGE, f"{uid}-") for uid, top in tops]:
                task.result()
        assert len({shard_of(path.stat().st_ino) for path in home.rglob("*")}) == 3
        assert_equal_trees(local, home)
        cfs("snapshot", "create", "full", home)
        kill_child(cluster, "meta1")
        assert_equal_trees(local, home / ".snapshots/full")
        cfs("clone", home, cluster.mount / "clone")
        assert_equal_trees(local, cluster.mount / "clone")

        cfs("trash", "empty", home)
        shutil.rmtree(home)
        cfs("undelete", home)
        assert_equal_trees(local, home)
        cfs("snapshot", "restore", "empty", home)
        assert len(list(home.iterdir())) == HUB_SUBDIRECTORIES
        cfs("snapshot", "restore", "full", home)
        assert_equal_trees(local, second)

        fill = "for d in *-*; do dd if=/dev/urandom of=$d/fill bs=1M count=4 conv=fsync; done"
        assert "quota exceeded" in run("sh", "-c", fill, cwd=home, check=False).stderr
        assert 20 << 20 < sum(path.stat().st_size for path in home.glob("*/fill")) <= 30 << 20
        assert admin(cluster, "quota", "check").stdout.startswith("all counts are correct")
        assert_clean(cluster)
