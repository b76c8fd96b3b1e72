"""Tests groups, capabilities, containers and idmapped mounts against a local file system.

Every kind of caller runs the same commands on the same tree, locally and on a mount. The commands
that succeed, and the owners and modes that result, must be equal.
"""

import contextlib
import ctypes
import errno
import os
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.cluster import run

USER, OWNER, TEAM, SHIFT = 20_001, 1_000, 2_000, 100_000
_OPEN_TREE, _MOUNT_SETATTR = 428, 442
_AT_FDCWD, _AT_EMPTY_PATH, _OPEN_TREE_CLONE, _MOUNT_ATTR_IDMAP = -100, 0x1000, 1, 0x100000
_libc = ctypes.CDLL(None, use_errno=True)

TREE = """
mkdir -m 700 home; mkdir -m 770 team; mkdir -m 1777 tmp; mkdir -m 2777 project; mkdir -m 777 open
touch home/f tmp/f tmp/g && cd open && touch private mode owner group times acl setid marked cut
chown -R {owner}:{team} .. && chmod 600 private && chmod 6777 setid && chmod 2666 marked cut
setfattr -n trusted.a -v 1 mode
"""
COMMANDS = (
    "cat home/f",
    "ls home",
    "touch home/new",
    "touch team/new",
    "mkdir team/sub",
    "cat open/private",
    "echo x >> open/private",
    "truncate -s 5 open/private",
    "setfattr -n user.a -v 1 open/private",
    "chmod 2755 open/mode",
    "chown 7 open/owner",
    "chgrp 8 open/group",
    "touch -d @5 open/times",
    "setfacl -m u:9:r open/acl",
    "setfacl -m u:9:rx project",
    "echo x >> open/setid",
    "echo x >> open/marked",
    "truncate -s 5 open/cut",
    "rm -f tmp/f",
    "mv tmp/g tmp/h",
    "mknod open/device c 1 3",
    "getfattr -m - open/mode | grep trusted",
    "touch project/mine && chmod 2755 project/mine",
    "install -m 4755 -o 7 /dev/null open/suid",
)


def user(*capabilities, groups=()):
    args = ["setpriv", "--reuid", USER, "--regid", USER]
    args += ["--groups", ",".join(map(str, groups))] if groups else ["--clear-groups"]
    if capabilities:
        added = ",".join(f"+{name}" for name in capabilities)
        args += ["--inh-caps", added, "--ambient-caps", added]
    return args


CALLERS = {
    "plain": user(),
    "many-groups": user(groups=range(3, TEAM + 1)),
    "backup": user("dac_read_search"),
    "override": user("dac_override"),
    "fowner": user("fowner"),
    "several": user("chown", "fowner", "fsetid", "mknod", "sys_admin"),
    "powerless-root": ["setpriv", "--bounding-set", "-all", "--inh-caps", "-all"],
}


def outcome(top, prefix, *, shift=0, view=None):
    """Build a test tree, and report which shell commands succeed on it with given credentials.

    The tree is built in `top`, and the commands run through the wrapper command `prefix`.

    The commands see the tree at `view`.
    """
    run("sh", "-ec", TREE.format(owner=OWNER + shift, team=TEAM + shift), cwd=top)
    script = "".join(f"({line}) >/dev/null 2>&1 && echo '{line}'\n" for line in COMMANDS)
    done = run(*prefix, "sh", "-c", f"umask 022\n{script}true", cwd=view or top)
    listing = run("find", ".", "-printf", "%p %U %G %m\n", cwd=top).stdout
    return done.stdout.splitlines(), sorted(listing.splitlines())


@pytest.fixture(scope="module")
def other(cluster, tmp_path_factory):
    with cluster.mounted(tmp_path_factory.mktemp("second") / "mnt", name="credentials") as point:
        yield point


@pytest.fixture
def directories(cluster, tmp_path, request):
    """An empty local directory, and one on the mount."""
    paths = tmp_path / "local", cluster.mount / request.node.name.replace("[", "-").rstrip("]")
    for directory in paths:
        directory.mkdir()
    return paths


@pytest.fixture
def namespace():
    """The pid of a process in a user namespace whose ids are shifted by a fixed offset."""
    args = ["unshare", "--user", "sh", "-c", "echo; read line"]
    with subprocess.Popen(args, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("no user namespaces")
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text(f"0 {SHIFT} 65536\n")
        yield holder.pid


@contextlib.contextmanager
def idmapped(path, namespace):
    """Yield the path of a detached mount of `path` with a user namespace's id mapping."""
    tree = _libc.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(path), _OPEN_TREE_CLONE)
    assert tree >= 0, os.strerror(ctypes.get_errno())
    try:
        with Path(f"/proc/{namespace}/ns/user").open("rb") as ids:
            wanted = struct.pack("4Q", _MOUNT_ATTR_IDMAP, 0, 0, ids.fileno())
            size = ctypes.c_size_t(len(wanted))
            failed = _libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, wanted, size)
        assert not failed, os.strerror(ctypes.get_errno())
        yield f"/proc/{os.getpid()}/fd/{tree}"
    finally:
        os.close(tree)


