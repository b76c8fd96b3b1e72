"""Large native writes on a real cluster, beside a reader, a remount and killed processes."""

import errno
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.net import native
from tests.system.cluster import until
from tests.system.test_native_reads import metric
from tests.system.test_native_writes import remount

pytestmark = pytest.mark.skipif(not native.available(), reason="needs the native engine")

GROUPS = 16
OPTIONS = ("--metrics", "--meta", 1, "--shards", 1)
BLOCK = 256 << 10
RECEIVED = "cfs_client_engine_received_bytes_total"
UPLOADED = "cfs_client_engine_stored_bytes_total"


def write(file, data):
    for at in range(0, len(data), BLOCK):
        assert file.write(data[at : at + BLOCK]) == BLOCK


def test_the_engine_receives_and_uploads_a_large_file(cluster):
    rng = random.Random(1)

    def is_native():
        with (cluster.mount / "large").open("wb", buffering=0) as file:
            write(file, rng.randbytes(12 << 20))
            os.fsync(file)
        return metric(cluster, RECEIVED) and metric(cluster, UPLOADED)

    until(is_native, seconds=120, what="Python carried the writes")


@pytest.mark.acceptance
def test_a_killed_daemon_has_stored_the_writes_or_reports_their_loss(cluster):
    path, data = cluster.mount / "killed", random.Random(2).randbytes(7 << 20)
    pid, error = cluster.pid("client"), 0
    with path.open("wb", buffering=0) as file:
        os.fsync(file)
        write(file, data)
        os.kill(pid, signal.SIGKILL)
        try:
            os.fsync(file)
        except OSError as failure:
            error = failure.errno
    stored = path.read_bytes()
    assert data.startswith(stored)
    assert error == errno.EIO or stored == data


@pytest.mark.parametrize("event", [pytest.param("remount", marks=pytest.mark.acceptance), "kill"])
def test_a_stream_survives_a_remount_or_a_killed_storage_node(cluster, event):
    path, data = cluster.mount / event, random.Random(event).randbytes(48 << 20)
    with (
        cluster.mounted(cluster.mount.parent / "reader") as other,
        path.open("wb", buffering=0) as file,
        ThreadPoolExecutor(1) as pool,
    ):
        write(file, data[: 20 << 20])
        writing = pool.submit(write, file, data[20 << 20 :])
        if event == "kill":
            cluster.kill("storage2")
        else:
            remount(cluster.mount)
        seen = (other / event).read_bytes()
        assert len(seen) >= 20 << 20
        assert data.startswith(seen)
        writing.result()
        assert (other / event).read_bytes() == data
