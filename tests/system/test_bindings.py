"""One suite for both FUSE bindings, which must behave identically."""

# ruff: noqa: PTH101, PTH104, PTH106, PTH108, PTH115, PTH116, PTH208, PTH211, ISC004
# system calls are what is tested

import errno
import json
import mmap
import os
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.cli.commands.umount import probe_mount
from cfs.fs.gateway.fuse.attachment import MountOptions, abort, device_of
from cfs.fs.gateway.fuse.kernel.mountpoint import attach
from tests.system.cluster import cfs, cfs_as, full, make_accessible, run, until

BINDINGS = ("kernel", "pyfuse3")
ENTRIES = full(3000, 500)


@pytest.fixture(scope="module", params=BINDINGS)
def mount(request, cluster, tmp_path_factory):
    """A separate test mount that uses one of the two FUSE implementations."""
    name = request.param
    point = tmp_path_factory.mktemp(name) / "mnt"
    with cluster.mounted(point, "--binding", name, name=name):
        yield point


@pytest.fixture
def workdir(mount, request):
    """A new directory on the mount for each test."""
    path = mount / f"{mount.parent.name}-{request.node.name.split('[')[0]}"
    path.mkdir()
    return path


def refuses(number, call, *arguments, **options):
    with pytest.raises(OSError) as raised:
        call(*arguments, **options)
    assert raised.value.errno == number, errno.errorcode.get(raised.value.errno)


def mounts():
    """Return all mount points, including dead ones that `os.path.ismount` misses."""
    return {line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()}


def renameat2(old, new, flags):
    """renameat2(2), which Python does not offer."""
    script = (
        "import ctypes,os,sys;l=ctypes.CDLL(None,use_errno=True);"
        "r=l.renameat2(-100,os.fsencode(sys.argv[1]),-100,os.fsencode(sys.argv[2]),int(sys.argv[3]));"
        "sys.exit(ctypes.get_errno() if r else 0)"
    )
    return subprocess.run(
        [sys.executable, "-c", script, old, new, str(flags)], check=False, timeout=30
    ).returncode


def test_names(workdir):
    refuses(errno.ENOENT, os.stat, workdir / "a")
    (workdir / "a").write_bytes(b"one")
    refuses(errno.EEXIST, os.mkdir, workdir / "a")
    refuses(errno.ENOTDIR, os.stat, workdir / "a" / "b")
    refuses(errno.ENAMETOOLONG, os.stat, workdir / ("n" * 256))
    (workdir / ("n" * 255)).write_bytes(b"")
    (workdir / "d").mkdir()
    os.rename(workdir / "a", workdir / "d" / "b")
    refuses(errno.ENOENT, os.stat, workdir / "a")
    refuses(errno.ENOTEMPTY, os.rmdir, workdir / "d")
    os.link(workdir / "d" / "b", workdir / "c")
    assert os.stat(workdir / "c").st_nlink == 2
    os.unlink(workdir / "d" / "b")
    assert os.stat(workdir / "c").st_nlink == 1
    os.rmdir(workdir / "d")
    assert sorted(os.listdir(workdir)) == ["c", "n" * 255]
    name = os.fsencode(workdir) + b"/\xff\xfe bytes"
    Path(os.fsdecode(name)).write_bytes(b"x")
    assert b"\xff\xfe bytes" in os.listdir(os.fsencode(workdir))


def test_rename2(workdir):
    for name in ("a", "b"):
        (workdir / name).write_text(name)
    assert renameat2(workdir / "a", workdir / "b", 1) == errno.EEXIST
    assert renameat2(workdir / "a", workdir / "b", 2) == 0
    assert ((workdir / "a").read_text(), (workdir / "b").read_text()) == ("b", "a")
    assert renameat2(workdir / "a", workdir / "new", 1) == 0
    assert renameat2(workdir / "new", workdir / "b", 4) == 0
    assert (workdir / "b").read_text() == "b"
    left = (workdir / "new").lstat()
    assert (stat.S_IFMT(left.st_mode), left.st_rdev) == (stat.S_IFCHR, 0)
    assert renameat2(workdir / "b", workdir / "a", 6) == errno.EINVAL


