"""Native streams and small fsyncs on a real cluster, with recalls and killed processes.

Bursts need replicas that answer within milliseconds, so these tests are not part of `make test`.
"""

import contextlib
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.cluster import cfs, until
from tests.system.test_native_reads import metric
from tests.unit.chunks import mixed

pytestmark = pytest.mark.acceptance

GROUPS = 16
OPTIONS = ("--newest-level", "--metrics", "--shards", 1)
FSYNCS = "cfs_client_engine_fsyncs_total"
RECORD = 1000


def record(number):
    return random.Random(number).randbytes(RECORD)


def shard_leader(cluster):
    return next(
        node["name"]
        for node in cluster.status()["nodes"]
        if node["role"] == "meta"
        for group in node["heartbeat"]["groups"]
        if group["group"] and group["role"] == "leader"
    )


class Log:
    """Appends durable records in a thread, and counts those that were acknowledged."""

    def __init__(self, cluster, name, flags=0):
        self.cluster, self.path, self.flags = cluster, cluster.mount / name, flags
        self.count = 0
        self.stop = threading.Event()

    def append(self):
        fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | self.flags)
        try:
            while not self.stop.is_set():
                assert os.write(fd, record(self.count)) == RECORD
                if not self.flags & os.O_SYNC:
                    os.fsync(fd)
                self.count += 1
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor(1) as pool:
            self.writer = pool.submit(self.append)
            try:
                self.wait_for_bursts()
                yield
            finally:
                self.stop.set()

    def wait_for_bursts(self):
        wanted = metric(self.cluster, FSYNCS) + 20
        until(lambda: metric(self.cluster, FSYNCS) >= wanted, seconds=120, what="no bursts")

    def verify(self, mount):
        count = self.count
        with (mount / self.path.name).open("rb") as file:
            data = file.read(count * RECORD)
        assert [n for n in range(count) if data[n * RECORD : (n + 1) * RECORD] != record(n)] == []


@pytest.fixture(scope="module")
def python_mount(cluster):
    mount = cluster.mount.parent / "python"
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("CFS_ENGINE", "off")
            stack.enter_context(cluster.mounted(mount))
        yield mount


def test_each_path_reads_what_the_other_wrote(cluster, python_mount):
    for seed, mounts in enumerate([(cluster.mount, python_mount), (python_mount, cluster.mount)]):
        data = mixed(12 << 20, seed)
        written, read = (mount / f"stream{seed}" for mount in mounts)
        written.write_bytes(data)
        with read.open("rb") as file:
            for at in random.Random(seed).sample(range(len(data)), 20):
                assert os.pread(file.fileno(), 4096, at) == data[at : at + 4096]
            assert file.read() == data


@pytest.mark.parametrize("flags", [0, os.O_APPEND | os.O_SYNC])
def test_recalls_and_a_remount_interrupt_bursts(cluster, python_mount, flags):
    log = Log(cluster, f"recalled{flags}", flags)
    with log.running():
        for _ in range(2):
            log.verify(python_mount)
            log.wait_for_bursts()
        cfs("remount", cluster.mount)
        log.wait_for_bursts()
    log.writer.result()
    log.verify(python_mount)
    assert log.path.stat().st_size == log.count * RECORD


def test_acknowledged_records_survive_the_leader_and_then_the_mount(cluster, python_mount):
    log = Log(cluster, "killed", os.O_APPEND | os.O_SYNC)
    with log.running():
        cluster.kill(shard_leader(cluster))
        log.wait_for_bursts()
        cluster.kill("client")
        assert isinstance(log.writer.exception(timeout=120), OSError)
    log.verify(python_mount)
