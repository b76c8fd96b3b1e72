"""Each file system limit can be reached, and exceeding it returns the right errno."""

import concurrent.futures
import errno
import fcntl
import itertools
import os
import resource
import subprocess
import sys
import time

import pytest

from tests.system.cluster import FULL, LENIENT, full, until

pytestmark = pytest.mark.acceptance

TIB = 1 << 40
SIZE_MAX = 16 * TIB
LINKS = 65_000
ENTRIES = full(1_000_000, 3_000)
OPEN_FILES = full(100_000, 3_000)
CONCURRENT = full(1_000, 100)
DENSE_BYTES = full(64 << 30, 640 << 20)
META_GROWTH = full(160 << 20, 64 << 20)
CLIENT_GROWTH = full(96 << 20, 64 << 20)
OPEN_FILE_BYTES = 5 << 10
"""Client memory allowed per open file, including its inode."""


def refuses(number, call, *arguments, **options):
    with pytest.raises(OSError) as raised:
        call(*arguments, **options)
    assert raised.value.errno == number, errno.errorcode.get(raised.value.errno)


def memory(cluster, prefix):
    return max(cluster.rss_anon(name) for name in cluster.nodes(prefix))


def test_a_file_of_sixteen_tebibytes(cluster):
    path = cluster.mount / "largest"
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    try:
        assert os.pwrite(fd, b"end", SIZE_MAX - 3) == 3
        assert os.pwrite(fd, b"middle", 5 * TIB + 1) == 6
        os.fsync(fd)
        assert os.fstat(fd).st_size == SIZE_MAX
        assert os.fstat(fd).st_blocks < 100
        assert os.pwrite(fd, b"over the end", SIZE_MAX - 4) == 4, "a short write up to the limit"
        refuses(errno.EFBIG, os.pwrite, fd, b"x", SIZE_MAX)
        refuses(errno.EFBIG, os.ftruncate, fd, SIZE_MAX + 1)
        refuses(errno.EFBIG, os.posix_fallocate, fd, SIZE_MAX - 1, 2)
        assert os.pread(fd, 100, SIZE_MAX - 5) == b"\0over"
        assert os.lseek(fd, 0, os.SEEK_DATA) == 5 * TIB
        assert os.lseek(fd, 6 * TIB, os.SEEK_DATA) == SIZE_MAX - 4096
        assert os.lseek(fd, 5 * TIB + 1, os.SEEK_HOLE) == 5 * TIB + 4096
        os.ftruncate(fd, 5 * TIB + 3)
        assert os.pread(fd, 100, 5 * TIB) == b"\0mi"
        os.ftruncate(fd, SIZE_MAX)
        assert os.pread(fd, 100, 5 * TIB) == b"\0mi" + bytes(97)
    finally:
        os.close(fd)
    appended = os.open(path, os.O_WRONLY | os.O_APPEND)
    refuses(errno.EFBIG, os.write, appended, b"x")
    os.close(appended)
    path.unlink()


def test_extended_attributes_as_large_as_linux_takes_them(cluster):
    path = cluster.mount / "attributed"
    path.touch()
    value = os.urandom(64 << 10)
    os.setxattr(path, "user.large", value)
    assert os.getxattr(path, "user.large") == value
    refuses(errno.E2BIG, os.setxattr, path, "user.larger", value + b"x")
    os.setxattr(path, "user." + "n" * 250, b"v")
    refuses(errno.ERANGE, os.setxattr, path, "user." + "n" * 251, b"v")
    names = (f"user.{number:03}{'n' * 240}" for number in itertools.count())
    listed = list(itertools.islice(names, 260))
    for name in listed:
        os.setxattr(path, name, b"v")
    with pytest.raises(OSError, match="No space"):
        any(os.setxattr(path, name, b"v") for name in itertools.islice(names, 20))
    assert set(listed) < set(os.listxattr(path)), "existing attributes can still be listed"
    os.setxattr(path, listed[0], b"another")
    os.removexattr(path, listed[1])
    os.setxattr(path, listed[1], b"again")


def test_the_maximum_number_of_hard_links(cluster):
    base = cluster.mount / "linked"
    base.mkdir()
    (base / "0").touch()
    count = full(LINKS, 300)
    for number in range(1, count):
        os.link(base / "0", base / str(number))
    assert (base / "0").stat().st_nlink == count
    if FULL:
        refuses(errno.EMLINK, os.link, base / "0", base / "more")
        (base / "1").unlink()
        os.link(base / "0", base / "1")
    for number in range(count):
        (base / str(number)).unlink()
    base.rmdir()