def test_attributes(workdir):
    path = workdir / "f"
    path.write_bytes(bytes(5000))
    info = os.stat(path)
    assert (info.st_size, info.st_mode, info.st_nlink) == (5000, stat.S_IFREG | 0o644, 1)
    assert info.st_blocks == 10
    os.chmod(path, 0o4751)
    os.chown(path, 1000, 1001)
    info = os.stat(path)
    assert (info.st_uid, info.st_gid, stat.S_IMODE(info.st_mode)) == (1000, 1001, 0o751)
    os.utime(path, ns=(1_234_567_890_123_456_789, -1_000_000_001))
    info = os.stat(path)
    assert (info.st_atime_ns, info.st_mtime_ns) == (1_234_567_890_123_456_789, -1_000_000_001)
    os.truncate(path, 7_000)
    assert os.stat(path).st_size == 7_000
    assert os.stat(path).st_mtime_ns > 0
    refuses(errno.EISDIR, os.truncate, workdir, 0)
    assert os.statvfs(workdir).f_namemax == 255
    assert os.stat(workdir.parent).st_ino == 1


def test_writes_by_other_users_clear_setid_bits_and_capabilities(workdir):
    path = workdir / "f"
    path.write_bytes(b"x")
    os.chmod(workdir, 0o777)

    def mode_after_unprivileged(call):
        os.chmod(path, 0o6777)
        # use a relative path, because the parent directories are private
        script = f"import os;os.setgid(65534);os.setuid(65534);p='f';{call}"
        run(sys.executable, "-c", script, cwd=workdir)
        return stat.S_IMODE(os.stat(path).st_mode)

    assert mode_after_unprivileged("os.write(os.open(p,os.O_WRONLY),b'y')") == 0o777
    assert mode_after_unprivileged("os.truncate(p,0)") == 0o777
    assert mode_after_unprivileged("os.close(os.open(p,os.O_WRONLY|os.O_TRUNC))") == 0o777
    os.chmod(path, 0o6777)
    path.write_bytes(b"root may")
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o6777
    capability = bytes.fromhex("0100000200040000 0000000000000000 00000000")
    os.setxattr(path, "security.capability", capability)
    path.write_bytes(b"but not keep capabilities")
    refuses(errno.ENODATA, os.getxattr, path, "security.capability")


def test_extended_attributes(workdir):
    path = workdir / "f"
    path.write_bytes(b"")
    refuses(errno.ENODATA, os.getxattr, path, "user.none")
    os.setxattr(path, "user.a", b"one", os.XATTR_CREATE)
    refuses(errno.EEXIST, os.setxattr, path, "user.a", b"", os.XATTR_CREATE)
    refuses(errno.ENODATA, os.setxattr, path, "user.b", b"", os.XATTR_REPLACE)
    os.setxattr(path, "user.b", b"x" * 5000)
    assert sorted(os.listxattr(path)) == ["user.a", "user.b"]
    assert os.getxattr(path, "user.b") == b"x" * 5000
    os.removexattr(path, "user.a")
    assert os.listxattr(path) == ["user.b"]
    refuses(errno.EOPNOTSUPP, os.setxattr, path, "nonsense", b"")
    last = ((1 << 63) - 1) // 10**9  # the last second that can be stored
    os.utime(path, (last, last))
    assert os.stat(path).st_mtime == last
    refuses(errno.EINVAL, os.utime, path, (last + 1, last + 1))
    assert os.stat(path).st_mtime == last


def test_data(workdir):
    path = workdir / "f"
    big = os.urandom(3 << 20)
    with path.open("wb") as file:
        file.write(big)
        file.seek(5 << 20)
        file.write(b"end")
        file.flush()
        os.fsync(file.fileno())
    expected = big + bytes((5 << 20) - len(big)) + b"end"
    assert path.read_bytes() == expected
    with path.open("r+b") as file:
        file.seek(1000)
        file.write(b"patched")
    expected = expected[:1000] + b"patched" + expected[1007:]
    assert path.read_bytes() == expected
    path.write_bytes(b"short")  # O_TRUNC
    assert path.read_bytes() == b"short"
    fd = os.open(path, os.O_RDWR | os.O_SYNC)
    os.pwrite(fd, b"S", 0)
    assert os.pread(fd, 10, 0) == b"Short"
    os.close(fd)


def test_append(workdir):
    path = workdir / "f"
    fds = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND) for _ in range(3)]
    for number in range(60):
        os.write(fds[number % 3], b"%04d\n" % number)
    for fd in fds:
        os.close(fd)
    assert path.read_bytes() == b"".join(b"%04d\n" % n for n in range(60))


def test_open_file_outlives_its_name(workdir):
    path = workdir / "f"
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    os.write(fd, b"before")
    os.unlink(path)
    os.write(fd, b" and after")
    assert os.pread(fd, 100, 0) == b"before and after"
    assert os.fstat(fd).st_nlink == 0
    assert not os.listdir(workdir)
    os.close(fd)


