"""A mount behind a link that is slow, or down for ten minutes."""

import contextlib
import fcntl
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time

import pytest

from cfs.fs.client.shards.backlog import VALID_S_MAX
from tests.system.cluster import cfs, cfs_json, run, until
from tests.system.uplink import DOWN, UP, Uplink

GROUPS = 8
OPTIONS = ("--meta", 1, "--storage", 3, "--shards", 2, "--profile", "2+1")
OFFLINE_S = 600
"""Longer than a session stays in memory, and than an upload without a commit is kept."""
JOBS = {
    "mv": "mv $LOCAL/mv/* .",
    "rsync": "rsync -a $LOCAL/rsync/ .",
    "git": (
        "git init -q; for n in $(seq 20); do echo $n >file$n; git add .;"
        "git -c user.name=test -c user.email=test@example.org commit -qm $n; done"
    ),
    "shell": (
        "exec 9>lock; flock 9; for n in $(seq 100); do echo $n >>log; echo $n >last; sleep .1; done"
    ),
}


@pytest.fixture(scope="module")
def laptop(cluster, tmp_path_factory):
    """The laptop's mount and its link."""
    mount = tmp_path_factory.mktemp("laptop") / "mnt"
    mount.mkdir()
    link = Uplink([int(node["address"].split(":")[-1]) for node in cluster.status()["nodes"]])
    try:
        directory = cluster.join("laptop")
        run(*link.enter, sys.executable, "-m", "cfs.cli.main", "mount", "--dir", directory, mount)
        yield mount, link
    finally:
        link.connected.set()
        cfs("umount", "--force", mount, check=False)
        link.close()


@contextlib.contextmanager
def reconnected(link):
    """Restore the link after a failure too, or closing a file would wait forever."""
    try:
        yield
    finally:
        link.connected.set()


@contextlib.contextmanager
def slowed(link):
    link.bytes_per_s, link.delay_s = 125_000, 0.2
    try:
        yield
    finally:
        link.bytes_per_s, link.delay_s = float("inf"), 0.0


def store(path, data, link):
    """Write and sync a file, and return how often the link has carried its fragments."""
    link.carried[:] = 0, 0
    with path.open("wb", 0) as file:
        file.write(data)
        os.fsync(file.fileno())
    return link.carried[UP] / (1.5 * len(data))


def silent_sessions(admin):
    return json.loads(cfs_json("admin", "sessions", *admin).stdout)["sessions"]


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.acceptance
def test_programs_survive_ten_minutes_offline(cluster, laptop, tmp_path):
    (mount, link), rng, admin = laptop, random.Random(1), ("--dir", cluster.state / "admin")
    sizes = [2000] * 99 + [300_000]
    files = {f"{n:03}": rng.randbytes(sizes[n % 100]) for n in range(600)}
    for job in JOBS:
        (mount / job).mkdir()
        (tmp_path / job).mkdir()
    for name, data in files.items():
        for job in ("mv", "rsync"):
            (tmp_path / job / name).write_bytes(data)
    link.bytes_per_s = 100_000  # so that every job has unstored changes when the link fails
    with (
        tempfile.TemporaryFile(dir=mount, buffering=0) as scratch,
        (mount / "lock").open("w") as lock,
        reconnected(link),
    ):
        scratch.write(files["099"])
        os.fsync(scratch.fileno())
        fcntl.flock(lock, fcntl.LOCK_EX)
        jobs = {  # without `cwd`: Python would stop the link's threads until chdir returns
            job: subprocess.Popen(
                ["sh", "-ec", f"cd {mount / job}; {script}; sync .; echo finished >../{job}.done"],
                env={**os.environ, "LOCAL": str(tmp_path)},
                stderr=subprocess.PIPE,
                start_new_session=True,
            )
            for job, script in JOBS.items()
        }
        until(lambda: not (tmp_path / "mv/050").exists(), seconds=60, what="mv has begun")
        link.connected.clear()
        back_at = time.monotonic() + OFFLINE_S
        time.sleep(100)
        assert all(process.poll() is None for process in jobs.values())
        (row,) = silent_sessions(admin)
        assert (row["client"], row["silent_s"] >= 90) == ("laptop", True)
        assert min(row["changing"], row["locked"], row["open"]) > 0
        run("ls", "-lR", cluster.mount, timeout=30)  # an onlooker takes the leases, but no change
        with subprocess.Popen(["cat", mount / "missing"]) as reader:
            time.sleep(1)
            reader.kill()
            reader.wait(10)
        time.sleep(max(0.0, back_at - time.monotonic()))
        link.bytes_per_s = float("inf")
        link.connected.set()
        errors = {job: process.communicate(timeout=300)[1] for job, process in jobs.items()}
        assert errors == dict.fromkeys(JOBS, b"")
        assert os.pread(scratch.fileno(), 1 << 20, 0) == files["099"]
        assert run("flock", "-n", cluster.mount / "lock", "true", check=False).returncode == 1
    assert len(list(cluster.mount.glob("*.done"))) == len(JOBS)
    assert contents(cluster.mount / "mv") == contents(cluster.mount / "rsync") == files
    assert (cluster.mount / "shell/log").read_text().split() == [str(n) for n in range(1, 101)]
    run("git", "-C", cluster.mount / "git", "fsck", "--strict")
    assert int(run("git", "-C", cluster.mount / "git", "rev-list", "--count", "HEAD").stdout) == 20
    assert not silent_sessions(admin)
    assert not [problem for problem in cluster.status()["problems"] if "laptop" in problem]


