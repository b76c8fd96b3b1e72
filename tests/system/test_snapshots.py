"""Snapshots of a live cluster are consistent across shards and never change."""

import contextlib
import errno
import hashlib
import itertools
import json
import os
import random
import shutil
import stat
import subprocess
import sys
import threading
import time

import pytest

from tests.system.cluster import LENIENT, LIGHT, cfs, full, run, until

OPTIONS = LIGHT
DIRECTORIES = 4
LAPS_S = full(20, 5)


def admin(cluster):
    return ("--dir", cluster.state / "admin")


def take(cluster, name, *path):
    cfs("snapshot", "create", name, *path, *admin(cluster))


def listed(top):
    return [path.name for path in top.iterdir()]


def describe_tree(top):
    """Describe a tree: the attributes, xattrs, hard links and content digest of each entry."""
    seen = {}
    links = {}
    for path in sorted(top.rglob("*")):
        info = path.lstat()
        inside = str(path.relative_to(top))
        is_directory = stat.S_ISDIR(info.st_mode)
        more = ""
        if stat.S_ISREG(info.st_mode):
            more = hashlib.sha256(path.read_bytes()).hexdigest()
        elif stat.S_ISLNK(info.st_mode):
            more = str(path.readlink())
        names = os.listxattr(path, follow_symlinks=False)
        xattrs = sorted((n, os.getxattr(path, n, follow_symlinks=False)) for n in names)
        twin = links.setdefault(info.st_ino, inside)
        seen[inside] = (
            info.st_mode,
            info.st_size,
            0 if is_directory else info.st_mtime_ns,
            info.st_uid,
            info.st_gid,
            info.st_nlink,
            xattrs,
            more,
            twin,
        )
    return seen


class Mutator:
    """Makes seeded, reproducible random changes to a directory tree."""

    def __init__(self, top, seed):
        self.top = top
        self.rng = random.Random(seed)
        self.number = 0

    def steps(self, count):
        for _ in range(count):
            with contextlib.suppress(FileNotFoundError, FileExistsError):
                self._step()

    def _step(self):
        rng = self.rng
        entries = sorted(self.top.rglob("*"))
        files = [p for p in entries if p.is_file() and not p.is_symlink()]
        directories = [self.top, *(p for p in entries if p.is_dir() and not p.is_symlink())]
        self.number += 1
        new = rng.choice(directories) / f"n{self.number}"
        match rng.randrange(10):
            case 0:
                new.mkdir()
            case 1:
                new.symlink_to(f"t{self.number}")
            case 2 if files:
                os.link(rng.choice(files), new)
            case 3 if files:
                rng.choice(files).unlink()
            case 4 if len(directories) > 1:
                shutil.rmtree(rng.choice(directories[1:]))
            case 5 if files:
                rng.choice(files).rename(new)
            case 6 if files:
                os.setxattr(rng.choice(files), f"user.{rng.choice('abc')}", new.name.encode())
            case 7 if files:
                with rng.choice(files).open("r+b") as file:
                    file.seek(rng.randrange(200_000))
                    file.write(rng.randbytes(rng.choice((10, 70_000))))
            case 8 if files:
                os.truncate(rng.choice(files), rng.choice((0, 100, 50_000)))
            case _:
                new.write_bytes(rng.randbytes(rng.choice((0, 10, 5000, 20_000, 150_000))))


@pytest.fixture(scope="module")
def pair(cluster):
    return cluster.mount, cluster.second_mount(cluster.mount.with_name("mnt2"))


@contextlib.contextmanager
def counting(tops):
    """Run a thread that keeps incrementing a counter file in each given directory in turn.

    Yield the list of finished passes over the directories.
    """
    stop = threading.Event()
    laps = []

    def write():
        number = 0
        while not stop.is_set():
            number += 1
            for top in tops:
                new = top / ".new"
                new.write_text(f"{number}")
                new.rename(top / "count")
            laps.append(number)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield laps
    finally:
        stop.set()
        thread.join()


