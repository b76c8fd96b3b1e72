"""Permissions of real users on real mounts: mode bits, groups, ACLs, restricted mounts."""

# ruff: noqa: PTH101, PTH102, PTH104, PTH106, PTH108, PTH116, PTH123, PTH208, PTH211
# system calls are what is tested

import contextlib
import ctypes
import errno
import os
import stat
import sys

import pytest

from tests.system.cluster import cfs, run
from tests.unit.seeds import rare

ALICE, BOB, CAROL = 20_001, 20_002, 20_003
TEAM = 20_100
_libc = ctypes.CDLL(None, use_errno=True)
_MS_REMOUNT = 32


def refuses(number, call, *arguments, **options):
    with pytest.raises(OSError) as raised:
        call(*arguments, **options)
    assert raised.value.errno == number, errno.errorcode.get(raised.value.errno)


def by(uid, workdir, code, *, gid=None, groups=()):
    """Run a line of Python as a user in a directory; return its errno, or 0 on success."""
    # the interpreter is started as root, in the directory: neither need be open to everybody
    script = (
        f"import os,sys\nos.umask(0o022);os.setgroups({list(groups)});os.setgid({gid or uid});"
        f"os.setuid({uid})\n"
        f"try:\n    {code}\nexcept OSError as e:\n    sys.exit(e.errno)\n"
    )
    done = run(sys.executable, "-I", "-c", script, cwd=workdir, check=False)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode


@pytest.fixture(scope="module")
def more(cluster, tmp_path_factory):
    """A function that mounts the test cluster once more, with the given mount options."""
    with contextlib.ExitStack() as mounts:

        def mount(name, *options, **identity):
            point = tmp_path_factory.mktemp(name) / "mnt"
            return mounts.enter_context(cluster.mounted(point, *options, name=name, **identity))

        yield mount


@pytest.fixture(scope="module")
def other(more):
    return more("other")


@pytest.fixture
def workdir(cluster, request):
    path = cluster.mount / request.node.name.replace("[", "-").rstrip("]")
    path.mkdir()
    return path


def elsewhere(workdir, other):
    """The test's working directory, as seen through a second mount."""
    return other / workdir.name


def test_classes_of_users(workdir):
    (workdir / "f").write_bytes(b"x")
    os.chown(workdir / "f", ALICE, TEAM)
    os.chmod(workdir / "f", 0o640)
    assert by(ALICE, workdir, "open('f','r+')") == 0
    assert by(BOB, workdir, "open('f')", gid=TEAM) == 0
    assert by(BOB, workdir, "open('f')", groups=[TEAM]) == 0
    assert by(BOB, workdir, "open('f','r+')", groups=[TEAM]) == errno.EACCES
    assert by(CAROL, workdir, "open('f')") == errno.EACCES
    assert by(BOB, workdir, "os.chmod('f',0o777)", groups=[TEAM]) == errno.EPERM
    assert by(BOB, workdir, "os.utime('f',(1,1))", groups=[TEAM]) == errno.EPERM
    assert by(ALICE, workdir, f"os.chown('f',{BOB},-1)") == errno.EPERM
    assert by(ALICE, workdir, f"os.chown('f',-1,{TEAM})", groups=[TEAM]) == 0
    os.chmod(workdir / "f", 0o666)
    assert by(CAROL, workdir, "os.utime('f')") == 0
    assert by(CAROL, workdir, "os.utime('f',(1,1))") == errno.EPERM
    assert by(CAROL, workdir, "os.truncate('f',0)") == 0


