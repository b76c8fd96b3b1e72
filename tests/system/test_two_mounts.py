"""Cache coherence: each of two mounts immediately sees the other's completed changes."""

import os
import random
import signal
import stat
import subprocess
import sys
import threading
import time

import pytest

from cfs.core.ids import shard_of
from tests.system import racer
from tests.system.cluster import full, run

ROUNDS = full(1000, 20)


@pytest.fixture(scope="module")
def pair(cluster):
    return cluster.mount, cluster.second_mount(cluster.mount.with_name("mnt2"))


def test_changes_on_one_mount_are_immediately_visible_on_the_other(pair):
    """Test that changes made on one mount are immediately visible on another.

    Each step is done on one mount and checked on the other, with alternating roles.
    """
    rng = random.Random(4)
    for mount in pair:
        (mount / f"round-{mount.name}").mkdir()
    for number in range(ROUNDS):
        one, other = pair if number % 2 else reversed(pair)
        where = f"round-{rng.choice(pair).name}"
        content = rng.randbytes(rng.choice((0, 1, 100, 5000, 20_000, 200_000)))
        _round(one / where, other / where, f"f{number}", content)


def test_the_kernel_keeps_nothing_of_a_directory_that_is_read_without_a_lease(pair):
    one, other = (mount / "handoffs" for mount in pair)
    one.mkdir()
    os.chown(one, 4001, 4001)  # the kernel reads the ACL for all but the owner
    name = "system.posix_acl_access"
    directory = os.open(other, os.O_PATH)
    try:
        for number in range(40):
            (one / "part").write_text(f"{number}")
            (one / "part").rename(one / f"{number}")
            assert (other / f"{number}").read_text() == f"{number}"
        acl = bytes.fromhex(
            "02000000 01000700ffffffff 0200050007000000 04000500ffffffff"
            "10000500ffffffff 20000500ffffffff"
        )
        os.setxattr(one, name, acl)
        assert os.getxattr(f"/proc/self/fd/{directory}", name) == acl
    finally:
        os.close(directory)
    (one / "39").rename(one / "38")
    assert (other / "38").read_text() == "39"
    assert not (other / "39").exists()


def _round(one, other, name, content):
    assert not (other / name).exists()
    (one / name).write_bytes(content)
    assert (other / name).read_bytes() == content
    assert other / name in other.iterdir()
    assert racer.attributes(one / name) == racer.attributes(other / name)
    (other / name).rename(other / f"{name}-new")
    assert not (one / name).exists()
    assert (one / f"{name}-new").stat().st_size == len(content)
    name = f"{name}-new"
    with (one / name).open("ab") as file:
        file.write(b"appended")
    content += b"appended"
    assert (other / name).stat().st_size == len(content)
    assert (other / name).read_bytes() == content
    os.truncate(other / name, 5)
    assert (one / name).read_bytes() == content[:5]
    (one / name).chmod(0o640)
    assert stat.S_IMODE((other / name).stat().st_mode) == 0o640
    os.utime(other / name, ns=(1, 2))
    assert (one / name).stat().st_mtime_ns == 2
    os.setxattr(one / name, "user.round", name.encode())
    assert os.getxattr(other / name, "user.round") == name.encode()
    os.link(other / name, other / f"{name}-link")
    assert (one / f"{name}-link").read_bytes() == content[:5]
    assert (one / name).stat().st_nlink == 2
    (one / name).unlink()
    assert not (other / name).exists()
    assert (other / f"{name}-link").stat().st_nlink == 1
    (other / f"{name}-link").unlink()
    assert one / f"{name}-link" not in one.iterdir()
    (one / name).mkdir()
    (other / name / "inside").symlink_to("x")
    assert (one / name / "inside").readlink().name == "x"
    with pytest.raises(OSError, match="not empty"):
        (one / name).rmdir()
    (one / name / "inside").unlink()
    (other / name).rmdir()
    assert not (one / name).exists()


def test_writes_to_an_open_file_are_visible_on_the_other_mount(pair):
    """Two mounts see each other's writes through descriptors that stay open on both."""
    one, other = (mount / "open" for mount in pair)
    one.touch()
    with one.open("r+b", buffering=0) as first, other.open("r+b", buffering=0) as second:
        ends = [first.fileno(), second.fileno()]
        for number in range(ROUNDS):
            writer, reader = ends[number % 2], ends[1 - number % 2]
            text = b"%08d" % number
            assert os.pwrite(writer, text, number * 8) == 8
            assert os.fstat(reader).st_size == number * 8 + 8
            assert os.pread(reader, 8, number * 8) == text