@pytest.mark.acceptance
def test_a_snapshot_is_consistent_across_shards(cluster, pair):
    """Test that a snapshot captures a single point in time across all metadata shards.

    Counters on several shards, written in turn through two mounts, stay in step.

    In a snapshot, a later counter never exceeds an earlier one or lags by more than one.
    """
    tops = []
    for number in range(DIRECTORIES):
        top = pair[number % 2] / f"turn{number}"
        top.mkdir()
        (top / "count").write_text("0")
        tops.append(top)
    taken = []
    with counting(tops) as laps:
        deadline = time.monotonic() + LAPS_S * LENIENT
        while len(taken) < 5 or (len(laps) < 50 and time.monotonic() < deadline):
            taken.append(f"moment{len(taken)}")
            take(cluster, taken[-1])
    seen = []
    for name in taken:
        counts = [int((pair[0] / ".snapshots" / name / t.name / "count").read_text()) for t in tops]
        assert all(
            counts[0] - 1 <= later <= earlier for earlier, later in itertools.pairwise(counts)
        ), counts
        seen.append(counts[0])
    assert seen == sorted(seen)
    assert seen[-1] > seen[0] >= 0
    cfs("snapshot", "delete", *taken, *admin(cluster))


def test_snapshots_keep_their_contents_through_later_changes(cluster, pair):
    """Snapshots stay intact under load, across two mounts, and after every process is killed."""
    one, other = pair
    top = one / "model"
    top.mkdir()
    noise = [m / f"noise-{m.name}" for m in pair]
    for directory in noise:
        directory.mkdir()
    mutator = Mutator(top, 5)
    frozen = {}
    with counting(noise):
        for number in range(full(8, 4)):
            mutator.steps(full(120, 12))
            frozen[f"f{number}"] = describe_tree(top)
            directory = () if number % 2 else (top,)
            take(cluster, f"f{number}", *directory)
            mutator.steps(10)
        for name, before in frozen.items():
            assert describe_tree(other / "model" / ".snapshots" / name) == before
    cluster.kill_all()
    for mount in pair:
        run("umount", "-l", mount, check=False)
    cluster.up()
    cfs("mount", "--dir", cluster.state / f"client-{other.name}", other)
    for name, before in frozen.items():
        assert describe_tree(top / ".snapshots" / name) == before
    assert "f0" not in listed(one / ".snapshots")  # f0 covers only `model`
    assert "f1" in listed(one / ".snapshots")

    cfs("snapshot", "delete", "f1", *admin(cluster))
    mutator.steps(20)
    assert not (top / ".snapshots" / "f1").exists()
    for name in ("f0", "f2", "f3"):
        assert describe_tree(other / "model" / ".snapshots" / name) == frozen[name]
    for name in ("f3", "f0", "f2"):
        cfs("snapshot", "restore", name, top)
        assert describe_tree(other / "model") == frozen[name]
    assert not cfs("snapshot", "diff", top, "f2").stdout.strip()


def test_a_snapshot_does_not_change(cluster, pair):
    top = pair[0] / "fixed"
    top.mkdir()
    (top / "file").write_bytes(b"content")
    take(cluster, "fixed")
    snapshot_view = top / ".snapshots" / "fixed"
    for change in (
        (snapshot_view / "new").touch,
        lambda: (snapshot_view / "file").write_bytes(b"x"),
        (snapshot_view / "file").unlink,
        lambda: (snapshot_view / "file").chmod(0o600),
        (snapshot_view / "new").mkdir,
        lambda: os.link(snapshot_view / "file", snapshot_view / "link"),
        lambda: (snapshot_view / "file").rename(snapshot_view / "other"),
        lambda: os.setxattr(snapshot_view / "file", "user.x", b"x"),
        lambda: os.truncate(snapshot_view / "file", 1),
        lambda: os.utime(snapshot_view / "file", (1, 1)),
    ):
        with pytest.raises(OSError) as refused:
            change()
        assert refused.value.errno == errno.EROFS
    assert ".snapshots" not in listed(top)
    for name in (".snapshots",):
        with pytest.raises(FileExistsError):
            (top / name).mkdir()
        with pytest.raises(OSError):
            (top / "file").rename(top / name)
    again = pair[1] / "fixed" / ".snapshots" / "fixed" / "file"
    assert (
        again.stat().st_ino
        == (snapshot_view / "file").stat().st_ino
        != (top / "file").stat().st_ino
    )
    shutil.rmtree(top)
    assert (pair[1] / ".snapshots" / "fixed" / "fixed" / "file").read_bytes() == b"content"