def test_a_directory_of_very_many_entries(cluster):
    """A huge directory is listed with bounded memory on the client and metadata nodes."""
    base = cluster.mount / "many"
    base.mkdir()
    start = time.monotonic()
    for number in range(ENTRIES):
        os.close(os.open(base / f"entry-{number:07}", os.O_CREAT | os.O_WRONLY))
    created_s = time.monotonic() - start
    before = memory(cluster, "meta"), memory(cluster, "client")
    start = time.monotonic()
    with os.scandir(base) as entries:
        count = sum(1 for _ in entries)
    listed_s = time.monotonic() - start
    assert count == ENTRIES
    assert memory(cluster, "meta") - before[0] < META_GROWTH
    assert memory(cluster, "client") - before[1] < CLIENT_GROWTH
    start = time.monotonic()
    with os.scandir(base) as entries:
        for entry in entries:
            os.unlink(entry.path)  # noqa: PTH108
    base.rmdir()
    removed_s = time.monotonic() - start
    print(
        f"{ENTRIES} entries: made {created_s:.1f} s, listed {listed_s:.1f}, removed {removed_s:.1f}"
    )


OPENER = """
import os, resource, sys
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
base, first, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
files = []
for number in range(first, first + count):
    if number % 1000 == 0 or number == first:
        os.makedirs(f"{base}/{number // 1000}", exist_ok=True)
    files.append(os.open(f"{base}/{number // 1000}/{number}", os.O_CREAT | os.O_RDWR))
    os.write(files[-1], b"%d" % number)
print("open", flush=True)
sys.stdin.readline()
assert all(os.pread(fd, 100, 0) == b"%d" % n for n, fd in enumerate(files, first))
print("read", flush=True)
"""


def test_very_many_open_files(cluster):
    """A mount supports a very large number of open files.

    Several processes hold the files, because even root may be unable to raise its limit.
    """
    base = cluster.mount / "open"
    before = memory(cluster, "client")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    share = min(OPEN_FILES, hard - 100)
    openers = [
        subprocess.Popen(
            [sys.executable, "-c", OPENER, base, str(first), str(min(share, OPEN_FILES - first))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for first in range(0, OPEN_FILES, share)
    ]
    try:
        assert {opener.stdout.readline() for opener in openers} == {"open\n"}
        grown = memory(cluster, "client") - before
        for opener in openers:
            opener.stdin.write("\n")
            opener.stdin.flush()
        assert {opener.stdout.readline() for opener in openers} == {"read\n"}
        print(f"{OPEN_FILES} open files: {grown / OPEN_FILES:.0f} bytes of the client each")
        assert grown < OPEN_FILES * OPEN_FILE_BYTES + (48 << 20)
    finally:
        for opener in openers:
            opener.kill()
            opener.wait()


def one_worker(base, number):
    """Run each common file operation once, in a directory private to this test worker."""
    mine = base / f"w{number}"
    mine.mkdir()
    path = mine / "file"
    with path.open("wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(b"%d" % number * 1000)
        file.flush()
        os.fsync(file.fileno())
    with (base / "log").open("ab", buffering=0) as file:
        file.write(b"%06d\n" % number)
    path.rename(mine / "renamed")
    os.link(mine / "renamed", base / f"linked{number}")
    assert (mine / "renamed").read_bytes() == b"%d" % number * 1000
    os.setxattr(mine / "renamed", "user.number", b"%d" % number)
    (mine / "renamed").unlink()
    mine.rmdir()
    return number


def test_very_many_operations_at_once(cluster):
    base = cluster.mount / "crowd"
    base.mkdir()
    with concurrent.futures.ThreadPoolExecutor(CONCURRENT) as pool:
        futures = [pool.submit(one_worker, base, number) for number in range(CONCURRENT)]
        assert sorted(f.result(timeout=300) for f in futures) == list(range(CONCURRENT))
    lines = (base / "log").read_text().split()
    assert sorted(map(int, lines)) == list(range(CONCURRENT))
    assert len(os.listdir(base)) == CONCURRENT + 1  # noqa: PTH208


def test_truncating_a_large_dense_file_returns_immediately(cluster):
    """A file's extent records are freed incrementally; truncated data never reappears."""
    path = cluster.mount / "dense"
    piece = os.urandom(64 << 20)
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    try:
        os.pwrite(fd, piece, 0)
        os.fsync(fd)
        reached = len(piece)
        while reached < DENSE_BYTES:
            reached += os.copy_file_range(
                fd, fd, min(reached, DENSE_BYTES - reached, 256 << 20), 0, reached
            )
        assert os.fstat(fd).st_size == DENSE_BYTES
        kept = len(piece) - 12_345
        start = time.monotonic()
        os.ftruncate(fd, kept)
        assert time.monotonic() - start < LENIENT
        assert os.fstat(fd).st_blocks * 512 < len(piece) + (1 << 20)
        assert os.pread(fd, 1 << 20, kept - (1 << 20)) == piece[kept - (1 << 20) : kept]
        os.ftruncate(fd, len(piece))
        assert os.pread(fd, 20_000, kept - 1) == piece[kept - 1 : kept] + bytes(12_345)
        os.pwrite(fd, b"new", len(piece) + 5)
        assert os.pread(fd, 100, len(piece)) == bytes(5) + b"new"
        os.fsync(fd)
    finally:
        os.close(fd)
    limit = 2 * len(piece)
    until(
        lambda: cluster.status()["bytes"]["logical"] < limit,
        seconds=full(300, 60),
        what="the truncated data is freed",
    )
    path.unlink()
