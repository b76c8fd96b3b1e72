"""Real processes keep data intact with tiny limits, and their event loops wait for no disk.

`CFS_TINY` chooses the limits; see `tests.tiny`.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import boto3
import pytest

from cfs.cli.commands.up import free_port
from tests import tiny
from tests.system.cluster import Cluster, run, until
from tests.system.nodes import assert_same, pack_soon, settle, write_tree

pytestmark = pytest.mark.acceptance

SEED = os.environ.get("CFS_TINY", "1")
_CALLS = "%file,%statfs,fstatfs,fsync,fdatasync,fallocate,ftruncate,read,write,pread64,pwrite64"
_PATH = re.compile(r'^\d+ +\w+\((?:AT_FDCWD[^,]*, "|"|\d+<)(/[^">]*)', re.MULTILINE)


def tiny_cfs(*words, timeout=900, **options):
    environment = {"CFS_TINY": SEED, "PYTHONPATH": str(Path(tiny.__file__).with_name("site"))}
    command = (sys.executable, "-P", "-m", "cfs.cli.main", *words)
    return run(*command, env=os.environ | environment, timeout=timeout, **options)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    base = tmp_path_factory.mktemp("tiny")
    cluster = Cluster(base / "state", base / "mnt", tiny_cfs)
    try:
        s3 = f"127.0.0.1:{free_port()}"
        cluster.up("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2, "--s3", s3)
        pack_soon(cluster)
        yield cluster
    finally:
        cluster.down()


@contextlib.contextmanager
def files_used_by_loops(cluster, directory):
    """Collect the calls with which the main threads touch the files of the cluster's nodes."""
    calls = []
    names = [name for name in cluster.nodes() if cluster.pid(name)]
    pids = [cluster.pid(name) for name in names if not name.startswith("storage")]
    assert len(pids) >= 3, names
    command = ["strace", "-y", "-e", f"trace={_CALLS}", "-o", directory / "calls"]
    with subprocess.Popen([*command, *(f"--attach={pid}" for pid in pids)]) as strace:
        try:
            statuses = [Path(f"/proc/{pid}/status") for pid in pids]
            until(
                lambda: all(f"TracerPid:\t{strace.pid}\n" in s.read_text() for s in statuses),
                seconds=60,
                what="strace has attached",
            )
            yield calls
        finally:
            strace.terminate()
    found = list(_PATH.finditer((directory / "calls").read_text()))
    assert any(call[1].startswith("/proc/") for call in found), "the trace has another format"
    calls += [call[0] for call in found if call[1].startswith(f"{cluster.state}/")]


def listed_keys(cluster, keys):
    key = json.loads((cluster.state / "admin/s3-key.json").read_text())
    s3 = boto3.client(
        "s3",
        endpoint_url=key["address"],
        region_name="us-east-1",
        aws_access_key_id=key["access"],
        aws_secret_access_key=key["secret"],
    )
    s3.create_bucket(Bucket="bucket")
    for name in keys:
        s3.put_object(Bucket="bucket", Key=name, Body=b"x")
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket="bucket", MaxKeys=7)
    return [row["Key"] for page in pages for row in page["Contents"]]


def test_everyday_work(cluster, tmp_path):
    mount, admin = cluster.mount, ("--dir", cluster.state / "admin")
    with files_used_by_loops(cluster, tmp_path) as calls:
        tree = write_tree(mount / "tree", seed=1, small=60, medium=6, large_bytes=6 << 20)
        keys = [f"{'d/' * (number % 2)}{number * 7 % 40}" for number in range(40)]
        assert listed_keys(cluster, keys) == sorted(keys)
        settle(cluster)
        tiny_cfs("snapshot", "create", "first", *admin)
        tiny_cfs("clone", mount / "tree", mount / "clone", *admin)
        tiny_cfs("backup", "create", tmp_path / "backup", *admin)
        shutil.rmtree(mount / "tree")
        back = ("--path", "/tree", "--to", "/restored")
        tiny_cfs("backup", "restore", tmp_path / "backup", *back, *admin)
        for check in (("scrub", "--deep"), ("fsck",)):
            output = tiny_cfs("admin", *check, "--json", *admin).stdout
            assert json.loads(output.splitlines()[-1])["findings"] == 0
    tiny_cfs("umount", mount)
    cluster.up()
    for copy in ("clone", "restored", ".snapshots/first/tree"):
        assert_same(tree, mount / copy)
        assert sum(path.is_file() for path in (mount / copy).rglob("*")) == len(tree)
    assert calls == []