def test_directories_between_two_users_on_two_mounts(workdir, other):
    remote = elsewhere(workdir, other)
    shared = workdir / "shared"
    shared.mkdir()
    os.chown(shared, ALICE, TEAM)
    os.chmod(shared, 0o2770)
    for number, where in enumerate((workdir, remote)):
        name = f"'shared/a{number}'"
        assert by(ALICE, where, f"os.close(os.open({name},os.O_CREAT))") == 0
        assert by(BOB, where, f"os.rename({name},{name}+'b')", groups=[TEAM]) == 0
        assert by(CAROL, where, "os.listdir('shared')") == errno.EACCES
        assert by(CAROL, where, "os.stat('shared/a0b')") == errno.EACCES
        assert os.stat(shared / f"a{number}b").st_gid == TEAM
    os.chmod(shared, 0o3770)  # seen by the other mount at once
    assert by(BOB, remote, "os.unlink('shared/a0b')", groups=[TEAM]) == errno.EPERM
    assert by(ALICE, remote, "os.unlink('shared/a0b')", groups=[TEAM]) == 0
    os.chmod(shared, 0o3700)
    assert by(BOB, remote, "os.listdir('shared')", groups=[TEAM]) == errno.EACCES


def acl(path):
    return run("getfacl", "-ncp", path).stdout.split()


def test_acls(workdir, other):
    remote = elsewhere(workdir, other)
    (workdir / "f").write_bytes(b"secret")
    os.chmod(workdir / "f", 0o600)
    assert by(BOB, remote, "open('f')") == errno.EACCES
    run("setfacl", "-m", f"u:{BOB}:rw,g:{TEAM}:r", workdir / "f")
    assert stat.S_IMODE(os.stat(remote / "f").st_mode) == 0o660
    assert by(BOB, remote, "open('f','r+')") == 0
    assert by(BOB, workdir, "open('f','r+')") == 0
    assert by(CAROL, remote, "open('f')", groups=[TEAM]) == 0
    assert by(CAROL, remote, "open('f','r+')", groups=[TEAM]) == errno.EACCES
    assert by(CAROL, remote, "open('f')") == errno.EACCES
    os.chmod(workdir / "f", 0o640)  # the mask
    assert by(BOB, remote, "open('f','r+')") == errno.EACCES
    assert by(BOB, remote, "open('f')") == 0
    assert f"user:{BOB}:rw-" in acl(remote / "f")
    assert "mask::r--" in acl(remote / "f")
    assert by(BOB, workdir, "os.setxattr('f','system.posix_acl_access',b'')") == errno.EPERM
    run("setfacl", "-b", remote / "f")
    assert by(BOB, workdir, "open('f')") == errno.EACCES
    assert acl(workdir / "f") == ["user::rw-", "group::---", "other::---"]
    assert not os.listxattr(workdir / "f")
    refuses(
        errno.EACCES,
        os.setxattr,
        workdir / "f",
        "system.posix_acl_default",
        bytes.fromhex("02000000 0100 0700 ffffffff 0400 0500 ffffffff 2000 0500 ffffffff"),
    )


def test_default_acls_are_inherited(workdir, other):
    remote = elsewhere(workdir, other)
    run("setfacl", "-d", "-m", f"u::rwx,g::rwx,o::r,u:{BOB}:rwx,m::rwx", remote)
    for where, name in ((workdir, "a"), (remote, "b")):
        code = f"os.umask(0o077);os.close(os.open('{name}',os.O_CREAT|os.O_WRONLY,0o666))"
        assert by(0, where, code) == 0
        assert by(0, where, f"os.umask(0o077);os.mkdir('{name}.d')") == 0
        assert stat.S_IMODE(os.stat(workdir / name).st_mode) == 0o664
        assert f"user:{BOB}:rwx" in acl(remote / name)
        assert "mask::rw-" in acl(workdir / name)
        assert acl(workdir / f"{name}.d") == acl(workdir / "a.d")
    assert by(BOB, remote, "os.close(os.open('a.d/deep',os.O_CREAT))") == 0
    assert f"user:{BOB}:rwx" in acl(workdir / "a.d" / "deep")
    os.symlink("a", workdir / "l")
    assert stat.S_IMODE(os.lstat(workdir / "l").st_mode) == 0o777
    run("setfacl", "-k", workdir)
    (workdir / "plain").write_bytes(b"")
    assert acl(workdir / "plain") == ["user::rw-", "group::r--", "other::r--"]


