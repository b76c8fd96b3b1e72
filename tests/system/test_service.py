"""Tests starting and stopping processes as services, with a socket standing in for systemd."""

import contextlib
import errno
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.fs.gateway.fuse.attachment import READAHEAD_KIB
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.node import processes
from tests.system.cluster import cfs, until

pytestmark = pytest.mark.acceptance

OPTIONS = ("--meta", 1, "--storage", 1, "--shards", 1)
GROUPS = 16


@contextlib.contextmanager
def service(address, *args):
    """Start `cfs WORDS` as a service of Type=notify; yield it and the socket that it notifies."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{address}")
        systemd.settimeout(120)
        process = subprocess.Popen(
            [sys.executable, "-m", "cfs.cli.main", *map(str, args)],
            env={**os.environ, "NOTIFY_SOCKET": f"@{address}"},
        )
        try:
            yield process, systemd
        finally:
            process.terminate()
            process.wait(timeout=120)


def test_a_mount_waits_for_its_cluster_is_ready_when_mounted_and_stops_when_busy(cluster, tmp_path):
    client, meta, point = cluster.join("service"), cluster.state / "meta1", tmp_path / "mnt"
    point.mkdir()
    processes.stop(meta, timeout_s=60)
    failed = cfs("mount", "--wait", 0, "--dir", client, point, check=False)
    assert (failed.returncode, "no metadata node returned" in failed.stderr) == (3, True)
    with contextlib.ExitStack() as running:
        args = ("mount", "--foreground", "--wait", 120, "--dir", client, point)
        daemon, of_mount = running.enter_context(service(f"cfs{os.getpid()}-mount", *args))
        assert of_mount.recv(1000).startswith(b"STATUS=Waiting for the cluster")
        args = ("serve", "meta", "--dir", meta)
        _, of_meta = running.enter_context(service(f"cfs{os.getpid()}-meta", *args))
        running.callback(cfs, "umount", "--force", cluster.mount, check=False)
        running.callback(cfs, "umount", "--force", point, check=False)
        assert of_meta.recv(1000).startswith(b"READY=1")
        assert of_mount.recv(1000).startswith(b"READY=1")
        assert mount_at(point) is not None
        knob = Path(f"/sys/class/bdi/{mount_at(point).device}/read_ahead_kb")
        if os.access(knob, os.W_OK):
            until(lambda: int(knob.read_text()) == READAHEAD_KIB, seconds=30, what="read-ahead")

        data = os.urandom(300_000)
        busy = os.open(point / "busy", os.O_WRONLY | os.O_CREAT)
        try:
            os.write(busy, data)
            cfs("umount", "--disconnect", point)
            with pytest.raises(OSError, match=os.strerror(errno.ENOTCONN)):
                os.write(busy, b"late")
        finally:
            with contextlib.suppress(OSError):
                os.close(busy)
        assert (daemon.wait(timeout=60), mount_at(point)) == (0, None)
        assert (cluster.mount / "busy").read_bytes() == data
        cfs("umount", "--disconnect", point)