@pytest.mark.parametrize("caller", CALLERS)
def test_groups_and_capabilities(directories, caller):
    local, mounted = (outcome(directory, CALLERS[caller]) for directory in directories)
    assert mounted == local
    assert 0 < len(local[0]) < len(COMMANDS)


@pytest.mark.parametrize("shift", [SHIFT, 0], ids=["own-files", "foreign-files"])
def test_root_of_a_user_namespace(directories, namespace, shift):
    enter = ("nsenter", "--user", "--target", namespace)
    local, mounted = (outcome(directory, enter, shift=shift) for directory in directories)
    assert mounted == local
    assert ("chown 7 open/owner" in mounted[0]) == bool(shift)


@pytest.mark.parametrize("uid", [0, OWNER, 5])
def test_a_container_on_an_idmapped_mount(directories, namespace, uid):
    if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 12):
        pytest.skip("FUSE has idmapped mounts from Linux 6.12")
    enter = ("nsenter", "--user", "--target", namespace, "--setuid", uid, "--setgid", uid)
    results = []
    for directory in directories:
        with idmapped(directory, namespace) as view:
            results.append(outcome(directory, enter, view=view))
    if not uid:  # the daemon cannot tell that this root may keep set-group-id without execute
        results[0] = results[0][0], [line.replace(" 2666", " 666") for line in results[0][1]]
    assert results[1] == results[0]
    assert any(line.startswith(f"./project/mine {uid} ") for line in results[1][1])


def test_a_daemon_that_cannot_see_its_callers(cluster, directories, tmp_path):
    point = tmp_path / "mnt"
    point.mkdir()
    script = '"$@" >&2 && echo mounted && read line'
    identity = cluster.join("contained")
    mount = (sys.executable, "-m", "cfs.cli.main", "mount", "--dir", identity, point)
    args = ["unshare", "--pid", "--fork", "sh", "-c", script, "sh", *map(str, mount)]
    with subprocess.Popen(args, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        try:
            assert container.stdout.readline() == b"mounted\n"
            caller = user("dac_read_search", groups=[TEAM])
            allowed, _ = outcome(point / directories[1].name, caller)
            assert {"touch team/new", "cat home/f"} <= set(allowed)
            assert "chmod 2755 open/mode" not in allowed
        finally:
            run("umount", "-il", point, check=False)


def test_a_former_owner_has_no_rights_after_a_chown_on_another_mount(directories, other):
    """A file's former owner has no rights after a chown on another mount.

    The kernel checks these calls against its cached, stale owner.
    """
    directory = directories[1]
    directory.chmod(0o1777)
    acl = bytes.fromhex("02000000 0100 0700 ffffffff 0400 0700 ffffffff 2000 0700 ffffffff")
    calls = (
        lambda fd, _: os.fchmod(fd, 0o4755),
        lambda fd, _: os.fchown(fd, -1, 0),
        lambda fd, _: os.utime(fd, (1, 1)),
        lambda fd, _: os.setxattr(fd, "system.posix_acl_access", acl),
        lambda _, name: os.unlink(name, dir_fd=top),
    )
    top = os.open(directory, os.O_RDONLY)
    try:
        for number, call in enumerate(calls):
            name = str(number)
            with (directory / name).open("wb") as file:
                os.fchown(file.fileno(), USER, USER)
                os.chown(other / directory.name / name, OWNER, OWNER)
                _libc.setfsuid(USER)  # of this thread alone; it drops the capabilities for files
                try:
                    with pytest.raises(PermissionError) as raised:
                        call(file.fileno(), name)
                finally:
                    _libc.setfsuid(0)
                assert raised.value.errno == errno.EPERM
                os.chown(other / directory.name / name, USER, USER)
                call(file.fileno(), name)  # root still may
    finally:
        os.close(top)


def test_a_squashed_mount_counts_every_group_and_no_capability(cluster, directories, tmp_path):
    with cluster.mounted(tmp_path / "mnt", "--root-squash", name="no-capabilities") as point:
        groups = range(3, TEAM + 1)
        caller = user("dac_override", "chown", "fowner", "linux_immutable", groups=groups)
        view = point / directories[1].name
        assert outcome(directories[1], caller, view=view) == outcome(
            directories[0], user(groups=groups)
        )
        for prefix in ((), caller):
            done = run(*prefix, "chattr", "+i", "open/mode", cwd=view, check=False)
            assert "not permitted" in done.stderr


def test_chattr_needs_its_capability_and_nothing_more(directories):
    (directories[1] / "f").touch()
    os.chown(directories[1] / "f", USER, USER)
    assert run(*user(), "chattr", "+a", "f", cwd=directories[1], check=False).returncode
    for change in ("+a", "-a"):
        run(*user("linux_immutable"), "chattr", change, "f", cwd=directories[1])
