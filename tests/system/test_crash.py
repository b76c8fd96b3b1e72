"""Synced data survives killing every process, and a power loss on every disk."""

import contextlib
import fcntl
import os
import random
import signal
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system import recorder
from tests.system.cluster import Cluster, full, keeper_pid, run, until
from tests.system.nodes import runs

RECORDERS = 2
BATCH_FILES = 250
"""The files that share one time limit, which is there to detect a hang."""
FS_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
IMAGE_BYTES = 4 << 30  # sparse


class Recorders:
    """Processes that write to the mount and log their synced files until the cluster crashes."""

    def __init__(self, target: Path, logs: Path):
        self._targets = [(target / f"{i}", logs / f"{target.name}-{i}") for i in range(RECORDERS)]
        self._running: list[subprocess.Popen] = []

    @contextlib.contextmanager
    def running(self, *, until_done):
        """Start writer processes, and enter a `with` block once they have synced enough files.

        `until_done` is the number of logged files to wait for.

        The block causes the crash.
        """
        try:
            for seed, (directory, log) in enumerate(self._targets):
                args = (sys.executable, "-m", "tests.system.recorder", directory, log, seed)
                with log.with_suffix(".errors").open("w") as errors:
                    process = subprocess.Popen([str(w) for w in args], stderr=errors)
                self._running.append(process)
            for count in (*range(BATCH_FILES, until_done, BATCH_FILES), until_done):
                until(lambda n=count: self._done() >= n, seconds=120, what=f"{count} files")
            yield
            for process in self._running:
                process.wait(timeout=60)
        finally:
            for process in self._running:
                process.kill()
                process.wait()

    def check(self):
        return sum(recorder.check(directory, log) for directory, log in self._targets)

    def _done(self):
        for process, (_, log) in zip(self._running, self._targets, strict=True):
            if process.poll() is not None:
                raise AssertionError(log.with_suffix(".errors").read_text())
        return sum(log.read_text().count("done") for _, log in self._targets if log.exists())


@pytest.mark.acceptance
def test_synced_data_survives_killing_every_process(cluster, tmp_path):
    rng = random.Random(6)
    rounds = []
    for number in range(full(3, 2)):
        rounds.append(Recorders(cluster.mount / f"round{number}", tmp_path))
        with rounds[-1].running(until_done=rng.randint(150, full(1500, 300))):
            cluster.kill_all()
        cluster.up()
        assert all(r.check() for r in rounds)
    assert recorder.read_all(cluster.mount)
    cluster.settle()


@pytest.mark.acceptance
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["kill", "term"])
def test_up_restarts_the_processes_that_have_just_been_signalled(cluster, number):
    path = cluster.mount / number.name
    path.write_text("kept")
    run("sync", path)
    keeper_pid(cluster.mount)
    names = [*cluster.nodes("meta"), *cluster.nodes("storage")]
    pids = {name: cluster.pid(name) for name in names}
    for name in names + ["client"] * (number == signal.SIGKILL):
        cluster.kill(name, number)
    cluster.up()
    assert all(runs(cluster, name) and cluster.pid(name) != pids[name] for name in names)
    assert path.read_text() == "kept"
    cluster.settle()


@pytest.fixture
def powered(tmp_path):
    """A cluster whose node directories are file systems of their own."""
    state = tmp_path / "state"
    images = [(tmp_path / f"{n}.img", state / n) for n in NODES]
    cluster = Cluster(state, tmp_path / "mnt")
    try:
        for image, directory in images:
            with image.open("wb") as file:
                file.truncate(IMAGE_BYTES)
            run("mkfs.ext4", "-q", "-E", "lazy_itable_init=1", image)
            directory.mkdir(parents=True)
            attach(image, directory)
            (directory / "lost+found").rmdir()
        cluster.up()
        yield cluster, images
    finally:
        cluster.down()
        for image, directory in images:
            run("umount", "-l", directory, check=False)
            image.unlink(missing_ok=True)


NODES = ("meta1", "meta2", "meta3", "storage1", "storage2", "storage3")


def attach(image, directory):
    done = run("mount", "-o", "loop", image, directory, check=False)
    if done.returncode:
        pytest.skip(f"needs loop devices: {done.stderr.strip()}")


def test_synced_data_survives_power_loss_of_every_node(powered, tmp_path):
    cluster, images = powered
    recorders = Recorders(cluster.mount / "files", tmp_path)
    with recorders.running(until_done=full(1500, 250)):
        lose_power(cluster, images)
    return_power(cluster, images)
    assert recorders.check()
    assert recorder.read_all(cluster.mount)
    cluster.settle()

    # a log of small synced records: its end is in a journal, which its client never commits
    records = [random.Random(number).randbytes(3000) for number in range(200)]
    with (cluster.mount / "log").open("wb", buffering=0) as log:
        for record in records:
            log.write(record)
            os.fsync(log.fileno())
        cluster.kill_machine("client", cluster.mount)
        lose_power(cluster, images)
        with contextlib.suppress(OSError):
            log.close()
    return_power(cluster, images)
    assert (cluster.mount / "log").read_bytes() == b"".join(records)
    cluster.settle()


def lose_power(cluster, images):
    for _, directory in images:
        cut_power(directory)
    cluster.kill_all()


def return_power(cluster, images):
    for image, directory in images:
        unmount(directory)
        # Another test's mount namespace may keep the dead file system, and its loop device, alive.
        run("cp", "--sparse=always", image, copy := image.with_suffix(".copy"))
        copy.replace(image)
        attach(image, directory)
    cluster.up()


def unmount(directory: Path) -> None:
    """Unmount the disk of a killed node, whose last thread may still be syncing."""
    until(
        lambda: not run("umount", directory, check=False).returncode,
        seconds=30,
        what=f"{directory} is busy",
    )


def cut_power(directory):
    """Shut down a file system like a power loss: not even its journal is flushed."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        fcntl.ioctl(fd, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
    finally:
        os.close(fd)
