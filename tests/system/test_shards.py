"""Adding shards and metadata nodes to running clusters, and trees that span shards."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cfs.core import raft
from cfs.core.ids import shard_of
from cfs.core.meta.spreading import SPREAD_XATTR
from tests.system.cluster import Cluster, cfs, make_accessible, run, until
from tests.system.nodes import runs, stop
from tests.system.test_s3 import client
from tests.system.test_sites import Load, until_same

pytestmark = pytest.mark.acceptance

SMALL = ("--storage", 1, "--profile", "1+0", "--groups", 8)
SOURCES = Path(raft.__file__).parent


@contextlib.contextmanager
def running(base, *options, metas=1):
    cluster = Cluster(base / "state", base / "mnt")
    try:
        cluster.up(*SMALL, "--meta", metas, *options)
        yield cluster
    finally:
        cluster.down()


def admin(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", **options)


def shards(cluster):
    listed = admin(cluster, "admin", "shards", "list", "--json")
    return json.loads(listed.stdout)["shards"]


def grow(cluster, count, *options):
    admin(cluster, "admin", "shards", "set", count, *options)


def directory_in(shard, parent):
    """Create subdirectories of a directory that spreads, until one is in the given shard."""
    numbers = itertools.count()

    def create():
        path = parent / f"d{shard}-{next(numbers)}"
        path.mkdir()
        return path if shard_of(path.stat().st_ino) == shard else path.rmdir()

    return until(create, seconds=120, what=f"a directory of {parent} is in shard {shard}")


def test_a_mounted_tree_extends_into_an_added_shard(tmp_path):
    with running(tmp_path, "--shards", 1) as cluster:
        home, data = cluster.mount / "home", bytes(range(256)) * 2000
        home.mkdir()
        (home / "file").write_bytes(data)
        os.setxattr(home, SPREAD_XATTR, b"1")
        admin(cluster, "snapshot", "create", "before")
        grow(cluster, 2)
        assert (
            "cannot be removed" in admin(cluster, "admin", "shards", "set", 1, check=False).stderr
        )

        user = directory_in(1, home)
        (user / "a" / "moved").mkdir(parents=True)
        (user / "b").mkdir()
        (user / "a" / "moved").rename(user / "b" / "moved")
        (user / "link").hardlink_to(home / "file")
        with (home / "file").open("rb") as source, (user / "copy").open("wb") as target:
            assert os.copy_file_range(source.fileno(), target.fileno(), len(data)) == len(data)
        (user / "copy").rename(home / "copy")
        assert (home / "copy").read_bytes() == (user / "link").read_bytes() == data
        assert user.name in cfs("snapshot", "diff", home, "before", check=False).stdout
        assert shards(cluster)[1]["inodes"] >= 5


@pytest.mark.old_level
def test_backups_the_index_and_s3_cover_added_shards(tmp_path):
    with running(tmp_path / "old", "--shards", 1, "--level", 1) as cluster:
        assert "level 5" in admin(cluster, "admin", "shards", "set", 2, check=False).stderr
        admin(cluster, "admin", "upgrade", "finish")
        (cluster.mount / "early").write_bytes(b"early" * 50_000)
        admin(cluster, "trash", "keep", "1d")
        admin(cluster, "backup", "create", tmp_path / "full")
        admin(cluster, "admin", "backup", tmp_path / "1", "--with-key", cluster.state / "meta1")
        admin(cluster, "admin", "find", "--name", "early")
        s3 = _s3_client(cluster)
        grow(cluster, 3)
        late = directory_in(2, cluster.mount) / "late"
        late.write_bytes(b"late" * 50_000)
        _use_a_spread_bucket(cluster, s3)
        admin(cluster, "backup", "create", tmp_path / "full")
        admin(cluster, "admin", "backup", tmp_path / "3", "--with-key", cluster.state / "meta1")
        assert late.parent.name in admin(cluster, "admin", "find", "--name", "late").stdout

        for count in (3, 1):
            cfs("umount", cluster.mount)
            stop(cluster, "meta1")
            shutil.rmtree(meta := cluster.state / "meta1")
            cfs("admin", "restore", tmp_path / f"{count}", "--dir", meta, "--log-file", "log/n.log")
            cluster.up()
            assert (len(shards(cluster)), late.exists()) == (count, count == 3)
        grow(cluster, 3)
        shutil.copy(cluster.mount / "early", directory_in(2, cluster.mount))
        admin(cluster, "admin", "fsck")

    with running(tmp_path / "new", "--shards", 1) as new:
        restore = ("backup", "restore", tmp_path / "full", "--master-key", meta / "master.key")
        cfs("umount", new.mount)
        assert "cfs admin shards set 3" in admin(new, *restore, check=False).stderr
        grow(new, 3)
        admin(new, *restore)
        new.up()
        assert (new.mount / late.relative_to(cluster.mount)).read_bytes() == b"late" * 50_000


def _s3_client(cluster):
    printed = re.search(r"s3: +(\S+)  access key (\S+)  secret key (\S+)", cluster.up().stdout)
    return client(dict(zip(("address", "access", "secret"), printed.groups(), strict=True)))


def _use_a_spread_bucket(cluster, s3):
    s3.create_bucket(Bucket="spread")
    s3.put_bucket_versioning(Bucket="spread", VersioningConfiguration={"Status": "Enabled"})
    bucket = next(cluster.mount.rglob("spread"))
    os.setxattr(bucket, SPREAD_XATTR, b"1")
    keys, large = [f"p{number}/object" for number in range(10)], bytes(range(256)) * 20_000
    for key in keys:
        here = {"Bucket": "spread", "Key": key}
        first = s3.put_object(**here, Body=large)["VersionId"]
        upload = here | {"UploadId": s3.create_multipart_upload(**here)["UploadId"]}
        tag = s3.upload_part(**upload, PartNumber=1, Body=b"second")["ETag"]
        s3.complete_multipart_upload(
            **upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": tag}]}
        )
        assert s3.get_object(**here, VersionId=first)["Body"].read() == large
        s3.delete_object(**here, VersionId=first)
        assert (bucket / key).read_bytes() == b"second"
    assert [row["Key"] for row in s3.list_objects_v2(Bucket="spread")["Contents"]] == keys
    assert len({shard_of(path.stat().st_ino) for path in bucket.iterdir()}) > 1
    trash = cfs("trash", "list", bucket).stdout
    assert all(f"p{number}/.s3-" in trash for number in range(10)), trash


def keep_busy(directory, done):
    while not done.is_set():
        run("sh", "-c", "mkdir $$ && cd $$ && seq 500 | xargs touch", cwd=directory, timeout=300)


def _unpack_repeatedly(home, uid, archive, done):
    """As one user, extract an archive into new directories and verify it; return those."""
    made = []
    while not done.is_set():
        made.append(home / f"user{uid}-{len(made)}")
        script = 'mkdir "$1" && cd "$1" && tar xf "$2" && cp -al raft links && diff -r raft links'
        run("sh", "-c", script, "-", made[-1], archive, user=uid, timeout=300)
    return made


def test_a_busy_tree_spreads_over_added_shards_and_nodes(tmp_path):
    run("tar", "cf", archive := tmp_path / "tar", "--exclude=*.pyc", "-C", SOURCES.parent, "raft")
    with running(tmp_path, "--shards", 1, metas=3) as cluster:
        make_accessible(archive)
        home, done = cluster.mount / "home", threading.Event()
        home.mkdir()
        home.chmod(0o777)
        (scratch := cluster.mount / "scratch" / "a" / "b").mkdir(parents=True)
        homes = {1001: home, 1002: cluster.second_mount(tmp_path / "second") / "home"}
        cfs("quota", "set", home, "--bytes", "10G")
        admin(cluster, "trash", "keep", "1d")
        with ThreadPoolExecutor() as pool:
            users = [pool.submit(_unpack_repeatedly, homes[u], u, archive, done) for u in homes]
            busy = pool.submit(keep_busy, scratch, done)
            try:
                leader = shards(cluster)[0]["leader"]
                grow(cluster, 4, "--detach")
                cluster.kill(leader)
                until(lambda: not runs(cluster, leader), seconds=30, what="the node exits")
                grow(cluster, 4)
                cluster.up("--meta", 4)
                until(
                    lambda: len({shard_of(path.stat().st_ino) for path in home.iterdir()}) > 2,
                    seconds=240,
                    what="new directories spread",
                )
            finally:
                done.set()
            busy.result()
            made = [home / path.name for user in users for path in user.result()]
        until(lambda: cluster.leads().get("meta4"), seconds=120, what="the new node leads")
        assert any("meta4" in row["replicas"] for row in shards(cluster))
        spread = next(path for path in made if shard_of(path.stat().st_ino))
        cfs("clone", spread, home / "clone")
        shutil.rmtree(spread)
        cfs("undelete", spread)
        for path in (made[0], spread, home / "clone"):
            run("diff", "-r", "--exclude=*.pyc", "--exclude=__pycache__", SOURCES, path / "links")
        admin(cluster, "admin", "fsck")


def test_two_sites_agree_on_the_shards_through_failover_and_failback(tmp_path):
    with running(tmp_path / "a", "--name", "a", "--shards", 1) as a:
        invitation = tmp_path / "invitation"
        invited = json.loads(admin(a, "site", "invite", "b", "--json").stdout)
        invitation.write_text(invited["invitation"])
        with running(tmp_path / "b", "--name", "b", "--follow", invitation) as b:
            for site in (a, b):
                admin(site, "admin", "set", "site_period_s", 1)
            load = Load(a.mount / "many")
            until((b.mount / "many").exists, seconds=120, what="the initial sync")
            assert "add shards at a" in admin(b, "admin", "shards", "set", 2, check=False).stderr
            load.start()
            grow(a, 2)
            (directory_in(1, a.mount) / "replicated").write_bytes(b"r" * 200_000)
            admin(b, "failover", "b")
            load.join()
            load.check_prefix(b.mount, load.done[-1])
            admin(a, "failover", "a")
            until_same(a, b)

            stop(b, "meta1")
            grow(a, 3)
            unreplicated = directory_in(2, a.mount) / "unreplicated"
            unreplicated.write_bytes(b"u" * 200_000)
            cfs("sync", a.mount)
            a.kill("meta1")
            b.up()
            admin(b, "failover", "b", "--accept-loss")
            assert len(shards(b)) == 2
            a.up()
            until(
                lambda: json.loads(admin(a, "site", "status", "--json").stdout)["role"] == "aside",
                seconds=60,
                what="the old primary stops",
            )
            admin(b, "failback", timeout=300)
            until_same(a, b)
            assert unreplicated.read_bytes() == b"u" * 200_000
            for site in (a, b):
                assert len(shards(site)) == 3
                admin(site, "admin", "fsck")
