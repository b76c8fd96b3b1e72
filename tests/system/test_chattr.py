"""chattr +i and +a on real mounts, with the local file system as the oracle."""

import contextlib
import errno
import fcntl
import os
import re
import struct

import pytest

from tests.system.cluster import cfs, run, until

FSGETXATTR, FSSETXATTR, XFLAG_IMMUTABLE = 0x801C581F, 0x401C5820, 0x8


@pytest.fixture(scope="module")
def other(cluster, tmp_path_factory):
    with cluster.mounted(tmp_path_factory.mktemp("chattr") / "mnt", name="chattr") as point:
        yield point


@contextlib.contextmanager
def attribute(letter, *paths):
    run("chattr", f"+{letter}", *paths)
    try:
        yield
    finally:
        run("chattr", f"-{letter}", *paths, check=False)


def outcome(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return "ok"


def append(path, flags):
    fd = os.open(path, flags)
    try:
        os.write(fd, b"more")
    finally:
        os.close(fd)


def outcomes(letter, setter, user):
    """Set chattr flags on a file and a directory via one path, and try changes via another.

    `setter` protects them, and `user` tries the changes.
    """
    for name in ("near", "far", "d"):  # at the top of a mount, these lie in different shards
        (setter / f"{letter}-{name}").mkdir()
    near, far, d = (user / f"{letter}-{name}" for name in ("near", "far", "d"))
    f = near / "f"
    (d / "sub").mkdir()
    for path in (f, near / "g", far / "g", far / "h", d / "in"):
        path.write_bytes(b"data")
    os.setxattr(f, "user.a", b"1")
    calls = [
        *((append, f, os.O_WRONLY | more) for more in (0, os.O_APPEND, os.O_APPEND | os.O_TRUNC)),
        (os.truncate, f, 0),
        (os.truncate, f, 99),
        (os.unlink, f),
        (os.removexattr, f, "user.a"),
        (os.rename, d, user / "moved"),
        (os.rmdir, d),
        *(
            call
            for path in (f, d)
            for call in (
                (os.chmod, path, 0o700),
                (os.chown, path, 1, 1),
                (os.utime, path),
                (os.utime, path, (1, 1)),
                (os.setxattr, path, "user.b", b""),
            )
        ),
        *(
            call
            for directory in (near, far)
            for call in (
                (os.link, f, directory / "new"),
                (os.rename, f, directory / "new"),
                (os.rename, directory / "g", f),
            )
        ),
        (os.mkdir, d / "sub"),
        (os.mkdir, d / "new"),
        (os.symlink, "x", d / "symlink"),
        (append, d / "file", os.O_WRONLY | os.O_CREAT),
        (append, d, os.O_WRONLY | os.O_TMPFILE),
        (os.link, far / "g", d / "link"),
        (os.rename, far / "g", d / "in"),
        (os.rename, far / "h", d / "h"),
        (os.rename, d / "in", far / "out"),
        (os.rename, d / "in", d / "out"),
        (os.unlink, d / "in"),
        (os.rmdir, d / "sub"),
        (append, d / "in", os.O_WRONLY),
    ]
    with attribute(letter, setter / near.name / "f", setter / d.name):
        listed = [line.split()[0] for line in run("lsattr", "-d", f, d).stdout.splitlines()]
        assert [letter in flags for flags in listed] == [True, True]
        results = [(number, call[0].__name__, outcome(*call)) for number, call in enumerate(calls)]
    return results, f.read_bytes(), outcome(os.unlink, f)


@pytest.mark.parametrize("letter", "ia")
def test_another_mount_refuses_what_the_local_file_system_refuses(cluster, other, tmp_path, letter):
    if run("chattr", "+a", tmp_path, check=False).returncode:
        pytest.skip("the local file system has no attributes")
    run("chattr", "-a", tmp_path)
    assert outcomes(letter, cluster.mount, other) == outcomes(letter, tmp_path, tmp_path)


def test_an_open_descriptor_keeps_earlier_writes_but_cannot_add_more(cluster, other):
    with (other / "held").open("wb", buffering=0) as held:
        held.write(b"before")
        with attribute("i", cluster.mount / "held"):
            assert outcome(held.write, b"after") == "EPERM"
            os.fsync(held.fileno())
        with attribute("a", other / "held"):
            assert outcome(os.pwrite, held.fileno(), b"X", 0) == "EPERM"
            assert outcome(os.ftruncate, held.fileno(), 0) == "EPERM"
            assert outcome(os.pwrite, held.fileno(), b"!", 6) == "ok"
    assert (cluster.mount / "held").read_bytes() == b"before!"


def test_the_fsxattr_calls_and_unsupported_attributes(cluster):
    path = cluster.mount / "fsxattr"
    with path.open("wb") as file:
        for flags in (XFLAG_IMMUTABLE, 0):
            fcntl.ioctl(file, FSSETXATTR, struct.pack("=I24x", flags))
            assert fcntl.ioctl(file, FSGETXATTR, bytes(28)) == struct.pack("=I24x", flags)
            assert outcome(os.chmod, path, 0o600) == ("EPERM" if flags else "ok")
        project = struct.pack("=12xI12x", 7)
        assert outcome(fcntl.ioctl, file, FSSETXATTR, project) == errno.errorcode[errno.EOPNOTSUPP]
    assert "not supported" in run("chattr", "+d", path, check=False).stderr


def test_a_snapshot_restore_does_not_replace_an_immutable_file(cluster):
    directory = cluster.mount / "restored"
    directory.mkdir()
    (directory / "f").write_bytes(b"old")
    admin = ("--dir", cluster.state / "admin")
    cfs("snapshot", "create", "chattr", *admin)
    try:
        (directory / "f").write_bytes(b"new")
        with attribute("i", directory / "f"):
            done = cfs("snapshot", "restore", "chattr", directory, check=False)
        assert done.returncode
        assert "immutable" in done.stderr
        assert (directory / "f").read_bytes() == b"new"
    finally:
        delete = ("snapshot", "delete", "chattr", *admin)
        if job := re.search(r"job cancel (\d+)", cfs(*delete, check=False).stderr):
            cfs("admin", "job", "cancel", job[1], *admin)  # a failed job keeps its snapshot
            until(lambda: not cfs(*delete, check=False).returncode, seconds=60, what="deletion")