def test_directories_of_other_shards_inherit_too(cluster):
    run("setfacl", "-d", "-m", f"u:{BOB}:rx", cluster.mount)
    os.chmod(cluster.mount, 0o2755)
    os.chown(cluster.mount, 0, TEAM)
    try:
        for number in range(16):  # spread over all shards
            path = cluster.mount / f"inherits{number}"
            path.mkdir()
            assert f"default:user:{BOB}:r-x" in acl(path)
            assert os.stat(path).st_gid == TEAM
            assert os.stat(path).st_mode & stat.S_ISGID
            assert by(CAROL, cluster.mount, f"os.rmdir('inherits{number}')") == errno.EACCES
            path.rmdir()
        assert by(CAROL, cluster.mount, "os.mkdir('not')") == errno.EACCES
    finally:
        run("setfacl", "-bk", cluster.mount)
        os.chown(cluster.mount, 0, 0)
        os.chmod(cluster.mount, 0o755)


def test_copies_keep_acls(workdir, tmp_path):
    source = workdir / "source"
    (source / "sub").mkdir(parents=True)
    (source / "sub" / "f").write_bytes(b"x")
    run("setfacl", "-R", "-m", f"u:{BOB}:rwX,g:{TEAM}:r", source)
    run("setfacl", "-d", "-m", f"u:{BOB}:rx", source)
    run("cp", "-a", source, workdir / "cp")
    run("rsync", "-aA", f"{source}/", f"{workdir}/rsync/")
    run("tar", "--acls", "-C", workdir, "-cf", tmp_path / "t.tar", "source")
    (workdir / "tar").mkdir()
    run("tar", "--acls", "-C", workdir / "tar", "-xf", tmp_path / "t.tar")
    for copy in (workdir / "cp", workdir / "rsync", workdir / "tar" / "source"):
        for name in (".", "sub", "sub/f"):
            assert acl(copy / name) == acl(source / name), (copy, name)
    assert f"user:{BOB}:rw-" in acl(source / "sub" / "f")


def test_namespaces_of_extended_attributes(workdir):
    (workdir / "f").write_bytes(b"")
    os.chmod(workdir / "f", 0o604)
    os.symlink("f", workdir / "l")
    os.setxattr(workdir / "f", "user.a", b"1")
    os.setxattr(workdir / "f", "trusted.a", b"1")
    assert sorted(os.listxattr(workdir / "f")) == ["trusted.a", "user.a"]
    assert by(BOB, workdir, "os.getxattr('f','user.a')") == 0
    assert by(BOB, workdir, "os.setxattr('f','user.a',b'')") == errno.EACCES
    assert by(BOB, workdir, "os.getxattr('f','trusted.a')") == errno.ENODATA
    assert by(BOB, workdir, "sys.exit(os.listxattr('f')!=['user.a'])") == 0
    refuses(errno.EOPNOTSUPP, os.setxattr, workdir / "f", "nonsense", b"")
    refuses(errno.EPERM, os.setxattr, workdir / "l", "user.a", b"", follow_symlinks=False)
    os.chmod(workdir / "f", 0o600)
    assert by(BOB, workdir, "os.getxattr('f','user.a')") == errno.EACCES


