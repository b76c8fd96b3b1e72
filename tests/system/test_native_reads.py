"""Native reads on a real mount stay correct through writes, remounts and a killed node."""

import contextlib
import json
import mmap
import os
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.cli.up_metrics import TARGETS
from cfs.net import native
from tests.system.cluster import cfs, run, until
from tests.system.test_metrics import metric_value

pytestmark = pytest.mark.skipif(not native.available(), reason="needs the native engine")

GROUPS = 16
OPTIONS = ("--metrics", "--meta", 1, "--shards", 1)
PAGE = 4096
DATA = random.Random(1).randbytes(12 << 20)
NATIVE_BYTES = "cfs_client_engine_fetched_bytes_total"


def metric(cluster, name, instance="client"):
    targets = json.loads((cluster.state / TARGETS).read_text())
    [address] = [t["targets"][0] for t in targets if t["labels"]["instance"] == instance]

    def scrape():
        with contextlib.suppress(OSError):  # after a remount the new daemon is about to listen
            return [metric_value(address, name)]
        return None

    return until(scrape, seconds=60, what="the mount serves no metrics")[0]


def pread(fd, offset, size=PAGE):
    with mmap.mmap(-1, size) as aligned:
        return aligned[: os.preadv(fd, [aligned], offset)]


@pytest.fixture
def fd(cluster):
    """A committed file, open for reading and writing without the page cache."""
    descriptor = os.open(cluster.mount / "file", os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_DIRECT)
    assert os.write(descriptor, DATA) == len(DATA)
    os.fsync(descriptor)
    yield descriptor
    os.close(descriptor)


def read_natively(cluster, fd):
    """Read until the engine does the work; on a stalled machine it falls back for a while."""
    before = metric(cluster, NATIVE_BYTES)

    def served():
        for at in range(PAGE, 8 << 20, 1 << 20):
            assert pread(fd, at) == DATA[at : at + PAGE]
        return metric(cluster, NATIVE_BYTES) > before

    until(served, seconds=120, what="the engine serves no reads")


@contextlib.contextmanager
def readers(fd):
    """Verify reads of the first 8 MiB in several threads for the duration of the block."""
    done = threading.Event()

    def read(size):
        rng, at = random.Random(size), 0
        while not done.wait(0.002):
            at = rng.randrange(1024) * PAGE if size < 1 << 16 else (at + size) % (8 << 20)
            assert pread(fd, at, size) == DATA[at : at + size]

    with ThreadPoolExecutor() as pool:
        running = [pool.submit(read, size) for size in (PAGE, 2 * PAGE, 128 << 10)]
        try:
            yield
        finally:
            done.set()
        for reader in running:
            reader.result()


def test_a_stream_reads_back_and_counts_in_the_metrics(cluster, fd):
    read_natively(cluster, fd)
    expected = metric(cluster, "cfs_mount_read_bytes_total") + len(DATA)
    assert b"".join(pread(fd, at, 1 << 16) for at in range(0, len(DATA), 1 << 16)) == DATA
    until(
        lambda: metric(cluster, "cfs_mount_read_bytes_total") >= expected,
        seconds=60,
        what="native reads are not counted",
    )


def test_every_change_is_visible_at_once(cluster, fd, tmp_path):
    rng, expected = random.Random(2), bytearray(DATA)

    def check(at):
        assert pread(fd, at - PAGE, 3 * PAGE) == expected[at - PAGE : at + 2 * PAGE]

    with (
        cluster.mounted(tmp_path / "other") as other,
        (other / "file").open("r+b", buffering=0) as remote,
        readers(fd),
    ):
        for step in range(24):
            at = (9 << 20) + rng.randrange(256) * PAGE
            writer = remote.fileno() if step % 5 == 4 else fd
            check(at)
            check(at)
            if step % 4 == 2:
                count = os.copy_file_range(writer, writer, 1 << 20, 0, at)
                expected[at : at + count] = expected[:count]
            elif step % 8 == 7:
                os.ftruncate(writer, at)
                os.ftruncate(writer, len(DATA))
                expected[at:] = bytes(len(DATA) - at)
            else:
                expected[at : at + PAGE] = page = rng.randbytes(PAGE)
                os.pwrite(writer, page, at)
            check(at)
            os.fsync(writer)
            check(at)
        read_natively(cluster, fd)
    assert (cluster.mount / "file").read_bytes() == expected


def write_data_set(directory):
    """Store small files that each have a chunk; return their contents by name, shuffled."""
    rng = random.Random(directory.name)
    files = {f"{directory.name}/{number}": rng.randbytes(70_001) for number in range(24)}
    directory.mkdir()
    for name, data in files.items():
        with (directory.parent / name).open("wb", buffering=0) as file:
            file.write(data)
            os.fsync(file)
    return dict(rng.sample(sorted(files.items()), len(files)))


def test_the_engine_answers_reads_of_whole_small_files(cluster, tmp_path):
    with cluster.mounted(tmp_path / "writer") as other:
        files = write_data_set(other / "whole")
    # Python would fetch each file once, and then find it in its cache.
    expected = metric(cluster, NATIVE_BYTES) + 1.2 * sum(map(len, files.values()))

    def are_fetched_repeatedly():
        for name, data in files.items():
            with (cluster.mount / name).open("rb", buffering=0) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                assert file.read(1 << 17) == data
        return metric(cluster, NATIVE_BYTES) >= expected

    until(are_fetched_repeatedly, seconds=30, what="Python reads the files")


def test_a_small_file_that_grows_during_its_first_read_shows_no_padding(cluster, tmp_path):
    tail = b"appended" * 1000

    def append(path):
        with path.open("ab", buffering=0) as file:
            file.write(tail)

    with cluster.mounted(tmp_path / "appender") as other, ThreadPoolExecutor() as pool:
        for number, (name, data) in enumerate(write_data_set(other / "growing").items()):
            with (cluster.mount / name).open("rb", buffering=0) as file:
                appending = pool.submit(append, (cluster.mount, other)[number % 2] / name)
                first = file.read(1 << 17)
                appending.result()
                assert len(first) >= len(data)
                assert first + file.readall() == data + tail


@pytest.mark.acceptance
def test_a_remount_switches_the_engine_and_keeps_the_setting(cluster, fd):
    def remount(setting):
        command = sys.executable, "-m", "cfs.cli.main", "remount", cluster.mount
        run(*command, env={**os.environ, native.SWITCH: setting})

    with readers(fd):
        remount("off")
        remount("")
        assert pread(fd, 0, len(DATA)) == DATA
        assert metric(cluster, NATIVE_BYTES) == 0
        remount("on")
        read_natively(cluster, fd)


def test_readers_survive_a_remount_and_a_killed_node(cluster, fd):
    with readers(fd):
        read_natively(cluster, fd)
        cfs("remount", cluster.mount)
        read_natively(cluster, fd)
        cluster.kill(cluster.nodes("storage")[0])
        assert pread(fd, 0, len(DATA)) == DATA
