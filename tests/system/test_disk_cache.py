"""Tests of the disk cache and `cfs warmup` on real mounts and gateways."""

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.cli.commands.up import free_port
from cfs.net import native
from tests.system.cluster import cfs, cfs_as, cfs_json, make_accessible, run, until

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
MIB = 1 << 20


def free_address():
    return f"127.0.0.1:{free_port()}"


def get(address, path):
    with urllib.request.urlopen(f"http://{address}/{path}", timeout=60) as response:
        return response.read()


def metric(address, name):
    """Return a disk cache metric, or None while the process does not serve any."""
    with contextlib.suppress(OSError):
        for line in get(address, "metrics").decode().splitlines():
            if line.startswith(f"cfs_disk_cache_{name}"):
                return float(line.split()[-1])
    return None


def write(path, size):
    data = random.Random(f"{path.parent.name}/{path.name!a}/{size}").randbytes(size)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return data


def warm_up(*paths):
    return json.loads(cfs_json("warmup", *paths).stdout.splitlines()[-1])


@contextlib.contextmanager
def without_storage(cluster):
    cluster.kill("storage1", signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.kill("storage1", signal.SIGCONT)


def test_warmed_up_files_outlive_the_daemon_and_damage_is_repaired(cluster, tmp_path):
    cache, address = tmp_path / "a cache", free_address()
    sizes = {"set/large": 6 * MIB, "set/sub/medium": 300_000, "set/tiny": 10, "set/empty": 0}
    contents = {name: write(cluster.mount / name, size) for name, size in sizes.items()}
    damaged = write(cluster.mount / "damaged", MIB)
    assert "--cache-dir" in cfs("warmup", cluster.mount, check=False).stderr
    with cluster.mounted(tmp_path / "first", "--cache-dir", cache, "--metrics", address) as mount:
        warm_up(mount / "damaged")
        for path in cache.glob("*/*-*"):
            path.write_bytes(random.Random(0).randbytes(path.stat().st_size))
        result = warm_up(mount / "set")
        assert (result["files"], result["failed"], result["fits"]) == (4, 0, True)
        assert result["fetched_bytes"] > 6 * MIB
        cfs("remount", mount)
        with without_storage(cluster):
            for name in ("set/large", "set/sub/medium"):
                assert (mount / name).read_bytes() == contents[name]
        assert (mount / "damaged").read_bytes() == damaged
        until(lambda: metric(address, "corrupt"), seconds=60, what="the damage is counted")
        until(lambda: metric(address, "written") >= MIB, seconds=60, what="the repair")
        until(lambda: metric(address, "hit") > 6 * MIB, seconds=60, what="the hits are counted")
        path = "native" if native.available() else "python"
        until(lambda: "first" in cluster.status()["data_paths"][path], seconds=60, what=path)
        changed = write(cluster.mount / "set/large", MIB)
        assert (mount / "set/large").read_bytes() == changed


@pytest.mark.acceptance
def test_two_mounts_share_a_directory_that_is_too_small(cluster, tmp_path):
    cache = tmp_path / "cache"
    write(cluster.mount / "big", 100 * MIB)
    options = ("--cache-dir", cache, "--cache-size", "64M")
    with (
        cluster.mounted(tmp_path / "one", *options) as one,
        cluster.mounted(tmp_path / "two", *options, "--binding", "pyfuse3") as two,
        ThreadPoolExecutor() as pool,
    ):
        list(pool.map(lambda mount: run("cmp", mount / "big", cluster.mount / "big"), (one, two)))
        data = write(cluster.mount / "shared", 4 * MIB)
        interrupted = pool.submit(cfs, "warmup", one / "big", check=False)
        before = set(cache.glob("*/*-*"))
        until(lambda: set(cache.glob("*/*-*")) - before, seconds=60, what="the warmup writes")
        cluster.kill("client-one")
        assert "Traceback" not in interrupted.result().stderr
        result = warm_up(two / "big")
        assert (result["fetched_bytes"] + result["cached_bytes"]) // MIB == 100
        assert not result["fits"]
        assert 32 * MIB < sum(p.stat().st_blocks * 512 for p in cache.glob("*/*-*")) <= 64 * MIB
        shutil.rmtree(cache)
        warm_up(two / "shared")
        fstab = f"cache_dir={cache},cache_size=64M"
        cfs("mount-helper", cluster.join("one"), one, "-o", fstab)
        with without_storage(cluster):
            assert (one / "shared").read_bytes() == data


@pytest.mark.acceptance
def test_a_full_disk_costs_only_speed(cluster, tmp_path):
    disk, address = tmp_path / "disk", free_address()
    disk.mkdir()
    data = write(cluster.mount / "full", 12 * MIB)
    run("mount", "-t", "tmpfs", "-o", "size=8M,mode=755", "none", disk)
    try:
        (disk / "filler").write_bytes(bytes(8 * MIB))
        with cluster.mounted(tmp_path / "full", "--cache-dir", disk, "--metrics", address) as mount:
            assert (mount / "full").read_bytes() == data
            assert metric(address, "errors") > 0
            assert "No space left" in cfs("warmup", mount / "full", check=False).stderr
            (disk / "filler").unlink()
            result = warm_up(mount / "full")
            assert (result["failed"], result["fits"]) == (0, False)
    finally:
        run("umount", "-l", disk)


@pytest.mark.acceptance
def test_warmup_obeys_permissions_and_reads_snapshots(cluster, tmp_path):
    for name in ("public", "private", os.fsdecode(b"\xff\n")):
        write(cluster.mount / "home" / name, MIB)
    (cluster.mount / "home/private").chmod(0o600)
    cfs("sync", cluster.mount)
    cfs("snapshot", "create", "before", cluster.mount / "home")
    with cluster.mounted(tmp_path / "users", "--cache-dir", tmp_path / "cache") as mount:
        make_accessible(mount)
        done = cfs_as(65534, "warmup", mount / "home")
        assert done.returncode == 1
        assert "private: Permission denied" in done.stderr
        assert "warmed up 2 files" in done.stdout
        result = warm_up(mount / "home/.snapshots/before")
        assert (result["fetched_bytes"] // MIB, result["cached_bytes"] // MIB) == (1, 2)


@pytest.mark.acceptance
def test_a_gateway_fills_the_cache_of_its_configuration(cluster):
    s3, address = free_address(), free_address()
    admin = ("--dir", cluster.state / "admin")
    (cluster.mount / "bucket").mkdir()
    cfs("s3", "bucket", "set", "bucket", "--public", *admin)
    data = write(cluster.mount / "bucket/object", 3 * MIB)
    directory = cluster.join("gateway", role="gateway")
    with (directory / "cfs.toml").open("a") as file:
        file.write('[client]\ndisk_cache_dir = "cache"\ncache_bytes = 0\n')
    options = ("--dir", directory, "--s3", s3, "--metrics", address, "--cache-size", "1G")

    def download():
        with contextlib.suppress(OSError):
            return get(s3, "bucket/object") == data

    command = [sys.executable, "-m", "cfs.cli.main", "serve", "gateway", *options]
    with subprocess.Popen(command) as gateway:
        try:
            until(download, seconds=60, what="the gateway serves the object")
            until(lambda: metric(address, "written") > 3 * MIB, seconds=60, what="the cache fills")
            assert metric(address, "limit") == 1 << 30
            with without_storage(cluster):
                assert download()
        finally:
            gateway.kill()