def test_memory_mapping(workdir):
    path = workdir / "f"
    path.write_bytes(bytes(20_000))
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 20_000) as mapped:
        mapped[9_998:10_003] = b"mmap!"
        mapped.flush()
    assert path.read_bytes()[9_998:10_003] == b"mmap!"
    os.truncate(path, 4_096)
    with path.open("rb") as file:
        assert mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)[:] == bytes(4_096)


def test_symbolic_links_and_special_files(workdir):
    os.symlink("there", workdir / "l")
    assert os.readlink(workdir / "l") == "there"
    assert os.lstat(workdir / "l").st_size == 5
    os.symlink("x" * 4095, workdir / "long")
    assert len(os.readlink(workdir / "long")) == 4095
    os.mkfifo(workdir / "fifo")
    assert stat.S_ISFIFO(os.stat(workdir / "fifo").st_mode)
    os.mknod(workdir / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    assert os.stat(workdir / "null").st_rdev == os.makedev(1, 3)
    with pytest.raises(PermissionError):  # mounts are `nodev` unless asked otherwise
        (workdir / "null").open("wb")
    listening = socket.socket(socket.AF_UNIX)
    old = Path.cwd()
    os.chdir(workdir)  # socket paths have a short length limit
    try:
        listening.bind("socket")
    finally:
        os.chdir(old)
        listening.close()
    assert stat.S_ISSOCK(os.stat(workdir / "socket").st_mode)


def test_listing_while_it_changes(workdir):
    for number in range(ENTRIES):
        os.close(os.open(workdir / f"keep{number:05d}", os.O_CREAT | os.O_WRONLY))
    changer = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import os,sys\n"
            "for i in range(100000):\n"
            "  p=sys.argv[1]+'/new%d'%(i%50)\n"
            "  os.close(os.open(p,os.O_CREAT|os.O_WRONLY)); os.unlink(p)\n",
            workdir,
        ]
    )
    try:
        for _ in range(4):
            names = [name for name in os.listdir(workdir) if name.startswith("keep")]
            assert len(names) == len(set(names)) == ENTRIES
            with os.scandir(workdir) as entries:
                sizes = [e.stat().st_size for e in entries if e.name.startswith("keep")]
            assert sizes == [0] * ENTRIES
    finally:
        changer.kill()
        changer.wait()
    for name in os.listdir(workdir):
        os.unlink(workdir / name)
    assert not os.listdir(workdir)


def test_two_mounts_see_each_other(workdir, cluster):
    """Two mounts see each other's writes, whichever FUSE implementation each one uses.

    The other mount is the cluster's own.
    """
    other = cluster.mount / workdir.relative_to(workdir.parent)
    for number in range(full(30, 8)):
        (workdir / "f").write_bytes(b"%d" % number)
        assert (other / "f").read_bytes() == b"%d" % number
        (other / "f").write_bytes(b"back %d" % number)
        assert (workdir / "f").read_bytes() == b"back %d" % number
        (other / f"n{number}").mkdir()
        assert f"n{number}" in os.listdir(workdir)
        os.rename(workdir / f"n{number}", workdir / f"m{number}")
        assert f"m{number}" in os.listdir(other)
        refuses(errno.ENOENT, os.stat, other / f"n{number}")
        (other / "f").chmod(0o600 + number % 8)
        assert stat.S_IMODE((workdir / "f").stat().st_mode) == 0o600 + number % 8


def test_cached_dentries_expire_when_another_mount_changes_them(workdir, cluster):
    other = cluster.mount / workdir.relative_to(workdir.parent)
    (workdir / "here").mkdir()
    old = Path.cwd()
    os.chdir(workdir / "here")
    try:
        for number in range(full(20, 6)):
            (workdir / f"a{number}").mkdir()
            (workdir / f"a{number}" / "f").write_bytes(b"%d" % number)
            for _ in range(3):
                os.stat(workdir / f"a{number}" / "f")
                refuses(errno.ENOENT, os.stat, workdir / f"x{number}")
            os.rename(other / f"a{number}", other / f"b{number}")
            refuses(errno.ENOENT, os.stat, workdir / f"a{number}" / "f")
            assert (workdir / f"b{number}" / "f").read_bytes() == b"%d" % number
            (other / f"x{number}").write_bytes(b"")
            assert not os.stat(workdir / f"x{number}").st_size
            os.unlink(other / f"x{number}")
            refuses(errno.ENOENT, os.stat, workdir / f"x{number}")
        assert Path.cwd() == workdir / "here"  # an expired dentry is not detached
    finally:
        os.chdir(old)


