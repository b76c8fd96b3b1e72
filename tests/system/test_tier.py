"""Tiering on real clusters: with a failing bucket, SeaweedFS, and CFS's own S3 gateway."""

import contextlib
import json
import os
import shutil
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.buckets.faulty import faulty_bucket
from tests.buckets.independent import minio, seaweedfs
from tests.buckets.service import Service
from tests.contract import offers
from tests.system.cluster import cfs, make_accessible, run, until
from tests.system.conftest import running
from tests.system.nodes import allocated, find_bytes, remount, runs, stop
from tests.system.test_full_disk import Image, move

MIB = 1 << 20
SMALL = ("--meta", 1, "--shards", 1, "--groups", 32)
SMALLEST = (*SMALL, "--storage", 1, "--profile", "1+0")
DISK_BYTES = 96 * MIB
FILE_BYTES = 12 * MIB
USERS = (1001, 1002)
ROOM_BYTES = len(USERS) * FILE_BYTES + 20 * MIB
"""The free space of a disk for its reserve, and for each user's file as a copy in an outage."""
ANSWERS = defaultdict(list)


def tier(cluster, *words):
    """Run a `cfs tier` command and return its last JSON answer."""
    output = cfs("tier", *words, "--json", "--dir", cluster.state / "admin", timeout=600).stdout
    answer = output if words[0] == "status" else output.splitlines()[-1]
    ANSWERS[words[0]].append(answer)
    return json.loads(answer)


def refusal(cluster, *words):
    done = cfs("tier", *words, "--dir", cluster.state / "admin", check=False)
    assert done.returncode
    assert "Traceback" not in done.stderr
    return " ".join(done.stderr.split())


def until_reported(cluster, text):
    until(lambda: text in str(tier(cluster, "status")["problems"]), seconds=120, what=text)


def write(path, size):
    data = os.urandom(size)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    run("sync", path)
    return data


def test_a_tier_from_add_to_remove(tmp_path):
    with faulty_bucket() as s3, running(tmp_path / "cluster", *SMALLEST) as cluster:
        cold, kept = cluster.mount / "cold", cluster.mount / "pinned/file"
        contents = {cold: write(cold, 9 * MIB), kept: write(kept, MIB)}
        options = s3.options(tmp_path)
        assert "no such bucket" in refusal(cluster, "add", "s3://other/a", *options)
        # The disk is shared with other programs, so its usage must not start an eviction.
        tier(cluster, "add", "s3://bucket/a", "--recall-reads", 0, "--high", "100%", *options)
        tier(cluster, "set", "--after", "90d")
        assert "must be below" in refusal(cluster, "set", "--low", "100%")
        tier(cluster, "pin", kept.parent)
        s3.fail("throttle", 2, method="PUT")
        s3.fail("wrong", 1, method="PUT")
        assert tier(cluster, "evict", cluster.mount)["result"]["pinned_segments"] >= 1
        assert MIB // 2 < allocated(cluster) < 2 * MIB  # a file's tail may be inline
        assert "tiered" in cfs("explain", cold, "--dir", cluster.state / "admin").stdout
        assert not any(contents[cold][:32] in data for data in s3.objects.values())

        remount(cluster)
        s3.key_id = "next-key"
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(cold.read_bytes)
            until_reported(cluster, "expired")
            assert cluster.status()["tier"]["tiered_bytes"] > 8 * MIB
            assert kept.read_bytes() == contents[kept]
            s3.fail("short", 2, method="GET", containing="/00000000")
            tier(cluster, "set", *s3.options(tmp_path))
            assert waiting.result() == contents[cold]

        tier(cluster, "unpin", kept.parent)
        assert tier(cluster, "recall", cold)["result"]["bytes"] > 8 * MIB
        tier(cluster, "evict", "/")
        s3.page_size = 1
        tier(cluster, "remove")
        assert (s3.objects, tier(cluster, "status")["tier"]) == ({}, None)
        remount(cluster)
        assert {path: path.read_bytes() for path in contents} == contents
        cluster.down()  # running nodes rename and delete files during the search
        assert not find_bytes(cluster.state, [s3.secret.encode()])
    for command, answers in ANSWERS.items():
        offers.check_answers(f"cfs tier {command}", *answers)


