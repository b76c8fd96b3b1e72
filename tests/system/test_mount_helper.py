"""`mount -t cfs`, as mount(8) calls the helper: `packaging/mount.cfs`."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.fs.gateway.fuse import user_table
from cfs.fs.node import processes
from tests.system.cluster import cfs, run, until

pytestmark = pytest.mark.acceptance

HELPER = Path(__file__).parents[2] / "packaging" / "mount.cfs"


def helper(*args, fstab="/etc/fstab"):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    run("env", f"PATH={path}", f"LIBMOUNT_FSTAB={fstab}", "sh", HELPER, *args)


def test_standard_mount_options_are_applied(cluster, tmp_path):
    there = cluster.mount / "helped"
    there.mkdir()
    point = tmp_path / "point"
    point.mkdir()
    options = "rw,nosuid,nodev,noexec,noatime,subdir=helped,_netdev"
    helper(cluster.join("helped"), point, "-n", "-o", options)
    try:
        flags = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC | os.ST_NOATIME
        assert os.statvfs(point).f_flag & (flags | os.ST_RDONLY) == flags
        program = point / "program"
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)
        assert (there / "program").exists()
        with pytest.raises(PermissionError):
            subprocess.run([program], check=True)
        helper("cfs:local", point, "-o", "remount,ro", "-t", "fuse.cfs")
        with pytest.raises(OSError, match="Read-only") as refused:
            program.unlink()
        assert refused.value.errno == errno.EROFS
        helper("cfs:local", point, "-o", "remount,rw")
        program.unlink()
        helper(cluster.join("helped"), point, "-o", options)  # as `mount -a` does
    finally:
        cfs("umount", point)


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ("rw,_netdev", os.ST_NOSUID | os.ST_NODEV),
        ("allow_suid,allow_dev", 0),
        ("suid,dev,nodev", os.ST_NODEV),
    ],
)
def test_suid_and_dev_are_off_unless_requested(cluster, tmp_path, options, flags):
    point = tmp_path / "point"
    point.mkdir()
    helper(cluster.join("trusting"), point, "-o", options)
    try:
        assert os.statvfs(point).f_flag & (os.ST_NOSUID | os.ST_NODEV) == flags
        fstab = tmp_path / "fstab"  # mount(8) then takes the options from there, not the kernel
        fstab.write_text(f"/client {point} cfs _netdev 0 0\n")
        helper("/client", point, "-o", "ro,remount,_netdev", fstab=fstab)
        assert os.statvfs(point).f_flag & (os.ST_NOSUID | os.ST_NODEV) == flags
    finally:
        cfs("umount", point)


def test_umount_returns_when_everything_is_stored(cluster, tmp_path):
    """Test that the umount(8) helper returns only once all written data is stored.

    The mount helper is invoked through a symlink, as umount(8) does.
    """
    point = tmp_path / "a point"
    point.mkdir()
    client = cluster.join("stored")
    helper(client, point)
    (point / "large").write_bytes(os.urandom(1 << 20) * 20)
    link = tmp_path / "umount.fuse.cfs"
    link.symlink_to(HELPER)
    pid = cluster.pid("client-stored")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    run("env", f"PATH={path}", link, point, "-n", "-t", "fuse.cfs")
    assert not processes.alive(pid)
    assert (cluster.mount / "large").stat().st_size == 20 << 20


def test_options_are_applied_or_refused_and_a_fake_mount_does_nothing(cluster, tmp_path):
    client, point = cluster.join("helped"), tmp_path / "point"
    point.mkdir()
    helper(client, point, "-fn", "-o", "rw")
    with pytest.raises(AssertionError, match="sync is not supported"):
        helper(client, point, "-o", "rw,sync")
    assert not os.path.ismount(point)
    (cluster.mount / "closed").mkdir(mode=0o700)
    (cluster.mount / "link").symlink_to(".")
    helper(client, point, "-s", "-o", "root-squash,nosymfollow,sync")
    try:
        with pytest.raises(PermissionError):
            (point / "closed/file").touch()
        with pytest.raises(OSError, match="symbolic links"):
            (point / "link").stat()
        until(lambda: user_table.client_of(str(point)), seconds=60, what="a line in utab")
        assert "_netdev" in run("findmnt", "--mtab", "-no", "OPTIONS", point).stdout
    finally:
        cfs("umount", point)