@pytest.mark.acceptance
def test_two_mounts_at_work_in_one_directory_do_not_wait_for_each_other(workdir, cluster):
    script = (
        "import os,sys\n"
        "for i in range(int(sys.argv[3])):\n"
        "  p=f'{sys.argv[1]}/{sys.argv[2]}{i}'\n"
        "  os.close(os.open(p,os.O_CREAT|os.O_EXCL|os.O_WRONLY)); os.stat(p); os.rename(p,p+'r')\n"
    )
    other = cluster.mount / workdir.relative_to(workdir.parent)
    count = full(300, 60)
    working = [
        subprocess.Popen([sys.executable, "-c", script, where, name, str(count)])
        for where, name in ((workdir, "a"), (other, "b"), (workdir, "c"), (other, "d"))
    ]
    for process in working:
        assert process.wait(timeout=120) == 0
    expected = sorted(f"{name}{n}r" for name in "abcd" for n in range(count))
    assert sorted(os.listdir(workdir)) == sorted(os.listdir(other)) == expected


def test_read_only(cluster, tmp_path):
    for binding in BINDINGS:
        options = ("--binding", binding, "--read-only")
        with cluster.mounted(tmp_path / f"ro-{binding}", *options) as point:
            refuses(errno.EROFS, os.mkdir, point / "d")
            cfs("umount", point)


def test_probing_an_unresponsive_mount_times_out(tmp_path):
    unserved = attach(str(tmp_path), MountOptions())
    try:
        assert probe_mount(tmp_path, 0.2) is None
        abort(device_of(str(tmp_path)))
        assert probe_mount(tmp_path, 5) in (0, errno.ENOTCONN)
    finally:
        unserved.unmount()
    assert probe_mount(tmp_path, 5) == 0


@pytest.mark.acceptance
def test_the_daemon_exits_with_a_loop_file_system_on_one_of_its_files(cluster, tmp_path):
    """A mount daemon exits even if one of its files backs a loop-mounted file system.

    Detaching the mount flushes the inner file system, which the daemon must serve.
    """
    point = cluster.second_mount(tmp_path / "nested")
    pid = cluster.pid("client-nested")
    image, inner = point / "image", point / "inner"
    inner.mkdir()
    with image.open("wb") as file:
        file.truncate(16 << 20)
    run("mkfs.ext4", "-q", image)
    device = run("losetup", "--find", "--show", image).stdout.strip()
    try:
        run("mount", device, inner)
        (inner / "kept").write_bytes(b"written back at the end" * 1000)
        os.kill(pid, signal.SIGTERM)
        until(lambda: not Path(f"/proc/{pid}").exists(), seconds=40, what="the daemon stays")
    finally:
        run("losetup", "--detach", device, check=False)
    copy = tmp_path / "copy"
    copy.write_bytes((cluster.mount / "image").read_bytes())
    assert run("debugfs", "-R", "cat /kept", copy).stdout.startswith("written back at the end")


def test_the_user_who_starts_a_clone_can_control_its_job(mount, workdir):
    """Test that the user who starts a clone job can control it through the mount.

    Jobs are controlled through either FUSE binding without admin credentials, by their owner.

    Other users are refused.
    """
    make_accessible(mount)
    source, home = workdir / "source", workdir / "home"
    for directory in (source, home):
        directory.mkdir()
    for number in range(100):
        (source / f"f{number}").write_bytes(b"x" * number)
    os.chown(home, 65534, 65534)

    begun = cfs_as(65534, "clone", "--detach", "--json", "--max-rate", "10K", source, home / "c")
    assert begun.stdout, begun.stderr
    number = str(json.loads(begun.stdout)["id"])
    job = ("admin", "job")
    assert "of yours" in cfs_as(65533, *job, "cancel", number, "--on", home).stderr
    assert "is paused" in cfs_as(65534, *job, "pause", number, "--on", home).stdout
    assert "resume it with" in cfs_as(65534, *job, "attach", number, "--on", home).stdout
    assert "is cancelled" in cfs_as(65534, *job, "cancel", number, "--on", home).stdout
    done = cfs_as(65534, "clone", "--resume", source, home / "c")
    assert "files" in done.stdout, done.stderr
    assert len(os.listdir(home / "c")) == 100
    assert os.stat(home / "c" / "f9").st_uid == 65534
