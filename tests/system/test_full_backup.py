"""A file system comes back from nothing but a full backup and the master key."""

import contextlib
import errno
import hashlib
import json
import os
import random
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import boto3
import pytest

from tests.buckets.faulty import faulty_bucket
from tests.buckets.independent import minio, seaweedfs
from tests.buckets.service import Service
from tests.system.cluster import cfs, make_accessible, run, until
from tests.system.conftest import running
from tests.system.redundancy import admin, jobs
from tests.system.test_fsck import CHURN, fsck
from tests.system.test_s3 import serving
from tests.system.test_scrub import findings, scrub
from tests.system.test_secondary import Site

MIB = 1 << 20
WAIT_S = 240
DEST = "s3://bucket/cfs"
SMALL = ("--meta", 1, "--storage", 1, "--profile", "1+0")
SECRET_NAME = "a-name-that-must-stay-secret"


def cluster_in(base, size=SMALL):
    return running(base, *size, "--shards", 2, "--groups", 8)


def command(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", timeout=600, **options)


def backup(cluster, *words):
    """Run a `cfs backup` command, and return its JSON document or its last event."""
    where = ("--dir", cluster.state / "admin") if cluster else ()
    output = cfs("backup", *words, *where, "--json", timeout=600).stdout
    return json.loads(output if output.startswith("{\n") else output.splitlines()[-1])


def refusal(cluster, *words):
    done = command(cluster, "backup", *words, check=False)
    assert done.returncode
    assert "Traceback" not in done.stderr, done.stderr
    return done.stderr


@contextlib.contextmanager
def started(*words):
    """Run a Python program, and kill it at the end of the block."""
    with subprocess.Popen([sys.executable, *map(str, words)]) as process:
        try:
            yield process
        finally:
            process.kill()


def in_background(cluster, *words):
    return started("-m", "cfs.cli.main", "backup", *words, "--dir", cluster.state / "admin")


def save_key(cluster, path):
    return "--master-key", shutil.copy(cluster.state / "meta1" / "master.key", path)


def populate(cluster, large_bytes=3 * MIB):
    """Create every kind of inode and attribute, for two users, and a quota."""
    rng, home = random.Random(1), cluster.mount / "home"
    for uid in (1001, 1002):
        (own := home / str(uid)).mkdir(parents=True)
        for name, size in {"empty": 0, SECRET_NAME: 100, "\udcff": 70_000}.items():
            (own / name).write_bytes(rng.randbytes(size))
        run("chown", "-R", f"{uid}:{uid}", own)
    (home / "large").write_bytes(rng.randbytes(large_bytes))
    with (home / "sparse").open("wb") as file:
        file.seek(5 * MIB)
        file.write(rng.randbytes(64 << 10))
        file.truncate(9 * MIB)
    (home / "sparse").chmod(0o4751)
    os.link(home / "large", home / "1001" / "link")
    (home / "symlink").symlink_to("large")
    os.mkfifo(home / "fifo")
    os.mknod(home / "null", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    for path in (cluster.mount, home, home / "large"):
        os.setxattr(path, "user.colour", rng.randbytes(300))
    run("setfacl", "-m", "u:1002:r,o::-", home / "1001" / SECRET_NAME)
    run("setfacl", "-d", "-m", "g:1002:rx", home / "1001")
    for name in ("a", "b", "c", "limited"):  # top-level directories spread over the shards
        (cluster.mount / name).mkdir()
        (cluster.mount / name / "file").write_bytes(rng.randbytes(200_000))
    os.link(cluster.mount / "a" / "file", cluster.mount / "b" / "link")
    command(cluster, "quota", "set", cluster.mount / "limited", "--bytes", "1M")


def describe(top, *, exact=True):
    """Return all that programs can see of a tree; without `exact`, all that a copy can keep."""
    found, first_name = {}, {}
    for path in sorted([top, *top.rglob("*")]):
        name, s = str(path.relative_to(top)), path.lstat()
        xattrs = os.listxattr(path, follow_symlinks=False)
        found[name] = (
            (s.st_mode, s.st_uid, s.st_gid, s.st_size, s.st_nlink, s.st_rdev, s.st_mtime_ns),
            (s.st_ino, s.st_ctime_ns) if exact else first_name.setdefault(s.st_ino, name),
            {key: os.getxattr(path, key, follow_symlinks=False) for key in xattrs},
            path.readlink() if path.is_symlink() else path.is_file() and _data_and_holes(path),
        )
    return found


def _data_and_holes(path):
    with path.open("rb", buffering=0) as file:
        digest, edges = hashlib.file_digest(file, "sha256").hexdigest(), [0]
        with contextlib.suppress(OSError):  # ENXIO after the last data
            while True:
                edges.append(os.lseek(file.fileno(), edges[-1], os.SEEK_DATA))
                edges.append(os.lseek(file.fileno(), edges[-1], os.SEEK_HOLE))
    return digest, edges, path.stat().st_blocks


def portable(tree):
    """Leave out of a description the sizes of directories, and the blocks, which differ by disk."""
    return {
        name: (s[:3], s[4:], stat.S_ISDIR(s[0]) or s[3], first, xattrs, _rounded(data))
        for name, (s, first, xattrs, data) in tree.items()
    }


def _rounded(data):
    return (data[0], [edge // 4096 for edge in data[1]]) if isinstance(data, tuple) else data


def change(cluster):
    home = cluster.mount / "home"
    with (home / "large").open("r+b") as file:
        file.seek(MIB)
        file.write(b"changed")
    (home / "1002" / "empty").unlink()
    (home / "1002" / "\udcff").rename(cluster.mount / "c" / "moved")
    os.removexattr(home, "user.colour")


def assert_restored(cluster, expected):
    assert describe(cluster.mount) == expected
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
        (cluster.mount / "limited" / "more").write_bytes(b"x" * 900_000)
    (cluster.mount / "home" / "new").write_bytes(b"n" * 300_000)
    cfs("sync", cluster.mount)
    assert fsck(cluster)[1] == []


def lose_and_restore(tmp_path, place, between=lambda: None):
    with cluster_in(tmp_path / "old") as old:
        populate(old)
        first_home = describe(old.mount / "home", exact=False)
        assert backup(old, "create", *place)["added_bytes"] > 3 * MIB
        change(old)
        expected = describe(old.mount)
        assert backup(old, "create", *place)["added_bytes"] < MIB
        backup(old, "restore", *place, "--backup", 1, "--path", "/home", "--to", "/a/home")
        assert describe(old.mount / "a" / "home", exact=False) == first_home
        assert "restore into a new cluster" in refusal(old, "restore", *place)
        [destination] = backup(old, "status")["destinations"]
        assert (destination["number"], destination["error"]) == (2, "")
        key = save_key(old, tmp_path / "key")
    assert not old.state.exists()
    between()
    backup(None, "hold", *place, "--backup", 1)
    assert backup(None, "prune", *place, *key, "--keep", "last=1")["held"] == [1]
    backup(None, "extract", *place, tmp_path / "home", *key, "--backup", 1, "--path", "/home")
    assert portable(describe(tmp_path / "home", exact=False)) == portable(first_home)
    backup(None, "release", *place, "--backup", 1)
    assert backup(None, "prune", *place, *key, "--keep", "last=1")["kept"] == [2]
    assert backup(None, "verify", *place, *key)["problems"] == []
    assert backup(None, "list", *place)["backups"][-1]["number"] == 2
    with cluster_in(tmp_path / "new") as new:
        assert "unmount" in refusal(new, "restore", *place, *key)
        cfs("umount", new.mount)
        backup(new, "restore", *place, *key)
        new.up()
        assert_restored(new, expected)
        assert "another cluster" in refusal(new, "create", *place)


def test_a_lost_cluster_is_restored_from_an_unreliable_bucket(tmp_path):
    with faulty_bucket() as bucket:
        bucket.page_size = 2
        for fault in ("throttle", "lost_reply", "error"):
            bucket.fail(fault, 1, method="PUT")
        for fault in ("wrong", "short"):
            bucket.fail(fault, 1, method="GET", containing="packs")
        lose_and_restore(tmp_path, (DEST, *bucket.options(tmp_path)))
        assert not any(SECRET_NAME.encode() in data for data in bucket.objects.values())


@contextlib.contextmanager
def own_gateway(directory):
    with cluster_in(directory) as host, serving(host) as (_, address):
        key = json.loads(command(host, "s3", "key", "create", "--user", "root", "--json").stdout)
        yield Service(address, key_id=key["access"], secret=key["secret"])


@pytest.mark.acceptance
@pytest.mark.parametrize("server", [seaweedfs, minio, own_gateway])
def test_a_lost_cluster_is_restored_from_a_bucket_under_object_lock(tmp_path, server):
    with server(tmp_path / "s3") as service:
        s3 = boto3.client(
            "s3",
            endpoint_url=service.endpoint,
            region_name="us-east-1",
            aws_access_key_id=service.key_id,
            aws_secret_access_key=service.secret,
        )
        s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
        s3.put_object_lock_configuration(
            Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
        )

        def assert_locked():
            refusal = "WORM protected" if server is minio else "AccessDenied"
            versions = s3.list_object_versions(Bucket="locked")["Versions"]
            assert len({version["Key"] for version in versions}) == len(versions) > 5
            for version in versions:
                with pytest.raises(s3.exceptions.ClientError, match=refusal):
                    s3.delete_object(
                        Bucket="locked", Key=version["Key"], VersionId=version["VersionId"]
                    )

        lose_and_restore(tmp_path, ("s3://locked/cfs", *service.options(tmp_path)), assert_locked)


@pytest.mark.acceptance
def test_killed_backups_and_restores_resume(tmp_path):
    place, slow = tmp_path / "backups", ("--max-rate", "1M")
    with cluster_in(tmp_path / "old", ()) as old:
        command(old, "trash", "keep", "1d")
        populate(old, 48 * MIB)
        expected = describe(old.mount / "home")
        with started("-c", CHURN, old.mount / "churn"):
            until((old.mount / "churn").exists, seconds=WAIT_S, what="the churn begins")
            with in_background(old, "create", place, *slow):
                until(lambda: list(place.glob("progress/*[0-9]")), seconds=WAIT_S, what="progress")
        change(old)
        for node in old.status()["nodes"]:
            if any((g["group"], g["role"]) == (0, "leader") for g in node["heartbeat"]["groups"]):
                old.kill(node["name"])
        old.kill("storage2")
        assert backup(old, "create", place)["number"] == 2
        assert sum(pack.stat().st_size for pack in place.glob("packs/*/*")) < 60 * MIB
        key = save_key(old, tmp_path / "key")
    with cluster_in(tmp_path / "new") as new:
        cfs("umount", new.mount)
        with in_background(new, "restore", place, "--backup", 1, *key, *slow):
            until(lambda: backup(new, "status")["restoring"], seconds=WAIT_S, what="it begins")
            new.up()
        assert "read-only" in str(new.status()["problems"])
        assert not list(new.mount.iterdir())
        with pytest.raises(OSError, match="Read-only"):
            (new.mount / "early").mkdir()
        assert "partly restored" in refusal(new, "restore", place, *key)
        backup(new, "restore", place, "--backup", 1, *key)
        assert describe(new.mount / "home") == expected
        make_accessible(new.mount)
        secret = new.mount / "home" / "1001" / SECRET_NAME
        for uid, code in ((1001, 0), (1002, 0), (1003, 1)):
            assert run("md5sum", secret, user=uid, group=uid, check=False).returncode == code
        assert fsck(new)[1] == []
        scrub(new, "--deep")
        assert findings(new) == []


@pytest.mark.acceptance
def test_aborted_and_failed_restores_leave_nothing(tmp_path):
    place, slow = tmp_path / "backups", ("--max-rate", "500K")

    def holds():
        return [hold["number"] for hold in backup(None, "list", place)["holds"]]

    with cluster_in(tmp_path / "old") as old:
        command(old, "trash", "keep", "1d")
        populate(old, 40 * MIB)
        os.truncate(old.mount / "c" / "file", 4 << 40)
        expected, key = describe(old.mount / "home"), save_key(old, tmp_path / "key")
        backup(old, "create", place)
        path = ("restore", place, "--path", "/home", "--to", "/a/home")
        with in_background(old, *path, *slow):
            until(
                lambda: list(old.mount.glob("a/.cfs-restore-*/tree/*")), seconds=WAIT_S, what="it"
            )
        assert holds() == [1]
        assert backup(old, *path, "--abort")["removed"]
        assert "quota" in refusal(old, *path[:-1], "/limited/home")
        for directory in ("a", "limited"):
            assert [entry.name for entry in (old.mount / directory).iterdir()] == ["file"]
        assert "home" not in cfs("trash", "list", old.mount).stdout
        assert holds() == []
        backup(old, "restore", place, "--path", "/c", "--to", "/thin")
        assert (old.mount / "thin" / "file").stat().st_size == 4 << 40
    with cluster_in(tmp_path / "new") as new:
        cfs("umount", new.mount)
        with in_background(new, "restore", place, *key, *slow) as running_restore:
            until(lambda: backup(new, "status")["restoring"], seconds=WAIT_S, what="it begins")
            assert backup(new, "restore", place, "--abort")["removed"]
            assert running_restore.wait(WAIT_S) == 1
        assert (holds(), backup(new, "status")["restoring"]) == ([], "")
        assert fsck(new)[1] == []
        backup(new, "restore", place, *key)
        new.up()
        assert describe(new.mount / "home") == expected
        assert (new.mount / "c" / "file").stat().st_size == 4 << 40
        assert fsck(new)[1] == []


@pytest.mark.acceptance
def test_an_aborted_snapshot_restore_frees_the_quota_that_it_has_filled(tmp_path):
    with cluster_in(tmp_path) as cluster:
        home = cluster.mount / "home"
        for number in range(6):
            (home / "ann" / str(number)).mkdir(parents=True)
            (home / "ann" / str(number) / "file").write_bytes(bytes([number]) * MIB)
        run("chown", "-R", "1001:1001", home / "ann")
        command(cluster, "snapshot", "create", "monday")
        shutil.rmtree(home / "ann")
        command(cluster, "quota", "set", "--user", 1001, "--bytes", "4M")
        failed = cfs("snapshot", "restore", "monday", home / "ann", check=False, timeout=WAIT_S)
        assert "cfs admin job abort" in failed.stderr
        assert list(home.glob("ann/*/file"))
        [job] = (job for job in jobs(cluster) if job["kind"] == "restore")
        cfs("admin", "job", "abort", job["id"], "--on", home, timeout=WAIT_S)
        assert not list(home.iterdir())
        assert "no unfinished" in admin(cluster, "job", "abort", job["id"], check=False).stderr
        command(cluster, "snapshot", "delete", "monday")


@pytest.mark.acceptance
def test_a_schedule_finds_damage_and_replaces_the_backup(tmp_path):
    place = tmp_path / "backups"
    with cluster_in(tmp_path / "old") as old:
        populate(old)
        backup(old, "create", place)
        pack = max(place.glob("packs/*/*"), key=lambda path: path.stat().st_size)
        pack.write_bytes(bytes(pack.stat().st_size))
        backup(old, "schedule", place, "--every", "3650d", "--verify-every", "1m")

        def destination():
            return backup(old, "status")["destinations"][0]

        until(lambda: destination()["number"] == 2, seconds=WAIT_S, what="a new backup")
        assert list(destination()["damaged"]) == ["1"]
        assert "is damaged" in str(old.status()["problems"])
        assert "--remove 1" in refusal(old, "prune", place)
        backup(old, "prune", place, "--remove", 1)
        assert backup(old, "verify", place, "--all")["problems"] == []
        assert "backup" not in str(old.status()["problems"])


@pytest.mark.acceptance
def test_schedules_and_key_rotations(tmp_path):
    with faulty_bucket() as bucket, cluster_in(tmp_path / "old") as old:
        place = (DEST, *bucket.options(tmp_path))
        populate(old)
        expected = describe(old.mount / "home", exact=False)
        backup(old, "schedule", *place, "--every", "1m", "--keep", "last=9")
        until(lambda: backup(old, "list", *place)["backups"], seconds=WAIT_S, what="a backup")
        bucket.key_id = "renewed"
        until(lambda: "expired" in str(old.status()["problems"]), seconds=WAIT_S, what="a failure")
        assert old.status()["health"] == "ok"
        place = (DEST, *bucket.options(tmp_path))
        backup(old, "schedule", *place, "--every", "1m", "--keep", "last=1")
        until(
            lambda: any(job["result"].get("removed") for job in jobs(old)),
            seconds=WAIT_S,
            what="a backup with the new credentials, and a prune",
        )
        backup(old, "schedule", DEST, "--every", "none", "--max-age", "1s")
        until(lambda: "no good backup" in str(old.status()), seconds=WAIT_S, what="it is stale")

        old_key = save_key(old, tmp_path / "old.key")
        command(old, "key", "rotate", "--reseal")
        assert "the old master key" in command(old, "key", "replace-master").stdout
        key = save_key(old, tmp_path / "key")
        assert "needs the master key" in refusal(old, "verify", *place, *key)
        backup(old, "verify", *place, *old_key)
        backup(old, "restore", *place, "--path", "/home", "--to", "/again")
        assert describe(old.mount / "again", exact=False) == expected
        backup(old, "create", *place, "--max-age", "1d")
        backup(old, "prune", *place, "--keep", "last=1")
        assert backup(old, "status")["destinations"][0]["needs_old_key"] == {}
        checked = admin(old, "preflight", "--backup", *place, *key, check=False).stdout
        assert "PASS  backup" in checked


@pytest.mark.acceptance
def test_a_damaged_backup_is_reported_salvaged_and_replaced(tmp_path):
    with faulty_bucket() as bucket, cluster_in(tmp_path / "old") as old:
        place, key = (DEST, *bucket.options(tmp_path)), save_key(old, tmp_path / "key")
        populate(old)
        backup(old, "create", *place)
        largest = max(bucket.objects, key=lambda name: len(bucket.objects[name]))
        bucket.objects[largest] = bucket.objects[largest][:MIB].ljust(len(bucket.objects[largest]))
        assert "damaged" in refusal(old, "verify", *place)
        assert Path(largest).name in str(old.status()["problems"])
        partly = ("restore", *place, "--path", "/home", "--to", "/partly")
        assert "--skip-damaged" in refusal(old, *partly)
        assert "lacks the data" in refusal(old, *partly, "--skip-damaged")
        assert (old.mount / "partly" / "fifo").exists()
        assert not (old.mount / "partly" / "large").exists()
        with cluster_in(tmp_path / "new") as new:
            cfs("umount", new.mount)
            assert "lacks the data" in refusal(new, "restore", *place, *key, "--skip-damaged")
            new.up()
            with pytest.raises(OSError, match="Input/output"):
                (new.mount / "home" / "large").read_bytes()
            until(
                lambda: "data is lost" in str(new.status()["problems"]),
                seconds=WAIT_S,
                what="the loss is reported",
            )
            assert "/home/large" in command(new, "admin", "scrub", "--deep").stdout
            assert "LOST" in command(new, "explain", "/home/large").stdout
            assert "could not read" in refusal(new, "create", tmp_path / "incomplete")
        backup(old, "create", *place)
        assert backup(old, "verify", *place)["problems"] == []
        backup(old, "forget", DEST)
        assert not list((old.mount / ".snapshots").glob("backup-*"))
        assert "backup" not in str(old.status()["problems"])


@pytest.mark.acceptance
def test_tiered_data_is_backed_up_at_both_sites(tmp_path):
    with faulty_bucket() as bucket, cluster_in(tmp_path / "a") as cluster:
        primary, secondary = Site(tmp_path / "a", "local"), Site(tmp_path / "b", "b")
        options = bucket.options(tmp_path)
        populate(cluster)
        run("chattr", "+i", cluster.mount / "c" / "file")
        command(cluster, "tier", "add", "s3://bucket/tier", *options)
        command(cluster, "tier", "evict", cluster.mount)
        sent = bucket.bytes_sent
        backup(cluster, "create", DEST, *options)
        assert bucket.bytes_sent > sent + 3 * MIB
        command(cluster, "tier", "remove")
        expected = describe(cluster.mount, exact=False)
        backup(cluster, "restore", DEST, *options, "--path", "/", "--to", "/all")
        assert describe(cluster.mount / "all", exact=False) == expected
        with pytest.raises(PermissionError):
            (cluster.mount / "all" / "c" / "file").unlink()
        try:
            secondary.follow(primary)
            backup(secondary, "create", tmp_path / "backups")
            change(cluster)
            secondary.catch_up(primary)
            assert backup(secondary, "create", tmp_path / "backups")["added_bytes"] < MIB
            key = save_key(secondary, tmp_path / "key")
        finally:
            secondary.down()
        backup(cluster, "restore", tmp_path / "backups", *key, "--path", "/home", "--to", "/copy")
        copy, home = (describe(cluster.mount / name, exact=False) for name in ("copy", "home"))
        assert copy == home