def test_root_squash_makes_root_unprivileged(workdir, more):
    squashed = more("squashed", "--root-squash") / workdir.name
    (workdir / "secret").write_bytes(b"x")
    os.chmod(workdir / "secret", 0o600)
    (workdir / "closed").mkdir(mode=0o700)
    (workdir / "closed" / "in").write_bytes(b"x")
    (workdir / "open").mkdir()
    os.chmod(workdir / "open", 0o777)
    refuses(errno.EACCES, open, squashed / "secret")
    refuses(errno.EACCES, os.truncate, squashed / "secret", 0)
    refuses(errno.EPERM, os.chmod, squashed / "secret", 0o666)
    refuses(errno.EPERM, os.chown, squashed / "secret", 0, 0)
    refuses(errno.EACCES, os.unlink, squashed / "secret")
    refuses(errno.EACCES, os.rename, squashed / "secret", squashed / "open" / "s")
    refuses(errno.EACCES, os.listdir, squashed / "closed")
    refuses(errno.EACCES, os.stat, squashed / "closed" / "in")
    refuses(errno.EPERM, os.mknod, squashed / "open" / "dev", stat.S_IFCHR | 0o666, 259)
    refuses(errno.EPERM, os.setxattr, squashed / "open", "trusted.a", b"")
    (squashed / "open" / "mine").write_bytes(b"mine")
    info = os.stat(workdir / "open" / "mine")
    assert (info.st_uid, info.st_gid) == (65534, 65534)
    refuses(errno.EPERM, os.chown, squashed / "open" / "mine", 0, 0)
    os.chmod(workdir / "open" / "mine", 0o4755)
    (squashed / "open" / "mine").write_bytes(b"written")
    assert stat.S_IMODE(os.stat(workdir / "open" / "mine").st_mode) == 0o755
    assert (workdir / "secret").read_bytes() == b"x"
    assert by(ALICE, squashed, "os.mkdir('open/d')") == 0  # other users are not squashed


class _Handle(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_uint), ("kind", ctypes.c_int), ("handle", ctypes.c_ubyte * 64))


def open_by_number(mount, path):
    """Call open_by_handle_at(2) with a handle from another mount; return the errno or 0."""
    handle, number = _Handle(bytes=64), ctypes.c_int()
    done = _libc.name_to_handle_at(
        -100, os.fsencode(path), ctypes.byref(handle), ctypes.byref(number), 0
    )
    assert done == 0, os.strerror(ctypes.get_errno())
    root = os.open(mount, os.O_RDONLY)
    try:
        fd = _libc.open_by_handle_at(root, ctypes.byref(handle), os.O_RDONLY)
        if fd >= 0:
            os.close(fd)
        return ctypes.get_errno() if fd < 0 else 0
    finally:
        os.close(root)


def test_a_mount_of_a_sub_directory(workdir, more):
    root = workdir / "root"
    (root / "sub" / "deep").mkdir(parents=True)
    (root / "f").write_bytes(b"in")
    (workdir / "outside").write_bytes(b"out")
    os.symlink("../outside", root / "way-out")
    mount = more("sub", "--subdir", f"/{workdir.name}/root")
    assert os.stat(mount).st_ino == os.stat(root).st_ino
    assert sorted(os.listdir(mount)) == ["f", "sub", "way-out"]
    assert (mount / "f").read_bytes() == b"in"
    assert "outside" not in os.listdir(mount / "sub" / "..")
    refuses(errno.ENOENT, os.stat, mount / "way-out")
    (mount / "new").write_bytes(b"new")
    assert (root / "new").read_bytes() == b"new"
    (root / "back").write_bytes(b"back")
    assert (mount / "back").read_bytes() == b"back"
    os.rename(mount / "sub" / "deep", mount / "deep")
    os.rename(mount / "deep", mount / "sub" / "deep")
    os.link(mount / "f", mount / "g")
    assert os.stat(root / "f").st_nlink == 2
    os.chmod(root, 0o700)
    assert stat.S_IMODE(os.stat(mount).st_mode) == 0o700
    os.chmod(mount, 0o755)
    assert stat.S_IMODE(os.stat(root).st_mode) == 0o755
    for outside in (workdir / "outside", workdir):
        assert open_by_number(workdir, outside) == 0
        assert open_by_number(mount, outside) == errno.ESTALE