@pytest.mark.acceptance
def test_a_link_that_slows_down_suddenly_carries_each_byte_about_twice_at_most(cluster, laptop):
    """The engine cannot tell a proxy that holds its fragments from a silent node."""
    (mount, link), rng = laptop, random.Random(3)
    written = rng.randbytes(6 << 20)
    for _ in range(2):  # the mount measures the fast link, and the proxy's buffers grow
        store(mount / "fast", rng.randbytes(1 << 20), link)
    with slowed(link):
        sent = store(mount / "sudden", written, link)
    print(f"each byte was sent {sent:.2f} times")
    assert sent < 2.25
    assert (cluster.mount / "sudden").read_bytes() == written


@pytest.mark.acceptance
def test_a_slow_link_carries_each_byte_about_once(cluster, laptop):
    (mount, link), rng = laptop, random.Random(2)
    written, read = rng.randbytes(6 << 20), rng.randbytes(4 << 20)
    (cluster.mount / "read").write_bytes(read)
    cfs("sync", cluster.mount)
    time.sleep(VALID_S_MAX)  # the mount forgets the link's speed in earlier tests
    with slowed(link):
        sent = store(mount / "written", written, link)
        link.carried[:] = 0, 0
        assert (mount / "read").read_bytes() == read
        received = link.carried[DOWN] / len(read)
    print(f"each byte was sent {sent:.2f} times, and received {received:.2f} times")
    assert max(sent, received) < 1.25
    assert (cluster.mount / "written").read_bytes() == written


@pytest.mark.acceptance
def test_an_administrator_ends_only_a_silent_session(cluster, laptop):
    (mount, link), admin = laptop, ("--dir", cluster.state / "admin")
    with (mount / "held").open("w") as held, reconnected(link):
        fcntl.flock(held, fcntl.LOCK_EX)
        link.connected.clear()
        time.sleep(8)
        (row,) = silent_sessions(admin)
        print(cfs("admin", "sessions", *admin).stdout)
        cfs("admin", "sessions", "--end", row["session"], *admin)
        run("flock", "-n", cluster.mount / "held", "true", timeout=30)
        assert (
            "no session"
            in cfs("admin", "sessions", "--end", row["session"], *admin, check=False).stderr
        )
        link.connected.set()
        with pytest.raises(OSError, match="Input/output error"):
            os.fsync(held.fileno())
    refused = cfs("admin", "sessions", "--end", row["session"], *admin, check=False)
    assert "is not silent" in refused.stderr


def tree(top):
    """Return the type, mode, owner and contents of everything below a directory."""

    def describe(path):
        status = path.lstat()
        contents = path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes()
        return status.st_mode, status.st_uid, contents

    return {path.relative_to(top): describe(path) for path in top.rglob("*")}


def test_a_tree_that_was_moved_in_behind_a_conflict_is_saved(cluster, laptop, tmp_path):
    (mount, link), admin = laptop, ("--dir", cluster.state / "admin")
    source, extracted = tmp_path / "thesis", tmp_path / "extracted"
    archives = cluster.state / "client-laptop/lost+found"
    earlier = set(archives.glob("*"))
    (source / "empty").mkdir(parents=True, mode=0o750)
    for name, size in {"large": 300_000, "small": 9, "none": 0, "\udcff\n": 1}.items():
        (source / name).write_bytes(random.Random(size).randbytes(size))
    os.chown(source / "small", 1234, 1234)
    (source / "link").symlink_to("/etc")
    expected = tree(source)
    cfs("admin", "set", "lock_grace_s", 0, *admin)
    (here := mount / "home/ann").mkdir(parents=True)
    shutil.copytree(source, here / "draft", symlinks=True)
    shutil.rmtree(here / "draft")
    cfs("sync", here)
    assert set(archives.glob("*")) == earlier
    (here / "leased").mkdir()
    with reconnected(link):
        link.connected.clear()
        run("setsid", "-w", "sh", "-ec", f"mkdir {here}/rival; mv {source} {here}", timeout=30)
        assert not source.exists()
        run("mkdir", cluster.mount / "home/ann/rival", timeout=120)
    assert cfs("sync", here, check=False).returncode
    assert not (here / "thesis").exists()
    extracted.mkdir()
    for archive in set(archives.glob("*.tar")) - earlier:
        assert archive.stat().st_mode & 0o777 == 0o600
        run("tar", "--backup=numbered", "-xf", archive, "-C", extracted)
    saved = [tree(top) for top in extracted.glob("*/files/home/ann/thesis")]
    assert {path: entry for one in saved for path, entry in one.items()} == expected
    assert f"{archives} holds archives" in cfs("explain", here, *admin, check=False).stdout
    cfs("admin", "set", "lock_grace_s", 45, *admin)
