"""Native streams and small fsyncs on a real cluster, with recalls and killed processes."""

import contextlib
import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.cluster import run, until
from tests.system.test_native_reads import metric
from tests.unit.chunks import mixed

pytestmark = pytest.mark.acceptance

GROUPS = 16
OPTIONS = ("--metrics", "--shards", 1)
FSYNCS = "cfs_client_engine_fsyncs_total"
RECORD = 1000
PATIENT_BURSTS = """
import functools, sys
if "mount" in sys.orig_argv:
    from cfs.fs.client import bursts
    bursts.Grant = functools.partial(bursts.Grant, duration_s=0.1, idle_s=0.02, timeout_s=0.5)
    bursts.SINGLE_S, bursts.PAUSE_S_MAX = 1.0, 0.05
"""


def remount(mount, **environment):
    """Remount from a new process, since the fork server behind `cfs` has a fixed environment."""
    run(sys.executable, "-m", "cfs.cli.main", "remount", mount, env=os.environ | environment)


def remount_patiently(cluster):
    """Raise the time limits in the mount daemon, which rightly stops bursts on a busy machine."""
    directory = cluster.state.parent / "site"
    directory.mkdir(exist_ok=True)
    (directory / "sitecustomize.py").write_text(PATIENT_BURSTS)
    remount(cluster.mount, PYTHONPATH=str(directory))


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
    remount_patiently(cluster)
    with cluster.mounted(cluster.mount.parent / "python") as mount:
        remount(mount, CFS_ENGINE="off")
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


@pytest.mark.parametrize("flags", [0, os.O_APPEND | os.O_SYNC, os.O_DIRECT])
def test_recalls_and_a_remount_interrupt_bursts(cluster, python_mount, flags):
    log = Log(cluster, f"recalled{flags}", flags)
    with log.running():
        for _ in range(2):
            log.verify(python_mount)
            log.wait_for_bursts()
        if flags:  # direct writes leave this read in the `ReadLog`
            log.verify(cluster.mount)
            log.wait_for_bursts()
        remount_patiently(cluster)
        log.wait_for_bursts()
    log.writer.result()
    log.verify(python_mount)
    assert log.path.stat().st_size == log.count * RECORD


def test_a_page_that_several_descriptors_rewrite_keeps_every_record(cluster, python_mount):
    """The pattern of PostgreSQL's log, in which each burst has a single record."""
    path, expected = cluster.mount / "wal", bytearray()
    path.touch()
    wanted = metric(cluster, FSYNCS) + 20
    with path.open("r+b") as one, path.open("r+b") as other:

        def commit():
            for file in (one, other) * 10:
                page = len(expected) // 8192 * 8192
                expected.extend(record(len(expected)))
                os.pwrite(file.fileno(), expected[page:], page)
                os.fdatasync(file)
            return metric(cluster, FSYNCS) >= wanted

        until(commit, seconds=120, what="no bursts")
        assert (python_mount / "wal").read_bytes() == expected


@pytest.mark.usefixtures("python_mount")
def test_a_daemon_that_is_killed_right_after_an_fsync_has_lost_nothing(cluster):
    with (cluster.mount / "synced").open("w+b", buffering=0) as file:
        for _ in range(3):
            pid = cluster.pid("client")
            for number in range(100):
                file.write(record(number))
                os.fsync(file)
            os.kill(pid, signal.SIGKILL)
            os.fsync(file)
        file.seek(0)
        assert file.read() == b"".join(map(record, range(100))) * 3


@pytest.mark.parametrize("flags", [0, os.O_APPEND | os.O_SYNC])
def test_acknowledged_records_survive_the_leader_and_then_the_mount(cluster, python_mount, flags):
    cluster.up(*OPTIONS)  # restarts what the previous case killed
    remount_patiently(cluster)
    log = Log(cluster, f"killed{flags}", flags)
    with log.running():
        cluster.kill(shard_leader(cluster))
        log.wait_for_bursts()
        cluster.kill_machine("client", cluster.mount)
        assert isinstance(log.writer.exception(timeout=120), OSError)
    log.verify(python_mount)