def test_a_restricted_mount_stays_restricted_after_a_remount(workdir, more):
    (workdir / "root").mkdir()
    (workdir / "root" / "f").write_bytes(b"in")
    os.chmod(workdir / "root" / "f", 0o600)
    (workdir / "outside").write_bytes(b"out")
    mount = more("handed", "--subdir", f"/{workdir.name}/root", "--root-squash")
    os.rename(workdir / "root", workdir / "moved")
    cfs("remount", mount)
    assert os.listdir(mount) == ["f"]
    refuses(errno.EACCES, open, mount / "f")
    assert open_by_number(mount, workdir / "outside") == errno.ESTALE
    (workdir / "moved" / "g").write_bytes(b"")
    assert sorted(os.listdir(mount)) == ["f", "g"]


def test_a_missing_subdirectory_is_reported(cluster, tmp_path):
    directory = cluster.join("absent")
    done = cfs("mount", "--dir", directory, "--subdir", "/none", tmp_path, check=False)
    assert done.returncode
    assert "--subdir /none: No such file or directory" in done.stderr + done.stdout


@pytest.mark.parametrize("binding", ["kernel", *rare("pyfuse3")])
def test_a_read_only_mount_refuses_every_change(workdir, more, binding):
    (workdir / "f").write_bytes(b"x")
    (workdir / "d").mkdir()
    point = more(f"ro-{binding}", "--binding", binding, "--read-only")
    mount = point / workdir.name
    for lifted in (False, True):
        if lifted:
            done = _libc.mount(b"cfs", os.fsencode(point), b"", ctypes.c_ulong(_MS_REMOUNT), None)
            if done:
                break  # this kernel keeps it read-only
        for change in (
            lambda: os.mkdir(mount / "n"),
            lambda: os.mknod(mount / "n"),
            lambda: os.symlink("t", mount / "n"),
            lambda: os.link(mount / "f", mount / "n"),
            lambda: os.rename(mount / "f", mount / "n"),
            lambda: os.unlink(mount / "f"),
            lambda: os.rmdir(mount / "d"),
            lambda: os.chmod(mount / "f", 0o600),
            lambda: os.chown(mount / "f", 1, 1),
            lambda: os.utime(mount / "f"),
            lambda: os.truncate(mount / "f", 0),
            lambda: os.setxattr(mount / "f", "user.a", b""),
            lambda: open(mount / "f", "r+").close(),
            lambda: open(mount / "n", "w").close(),
        ):
            refuses(errno.EROFS, change)
    assert (mount / "f").read_bytes() == b"x"
    assert os.listdir(mount / "d") == []
    with contextlib.suppress(FileNotFoundError):
        assert os.listxattr(mount / "f") == []


WRITE_AROUND = """
import os, sys, trio
from pathlib import Path
from cfs.fs.node.client_node import open_files
from cfs.core.errors import FsError
async def main():
    async with open_files(Path(sys.argv[1])) as files:
        print(await files.read_file(sys.argv[2]))
        try:
            await files.write_file(sys.argv[2], b"changed")
        except FsError as error:
            print(error, flush=True)
        os._exit(0)  # exit without closing the session
trio.run(main)
"""


def test_a_reader_identity_cannot_write_even_without_a_mount(workdir, cluster, more):
    """The shards enforce read-only access, not just the mount."""
    (workdir / "f").write_bytes(b"first")
    point = more("reader", role="reader")
    mount = point / workdir.name
    with open(mount / "f") as held:
        refuses(errno.EROFS, os.unlink, mount / "f")
        refuses(errno.EROFS, open, mount / "f", "r+")
        (workdir / "f").write_bytes(b"second")
        assert (mount / "f").read_bytes() == b"second"
        os.unlink(workdir / "f")
        assert os.listdir(mount) == []
        assert held.read() == "second"
    (workdir / "f").write_bytes(b"third")
    cfs("umount", point)
    directory = cluster.state / "client-reader"
    done = run(sys.executable, "-c", WRITE_AROUND, directory, f"/{workdir.name}/f")
    assert "b'third'" in done.stdout
    assert "certificate is read-only" in done.stdout
    assert (workdir / "f").read_bytes() == b"third"
    done = cfs("mount", "--dir", directory, "--exclusive", point, check=False)
    assert done.returncode
    assert "may only read" in done.stderr + done.stdout
