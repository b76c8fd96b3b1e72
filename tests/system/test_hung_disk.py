"""The nodes of a machine restart while their threads wait in the kernel for one of its disks."""

import contextlib
import os
import random

import pytest

from cfs.fs.node import processes
from tests.power_failure import needs_loop
from tests.system.cluster import cfs, run, until
from tests.system.conftest import running

pytestmark = [pytest.mark.acceptance, needs_loop]


@contextlib.contextmanager
def mounted(path):
    path.mkdir()
    run("mkfs.ext4", "-q", image := path.with_suffix(".img"), "400M")
    run("mount", "-o", "loop", image, path)
    try:
        yield path
    finally:
        run("umount", "--lazy", path)


@contextlib.contextmanager
def frozen(path):
    run("fsfreeze", "--freeze", path)
    try:
        yield
    finally:
        run("fsfreeze", "--unfreeze", path)


def write(path, seed):
    with path.open("wb") as file:
        file.write(data := random.Random(seed).randbytes(1 << 20))
        file.flush()
        os.fsync(file.fileno())
    return data


def test_both_nodes_restart_and_only_the_hung_disk_stays_locked(tmp_path):
    with contextlib.ExitStack() as stack:
        disks = [stack.enter_context(mounted(tmp_path / name)) for name in "abcd"]
        options = [word for disk in disks for word in ("--disk", disk)]
        cluster = stack.enter_context(running(tmp_path, "--shards", 1, "--groups", 8, *options))

        def used():
            beats = [n["heartbeat"] for n in cluster.status()["nodes"] if n["name"] == "storage1"]
            reported = beats[0]["store"]["disks"] if beats[0] else ()
            return {disk["name"] for disk in reported if disk["usable"] and not disk["hung"]}

        def has_copy():
            return next((d for d in disks if list(d.glob("metadata-mirror/*.current"))), None)

        hung, files = until(has_copy, seconds=120, what="the mirror is made"), {}
        others = {str(disk) for disk in disks if disk != hung}

        def is_noticed():
            path = cluster.mount / str(len(files))
            files[path] = write(path, len(files))
            return used() == others

        with frozen(hung):
            until(is_noticed, seconds=120, what="the disk counts as hung")
            for name in ("storage1", "meta1"):
                pid = cluster.pid(name)
                assert processes.stop(cluster.state / name, timeout_s=120)
                assert processes.lingers(pid)
                assert processes.failure(cluster.state / name) != "its process was killed"
            cluster.up()
            until(lambda: used() == others, seconds=120, what=cluster.warnings)
            assert is_noticed()
            assert run("flock", "--nonblock", hung, "true", check=False).returncode
        until(lambda: len(used()) == len(disks), seconds=120, what="the disk is used again")
        cfs("umount", cluster.mount)
        cluster.up()
        assert all(path.read_bytes() == data for path, data in files.items())