@pytest.mark.acceptance
def test_readers_that_wait_for_the_bucket_do_not_hold_up_local_files(tmp_path):
    with faulty_bucket() as s3, running(tmp_path / "cluster", *SMALLEST) as cluster:
        paths = [cluster.mount / f"cold/{number}" for number in range(80)]
        contents = [write(path, MIB // 2) for path in paths]
        tier(cluster, "add", "s3://bucket/a", "--high", "100%", *s3.options(tmp_path))
        tier(cluster, "evict", "/cold")
        local = write(cluster.mount / "local", 8 * MIB)
        remount(cluster)
        s3.delay_s = 600
        s3.fail("slow")
        with ThreadPoolExecutor(len(paths) + 1) as pool:
            waiting = [pool.submit(path.read_bytes) for path in paths]
            try:
                until_reported(cluster, "is slow")
                assert pool.submit((cluster.mount / "local").read_bytes).result(15) == local
                pool.submit(write, cluster.mount / "new", MIB).result(15)
            finally:
                s3.heal()
            assert [read.result() for read in waiting] == contents


@pytest.mark.acceptance
def test_a_restored_cluster_deletes_no_object_before_it_takes_over(tmp_path):
    with faulty_bucket() as s3, running(tmp_path / "cluster", *SMALLEST) as cluster:
        tier(cluster, "add", "s3://bucket/a", *s3.options(tmp_path))
        old = write(cluster.mount / "old", MIB)
        tier(cluster, "evict", "/")
        key = ("--with-key", cluster.state / "meta1")
        cfs("admin", "backup", tmp_path / "backup", *key, "--dir", cluster.state / "admin")
        older = set(s3.objects)
        write(cluster.mount / "new", MIB)
        tier(cluster, "evict", "/new")
        newer = set(s3.objects) - older
        cfs("umount", cluster.mount)
        stop(cluster, "meta1")
        shutil.rmtree(cluster.state / "meta1")
        cfs("admin", "restore", tmp_path / "backup", "--dir", cluster.state / "meta1")
        cluster.up()
        assert (cluster.mount / "old").read_bytes() == old
        assert "cfs admin release" in refusal(cluster, "remove")
        assert newer
        assert older | newer <= set(s3.objects)
        tier(cluster, "set", "--take-over")
        until(lambda: not newer & set(s3.objects), seconds=180, what="the orphans are deleted")


@contextlib.contextmanager
def own_gateway(directory):
    with running(directory, *SMALLEST) as other:
        (other.mount / "bucket").mkdir()
        key = json.loads((other.state / "admin/s3-key.json").read_text())
        s3 = Service(key["address"], key_id=key["access"], secret=key["secret"])
        assert "itself" in refusal(other, "add", "s3://bucket/loop", *s3.options(directory))
        yield s3


@contextlib.contextmanager
def with_small_disks(base):
    options = (*SMALL, "--storage", 3, "--profile", "2+1")
    with contextlib.ExitStack() as images, running(base / "cluster", *options) as cluster:
        stop(cluster, *cluster.nodes("storage"))
        for name in cluster.nodes("storage"):
            image = Image(base / name, DISK_BYTES)
            images.callback(image.remove)
            move(cluster.state / name / "disk", image.mount / "disk")
        cluster.up()
        yield cluster


def as_user(cluster, user, script):
    directory = cluster.mount / str(user)
    return run("bash", "-c", script, cwd=directory, user=user, group=user, timeout=900).stdout


def kill_and_restart(cluster, *names):
    for name in names:
        cluster.kill(name)
        until(lambda name=name: not runs(cluster, name), seconds=60, what=f"{name} ends")
    cluster.up()


@pytest.mark.acceptance
@pytest.mark.parametrize("server", [seaweedfs, minio, own_gateway])
def test_a_cluster_holds_three_times_its_disks(tmp_path, server):
    files = 3 * 3 * DISK_BYTES // FILE_BYTES // len(USERS)

    def have_room():
        """Ask the disks, because the mount's `df` lags behind by a second, or two files."""
        disks = (tmp_path / f"storage{n}.mnt" for n in (1, 2, 3))
        return all(shutil.disk_usage(disk).free > ROOM_BYTES for disk in disks)

    def fill(user):
        script = f"head -c {FILE_BYTES} /dev/urandom | tee $n | md5sum | sed s/-/$n/ >> sums"
        for number in range(files):
            until(have_room, seconds=120, what="eviction")
            as_user(cluster, user, f"set -eo pipefail; n={number}; {script}; sync $n sums")
            if user == USERS[0] and number in (files // 3, 2 * files // 3):
                kill_and_restart(cluster, "storage2" if number == files // 3 else "meta1")

    with server(tmp_path / "s3") as s3, with_small_disks(tmp_path) as cluster:
        make_accessible(cluster.mount)
        for user in USERS:
            run("install", "-d", "-o", user, cluster.mount / str(user))
        options = ("--high", "40%", "--low", "20%", *s3.options(tmp_path))
        tier(cluster, "add", "s3://bucket/cold", *options)
        with ThreadPoolExecutor() as pool:
            list(pool.map(fill, USERS))
            assert cluster.status()["tier"]["tiered_bytes"] > 7 * DISK_BYTES
            assert "add storage" in refusal(cluster, "remove")
            kill_and_restart(cluster, *cluster.nodes("storage"))
            remount(cluster)
            cluster.kill("storage1")
            for output in pool.map(lambda user: as_user(cluster, user, "md5sum -c sums"), USERS):
                assert output.count(": OK") == files
        cluster.up()
        print(cfs("tier", "status", "--dir", cluster.state / "admin").stdout)
        for user in USERS:
            as_user(cluster, user, f"rm $(seq 1 {files - 1})")
        until(
            lambda: tier(cluster, "status")["tier"]["bucket_bytes"] < 4 * FILE_BYTES,
            seconds=300,
            what="garbage collection",
        )
        tier(cluster, "remove")
        assert s3.client().names("cold") == []
        remount(cluster)
        for user in USERS:
            assert as_user(cluster, user, "md5sum -c --ignore-missing sums") == "0: OK\n"
