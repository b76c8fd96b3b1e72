"""Processes race on a few names: no call fails in a way that ext4 rules out, and nothing is lost.

The same program runs on the local file system, where an unexpected outcome is a mistake in its own
table of allowed errors.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system import hammer
from tests.system.cluster import cfs, full
from tests.unit.seeds import rare

PROCESSES = 4
SECONDS = full(120, 8)
SEED = int(os.environ.get("CFS_RACE_SEED", "100"))


@pytest.fixture(scope="module")
def other(cluster):
    with cluster.mounted(cluster.mount.with_name("races")) as mount:
        yield mount


def race(directories, seconds):
    """Run concurrent stress test processes on one directory through several mounts.

    Return the unrelated files that they wrote, which must survive.
    """
    (directories[0] / hammer.STEADY).touch()
    running = {}
    for number in range(PROCESSES):
        args = (directories[number % len(directories)], SEED + number, seconds)
        command = [sys.executable, "-m", "tests.system.hammer", *map(str, args)]
        running[SEED + number] = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        reports = {
            seed: json.loads(process.communicate(timeout=seconds + 180)[0])
            for seed, process in running.items()
        }
    finally:
        for process in running.values():
            process.kill()
    print(sum((Counter(report["outcomes"]) for report in reports.values()), Counter()))
    assert [wrong for report in reports.values() for wrong in report["wrong"]] == []
    return [(seed, n) for seed, report in reports.items() for n in range(report["bystanders"])]


def check_bystanders(directory, written):
    assert len(written) >= PROCESSES
    for name, data in (hammer.bystander(*key) for key in written):
        assert (directory / name).read_bytes() == data, name


def losses(cluster):
    logs = cluster.state.glob("client*/log/node.log")
    lines = (line for log in logs for line in log.read_text().splitlines())
    return {line for line in lines if "operation_lost" in line or "data_lost" in line}


def test_the_local_file_system_gives_only_allowed_errors(tmp_path):
    check_bystanders(tmp_path, race([tmp_path], 1))


@pytest.mark.parametrize("mounts", [*rare(1), 2])
def test_races_give_no_other_errors_and_lose_no_bystander(cluster, other, mounts):
    before = losses(cluster)
    views = [mount / f"race{mounts}" for mount in (cluster.mount, other)]
    views[0].mkdir()
    written = race(views[:mounts], SECONDS)
    for view in views:
        check_bystanders(view, written)
    assert losses(cluster) == before


CREATOR = """
import contextlib, os, sys, time
end = time.monotonic() + float(sys.argv[2])
while time.monotonic() < end:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(sys.argv[1])
    fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
    os.write(fd, b"x")
    os.close(fd)
"""


@pytest.mark.parametrize("mounts", [*rare(1), 2])
def test_create_succeeds_under_a_quota_while_others_remove_the_name(cluster, other, mounts):
    """Creating a file under a quota succeeds while other processes remove its name.

    Under a quota a removed file is reclaimed at once, so opens must be repeated.
    """
    views = [mount / f"limited{mounts}" for mount in (cluster.mount, other)]
    views[0].mkdir()
    cfs("quota", "set", views[0], "--bytes", "1G", "--dir", cluster.state / "admin")
    running = [
        subprocess.Popen([sys.executable, "-c", CREATOR, views[n % mounts] / "f", str(SECONDS / 2)])
        for n in range(PROCESSES)
    ]
    try:
        assert [process.wait(timeout=SECONDS + 180) for process in running] == [0] * PROCESSES
    finally:
        for process in running:
            process.kill()
        cfs("quota", "remove", views[0], "--dir", cluster.state / "admin")


@pytest.fixture(scope="module", params=["kernel", "pyfuse3"])
def reader(request, cluster, other):
    if request.param == "kernel":
        yield other
        return
    with cluster.mounted(cluster.mount.with_name("races-pyfuse3"), "--binding", "pyfuse3") as mount:
        yield mount


@pytest.mark.parametrize("kind", ["file", *rare("link", "directory")])
def test_a_name_that_is_replaced_under_a_quota_is_never_missing(cluster, reader, kind):
    here, there = (mount / f"{reader.name}-replaced-{kind}" for mount in (cluster.mount, reader))
    make, calls = {
        "file": (Path.touch, (os.stat, Path.read_bytes, os.listxattr, lambda p: p.chmod(0o600))),
        "link": (lambda path: path.symlink_to("."), (os.lstat, os.readlink, os.stat)),
        "directory": (Path.mkdir, (os.stat, os.listxattr, lambda path: path.chmod(0o700))),
    }[kind]

    def replace():
        for _ in range(full(1000, 40)):
            make(here / "new")
            (here / "new").rename(here / "name")

    here.mkdir()
    cfs("quota", "set", here, "--bytes", "1G", "--dir", cluster.state / "admin")
    try:
        make(here / "name")
        with ThreadPoolExecutor() as pool:
            replacing = pool.submit(replace)
            while not replacing.done():
                for call in calls:
                    call(there / "name")
            replacing.result()
    finally:
        cfs("quota", "remove", here, "--dir", cluster.state / "admin")


def test_a_removed_file_that_is_opened_by_its_descriptor_has_its_data(cluster):
    directory = cluster.mount / "held"
    directory.mkdir()
    for number in range(20):
        path, data = directory / f"f{number}", b"written just before %d" % number
        path.write_bytes(data)
        held = os.open(path, os.O_PATH)
        try:
            path.unlink()
            time.sleep(0.03 * (number % 3))  # before, and after, the removal reaches the shard
            assert (os.fstat(held).st_nlink, os.fstat(held).st_size) == (0, len(data))
            with open(f"/proc/self/fd/{held}", "rb") as file:  # noqa: PTH123
                assert file.read() == data
        finally:
            os.close(held)