@pytest.mark.acceptance
def test_data_is_shared_with_clones_and_freed_with_the_last_reference(cluster, pair):
    top = pair[0] / "space"
    top.mkdir()
    size = full(200, 20) << 20
    with (top / "big").open("wb") as file:
        for _ in range(size >> 20):
            file.write(os.urandom(1 << 20))
        os.fsync(file.fileno())
    digest = hashlib.sha256((top / "big").read_bytes()).digest()

    def stored():
        return cluster.status()["bytes"]["stored"]

    until(lambda: stored() > 1.45 * size, seconds=30, what="storage nodes report their usage")
    before = stored()
    cfs("clone", top, pair[0] / "twin")
    take(cluster, "space")
    (top / "big").unlink()
    assert hashlib.sha256((pair[1] / "twin" / "big").read_bytes()).digest() == digest
    (pair[1] / "twin" / "big").unlink()
    cfs("clone", pair[0] / ".snapshots" / "space" / "space" / "big", top / "again")
    assert hashlib.sha256((top / "again").read_bytes()).digest() == digest
    assert stored() < before + size // 4
    (top / "again").unlink()
    time.sleep(full(30, 12))  # a pass of the collector: it must find nothing
    assert stored() > size
    snapshot_view = pair[1] / ".snapshots" / "space" / "space" / "big"
    assert hashlib.sha256(snapshot_view.read_bytes()).digest() == digest
    cfs("snapshot", "delete", "space", *admin(cluster))
    until(lambda: stored() < size // 2, seconds=60 * LENIENT, what=lambda: f"{stored()} stored")


def test_a_schedule_takes_snapshots_automatically(cluster):
    cfs("snapshot", "schedule", "--keep", "daily=2", *admin(cluster))

    def due():
        listing = json.loads(cfs("snapshot", "list", "--json", *admin(cluster)).stdout)
        return [s for s in listing["snapshots"] if s["schedule"].startswith("daily/")]

    (snapshot,) = until(due, seconds=20 * LENIENT, what="a snapshot of today")
    assert snapshot["name"] in listed(cluster.mount / ".snapshots")
    cfs("snapshot", "schedule", "--keep", "none", *admin(cluster))


def test_usage_errors_are_reported_in_one_line(cluster, pair):
    for args, message in (
        (("snapshot", "delete", "nothing", *admin(cluster)), "no snapshot"),
        (("snapshot", "create", "a/b", *admin(cluster)), "not a valid snapshot name"),
        (("snapshot", "create", "x", "/", *admin(cluster)), "not on a mounted CFS"),
        (("snapshot", "restore", "nothing", pair[0]), "does not contain"),
        (("snapshot", "schedule", "--keep", "often", *admin(cluster)), "hourly=24"),
        (("clone", pair[0] / "none", pair[0] / "x"), "does not exist"),
        (("clone", pair[0], pair[0] / "x"), "is inside"),
    ):
        done = subprocess.run(
            [sys.executable, "-m", "cfs.cli.main", *map(str, args)],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode
        assert message in done.stderr, done.stderr
        assert len(done.stderr.strip().splitlines()) == 1


def test_through_a_bind_mount(cluster, tmp_path):
    """Commands resolve paths correctly through a bind mount of a subdirectory."""
    top, bound = cluster.mount / "bound", tmp_path / "shown"
    (top / "tree").mkdir(parents=True)
    bound.mkdir()
    (top / "tree" / "file").write_text("before")
    take(cluster, "before", top)
    run("mount", "--bind", top, bound)
    try:
        (bound / "tree" / "file").write_text("after")
        cfs("snapshot", "restore", "before", bound / "tree")
        cfs("clone", bound / "tree", bound / "copy")
        assert (top / "copy" / "file").read_text() == "before"
        assert "stored" not in cfs("umount", bound).stderr
        assert not os.path.ismount(bound)
    finally:
        subprocess.run(["umount", "--lazy", bound], check=False, capture_output=True)
    assert (top / "tree" / "file").read_text() == "before"