def _resident(path):
    """Return how many bytes of a file are in its mount's page cache."""
    result = subprocess.run(
        ["fincore", "--bytes", "--noheadings", "--output", "RES", path],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return int(result.stdout)


def test_pages_prefetched_around_random_reads_are_never_stale(pair):
    """Test that pages prefetched around random reads never return stale data.

    One mount reads random blocks while each mount in turn overwrites some.
    """
    blocks, size = full(16384, 4096), 4096
    one, other = (mount / "looked-up" for mount in pair)
    written = [0] * blocks
    other.write_bytes(b"".join(_stamped(n, 0) for n in range(blocks)))
    rng, stop = random.Random(7), threading.Event()
    wrong, most = [], 0

    def read_blocks(seed):
        mine = random.Random(seed)
        with one.open("rb", buffering=0) as file:
            while not stop.is_set():
                number = mine.randrange(blocks)
                least = written[number]
                block = os.pread(file.fileno(), size, number * size)
                if block != _stamped(number, int(block[8:16])) or int(block[8:16]) < least:
                    wrong.append((number, least, block[:16]))

    readers = [threading.Thread(target=read_blocks, args=(seed,)) for seed in range(2)]
    for reader in readers:
        reader.start()
    try:
        for writer in (other, one) * 2:
            until = time.monotonic() + 20
            while most < blocks * size * 3 // 4 and time.monotonic() < until:
                time.sleep(0.01)
                most = max(most, _resident(one))
            with writer.open("r+b", buffering=0) as file:
                for _ in range(full(300, 40)):
                    number = rng.randrange(blocks)
                    new = written[number] + 1
                    os.pwrite(file.fileno(), _stamped(number, new), number * size)
                    written[number] = new
                    time.sleep(rng.choice((0, 0.001, 0.02)))
    finally:
        stop.set()
        for reader in readers:
            reader.join()
    assert wrong == []
    assert most >= blocks * size * 3 // 4, "nothing was prefetched into the page cache"
    os.truncate(one, 10_000)
    assert one.read_bytes() == other.read_bytes()
    assert one.stat().st_size == 10_000


def _stamped(number, version):
    return b"%08d%08d" % (number, version) * 256


@pytest.mark.acceptance
def test_cached_pages_are_not_reused_after_a_lease_was_released_voluntarily(pair):
    """Test that a mount does not reuse a file's cached pages after giving up its lease.

    Beyond 4,096 closed files a client releases leases, and so gets no recalls for them.
    """
    one, other = (mount / "many" for mount in pair)
    one.mkdir()
    for number in range(5000):
        (one / f"{number}").write_bytes(b"%04d" % number * 1024)  # a whole page, which stays
    with (one / "50").open("rb", buffering=0) as kept:
        assert kept.read() == b"0050" * 1024
        for number in range(100):
            with (other / f"{number}").open("r+b") as file:
                file.write(b"other")
        assert os.pread(kept.fileno(), 8, 0) == b"other050"
        for number in range(100):
            assert (one / f"{number}").read_bytes()[:8] == b"other%03d" % number


def test_a_hard_linked_file_is_listed_while_the_other_mount_writes_it(pair):
    one, other = (mount / "names" for mount in pair)
    one.mkdir()
    with (one / "a").open("wb", buffering=0) as file:
        for name in ("b", "c"):
            os.link(one / "a", one / name)
        for size in range(1, 20):
            file.write(b"x")
            assert {(e.name, e.stat().st_size) for e in os.scandir(other)} == {
                (name, size) for name in "abc"
            }


def test_an_unlinked_file_stays_readable_through_the_other_mount(pair):
    one, other = (mount / "kept" for mount in pair)
    one.write_bytes(b"kept" * 50_000)
    with other.open("rb") as file:
        one.unlink()
        assert not other.exists()
        assert file.read() == b"kept" * 50_000


def _both(pair, *args):
    """Run the race test program on both mounts at once, check success, and return the outputs."""
    racers = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.system.racer", args[0], str(mount), str(n), *args[1:]],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for n, mount in enumerate(pair)
    ]
    try:
        output = [r.communicate(timeout=full(600, 90))[0] for r in racers]
    finally:
        for r in racers:
            r.kill()
            r.wait()
    assert [r.returncode for r in racers] == [0, 0], output
    return output


def test_appends_from_both_lose_nothing(pair):
    count = full(2000, 200)
    _both(pair, "append", str(count))
    lines = (pair[0] / "appended").read_text().splitlines()
    assert sorted(lines) == sorted(racer.line(n, i) for n in (0, 1) for i in range(count))
    for n in (0, 1):
        mine = [text for text in lines if text.startswith(f"{n} ")]
        assert mine == [racer.line(n, i) for i in range(count)], "a writer's lines keep their order"
    assert (pair[1] / "appended").read_text().splitlines() == lines


def test_an_exclusive_create_has_one_winner(pair):
    count = full(1000, 100)
    won = [set(output.split()) for output in _both(pair, "create", str(count))]
    assert not won[0] & won[1]
    assert len(won[0] | won[1]) == count
    for n in (0, 1):
        for name in won[n]:
            assert (pair[1 - n] / "exclusive" / name).read_text() == str(n)


def test_both_mounts_agree_after_racing_in_one_directory(pair):
    _both(pair, "chaos", str(full(60, 8)))
    trees = [racer.tree(mount / "chaos") for mount in pair]
    assert trees[0] == trees[1]
    assert trees[0]


@pytest.mark.parametrize("seed", range(full(8, 2)))
def test_any_operation_on_a_file_through_either_mount(pair, seed, tmp_path):
    paths = [mount / f"fsx{seed}" for mount in pair]
    args = (sys.executable, "-m", "tests.system.fsx", *paths, tmp_path / "local", seed)
    assert "equal" in run(*args, full(3000, 150), timeout=900).stdout


def _far_apart(mount, tag, count):
    """Make `count` pairs of directories whose inodes lie in different shards."""
    by_shard, pairs = {}, []
    for number in range(200):  # top-level directories are spread over the shards
        directory = mount / f"{tag}{number}"
        directory.mkdir()
        shard = shard_of(directory.stat().st_ino)
        other = next((s for s in by_shard if s != shard and by_shard[s]), None)
        if other is None:
            by_shard.setdefault(shard, []).append(directory)
        else:
            pairs.append((by_shard[other].pop(), directory))
            if len(pairs) == count:
                return pairs
    raise AssertionError("all directories lie in one shard")


def _names(directory):
    return sorted(path.name for path in directory.iterdir())


def test_a_cross_shard_rename_does_not_wait_for_the_dentry_timeout(pair):
    """Test that a cross-shard rename does not wait out the kernel's one-second dentry cache."""
    took = []
    for here, there in _far_apart(pair[0], "quick", 8):
        for name in ("file", "beside"):
            (here / name).write_bytes(b"x")
        assert _names(here) == ["beside", "file"]
        assert not (there / "file").exists()
        began = time.monotonic()
        (here / "file").rename(there / "file")
        took.append(time.monotonic() - began)
        assert [_names(here), _names(there)] == [["beside"], ["file"]]
    assert min(took) < 0.9, took


def test_the_old_name_is_not_visible_after_a_cross_shard_rename(cluster, pair):
    """Test that another mount no longer sees a file's old name after a cross-shard rename.

    The renaming mount is suspended after the rename commits but before the response.
    """
    one, other = pair
    moves = [(here / "file", there / "file") for here, there in _far_apart(one, "moved", 24)]
    for source, target in moves:
        source.touch()
        (target.parent / "beside").touch()
        for path in (source, target):
            _names(other / path.parent.name)
    time.sleep(2.5)  # let dentry caching resume in the recalled directories
    observed = []
    for number, (source, target) in enumerate(moves):
        assert source.exists()
        mover = threading.Thread(target=os.rename, args=(source, target))
        reader = threading.Thread(target=lambda path=source: observed.append(path.exists()))
        mover.start()
        time.sleep(0.004 * number)
        cluster.kill("client", signal.SIGSTOP)
        try:
            until = time.monotonic() + 0.15
            while mover.is_alive() and time.monotonic() < until and not reader.ident:
                if (other / target.relative_to(one)).exists():
                    reader.start()
            time.sleep(0.01)
        finally:
            cluster.kill("client", signal.SIGCONT)
        mover.join()
        if reader.ident:
            reader.join()
    assert not any(observed), observed
