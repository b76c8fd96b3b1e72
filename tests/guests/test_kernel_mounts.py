"""A mount on the kernels of Debian 11 and 13, beside a mount on this machine's kernel.

The servers run outside the guest, where they need no emulation. Every test uses one program in the
guest or a few, because each takes seconds to start.
"""

import contextlib
import errno
import fcntl
import json
import os
import random
import re
import socket
import stat
import time

import pytest

from cfs.fs.gateway.fuse.kernel import keeper
from cfs.fs.gateway.fuse.kernel.controls import SYNC
from cfs.fs.gateway.fuse.kernel.session import BACKGROUND
from tests.guests.emulated import DISK, KERNELS, PYTHON, EmulatedGuest, debian_kernel
from tests.guests.servers import Servers
from tests.system import users
from tests.system.cluster import make_accessible, paused, run, until
from tests.system.posix import runner

pytestmark = [pytest.mark.acceptance, pytest.mark.usefixtures("can_emulate")]

SLOW_S = 900
STEP = 12
"""One row in so many of the POSIX tables runs."""
MOUNT, CLIENT = "/run/mnt", f"{DISK}/client"
CFS = f"{PYTHON} -m cfs.cli.main"
INTERPRETER = """
import fcntl, json, mmap, os, socket, urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

def error_of(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return error.errno
    return 0

def queued_kib():
    Path("/proc/sys/vm/stat_refresh").read_text()  # otherwise the counter lags by some pages
    return int(Path("/proc/meminfo").read_text().partition("WritebackTmp:")[2].split()[0])

listener = socket.create_server(("", 7001))
if not os.fork():
    os.closerange(0, 3)
    for _ in range(3):
        os.open(os.devnull, os.O_RDWR)
    stream = listener.accept()[0].makefile("rw")
    for line in stream:
        *statements, last = json.loads(line).split("; ")
        try:
            exec("; ".join(statements))
            reply = [eval(last), None]
        except Exception as error:
            reply = [None, repr(error)]
        print(json.dumps(reply, default=repr), file=stream, flush=True)
"""


class Rig:
    """A guest with a mount at `MOUNT`, and a Python process there that keeps its descriptors."""

    def __init__(self, stack, base, version):
        kernel = debian_kernel("linux-image-amd64", KERNELS[version])
        self.version, servers = version, Servers(stack, base)
        self.mount, client = servers.cluster.mount, servers.cluster.join("guest")
        with (client / "cfs.toml").open("a") as configuration:
            configuration.write('\n[metrics]\nlisten = "127.0.0.1:9100"\n')
        make_accessible(self.mount)
        self.cluster = servers.cluster
        self.guest = guest = EmulatedGuest(servers.hub, base / "guest", 2, kernel, real_time=True)
        assert guest.prepare().startswith(f"{version}.")
        self.run(f"""
            cp -a {client} {CLIENT}; mkdir {MOUNT}
            {CFS} mount --foreground --suid --dev --dir {CLIENT} {MOUNT} &>/run/out &
            until [[ $(</proc/mounts) = *fuse.cfs* ]]; do
              kill -0 $! && ((SECONDS < {SLOW_S})) || {{ cat /run/out; exit 1; }}; sleep 5
            done
        """)
        guest.python(INTERPRETER)
        connection = servers.hub.call(socket.create_connection, (guest.address, 7001), SLOW_S)
        self._stream = stack.enter_context(stack.enter_context(connection).makefile("rw"))

    def run(self, script, **options):
        return self.guest.run(script, timeout=2 * SLOW_S, **options).stdout

    def evaluate(self, code):
        """Run statements that are separated by `; `, and return the value of the last one."""
        print(json.dumps(code), file=self._stream, flush=True)
        value, error = json.loads(self._stream.readline())
        assert error is None, f"{code}: {error}"
        return value


@pytest.fixture(scope="module", params=KERNELS)
def rig(request, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Rig(stack, tmp_path_factory.mktemp("mounts"), request.param)


@pytest.fixture
def here(rig, request):
    """A directory on this machine's mount, which is the working directory of `Rig.evaluate`."""
    directory = rig.mount / re.sub(r"\W", "_", request.node.name)
    directory.mkdir()
    directory.chmod(0o777)
    rig.evaluate(f"os.chdir('{MOUNT}/{directory.name}')")
    return directory


def is_locked(path, lock):
    with path.open("r+b") as file:
        try:
            lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def test_cached_names_attributes_and_pages_follow_the_other_mount(rig, here):
    there = rig.evaluate
    assert there("os.path.exists('file'), os.listdir()") == [False, []]
    (here / "file").write_text("one")
    assert there("fd = os.open('file', os.O_RDWR); os.listdir()") == ["file"]
    assert there("mapping = mmap.mmap(fd, 3); mapping[:].decode()") == "one"
    for text in ("two", "longer", "six"):
        (here / "file").write_text(text)
        assert there("mapping[:].decode(), os.pread(fd, 9, 0).decode()") == [text[:3], text]
    there("mapping[:] = b'map'; mapping.flush()")
    assert (here / "file").read_text() == "map"
    (here / "file").chmod(0o600)
    assert there("os.stat('file').st_mode & 0o777") == 0o600
    (here / "new").write_text("new")
    (here / "new").rename(here / "file")
    assert there("Path('file').read_text(), os.pread(fd, 9, 0).decode()") == ["new", "map"]
    there("mapping.close(); os.close(fd); os.mkdir('below'); os.chdir('below')")
    (here / "other").mkdir()
    (here / "below").rename(here / "other/moved")
    assert there("os.listdir('..')") == ["moved"]


@pytest.mark.parametrize("flags", [0, os.O_DIRECT], ids=["buffered", "direct"])
def test_appends_of_both_mounts_land_at_the_end(rig, here, flags):
    rig.evaluate(f"fd = os.open('log', os.O_RDWR | os.O_CREAT | os.O_APPEND | {flags}); fd")
    for _ in range(3):
        rig.evaluate("os.write(fd, b'guest')")
        with (here / "log").open("a") as log:
            log.write("host")
    assert rig.evaluate("os.pread(fd, 99, 0).decode()") == "guesthost" * 3
    rig.evaluate("os.close(fd)")


def test_a_user_who_changes_a_program_clears_its_set_id_bits(rig, here):
    changes = ("os.write(fd, b'x')", "os.ftruncate(fd, 1)", "open(name, 'w').close()")
    modes = {}
    for number, change in enumerate(changes):
        rig.evaluate(f"name = '{number}'; fd = os.open(name, os.O_RDWR | os.O_CREAT); fd")
        (here / str(number)).chmod(0o6777)
        try:
            rig.evaluate(f"os.seteuid({users.UIDS[0]}); {change}")
        finally:
            rig.evaluate("os.seteuid(0); os.close(fd)")
        modes[change] = stat.S_IMODE((here / str(number)).stat().st_mode)
    assert modes == dict.fromkeys(changes, 0o777)


def test_locks_exclude_the_other_mount(rig, here):
    for lock in (fcntl.flock, fcntl.lockf):
        call = f"fcntl.{lock.__name__}, fd, fcntl.LOCK_EX"
        with (here / "file").open("w") as file:
            lock(file, fcntl.LOCK_EX)
            rig.evaluate("fd = os.open('file', os.O_RDWR); fd")
            assert rig.evaluate(f"error_of({call} | fcntl.LOCK_NB)") == errno.EAGAIN
            assert not rig.evaluate(f"waiter = ThreadPoolExecutor().submit({call}); waiter.done()")
        rig.evaluate("waiter.result()")
        assert is_locked(here / "file", lock)
        rig.evaluate("os.close(fd)")
        assert not is_locked(here / "file", lock)


def test_the_engine_serves_direct_reads(rig, here):
    data = random.Random(1).randbytes(2 << 20)
    with (here / "file").open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file)
    top = f"{MOUNT}/{here.name}"
    rig.run(f"dd if={top}/file of={top}/copy bs=256k iflag=direct oflag=direct conv=fsync")
    assert (here / "copy").read_bytes() == data
    metrics = rig.evaluate(
        "urllib.request.urlopen('http://127.0.0.1:9100/metrics').read().decode()"
    )
    assert re.search(r"^cfs_client_engine_fetched_bytes_total\S* [1-9]", metrics, re.MULTILINE)


def test_a_sample_of_the_posix_tables(rig, here):
    report = json.loads(rig.run(f"{PYTHON} -m {runner.__name__} {MOUNT}/{here.name} {STEP}"))
    assert report["rows"] > 150
    expected = [
        [str(row), "ENOTSUP"]  # the FUSE of Linux 5.10 lacks O_TMPFILE
        for row in runner.table(STEP)
        if rig.version == "5.10" and ",tmpfile" in row.calls and not row.expected.startswith("E")
    ]
    assert report["wrong"] == expected


def test_random_operations_equal_those_on_ext4(rig, here):
    files = f"{MOUNT}/{here.name}/file {DISK}/file"
    without = "zero" if rig.version == "5.10" else ""  # its FUSE lacks FALLOC_FL_ZERO_RANGE
    done = rig.run(f"CFS_FSX_WITHOUT={without} {PYTHON} -m tests.system.fsx {files} 1 100")
    assert done == "equal\n"


def test_two_users_work_with_git_rsync_sqlite_tar_and_flock(rig, here):
    source = "/usr/share/common-licenses"
    for uid in users.UIDS:
        script = f"""
            umask 077; export HOME={MOUNT}/{here.name}/{uid}; mkdir $HOME; cd $HOME
            set -- 0 {source}/GPL-3; {users.ROUND}
            tar -C {source} -c GPL GPL-3 | flock db tar -x
        """
        rig.run(script, uid=uid)
        files, committed, *rest = users.shell(uid, here / str(uid), users.CHECK).splitlines()
        assert (files, rest) == (committed, ["0", "ok", "0"])
        run("cmp", f"{source}/GPL", here / f"{uid}/GPL")
    other = rig.guest.run(f"ls {MOUNT}/{here.name}/{uid}", uid=users.UIDS[0], check=False)
    assert "Permission denied" in other.stderr


def test_cfs_sync_waits_for_the_pages_that_the_kernel_has_queued(rig, here):
    """These kernels count a page as clean as soon as syncfs(2) has queued its write-back."""
    there, pages = rig.evaluate, 1000
    (here / "file").write_bytes(b"o" * 8192 * pages)
    there("fd = os.open('file', os.O_RDWR); mapping = mmap.mmap(fd, 0); len(mapping.read())")
    there("import ctypes; top = os.open('.', os.O_RDONLY); syncfs = ctypes.CDLL(None).syncfs; 0")
    before, after = there(
        f"mapping[::8192] = b'n' * {pages}; syncfs(top); before = queued_kib(); "
        f"fcntl.ioctl(top, {SYNC}); before, queued_kib()"
    )
    there("mapping.close(); os.close(top); os.close(fd)")
    assert before > after == 0
    assert (here / "file").read_bytes().count(b"n") == pages


def test_cfs_sync_waits_for_a_page_that_is_queued_behind_slow_reads(rig, here):
    there, cluster, size = rig.evaluate, rig.cluster, 8 << 20
    (here / "cold").write_bytes(os.urandom(size))
    (here / "file").write_bytes(b"old")
    cluster.cfs("sync", here)
    there("fd = os.open('file', os.O_RDWR); mapping = mmap.mmap(fd, 0); len(mapping.read())")
    there("import ctypes, time; top = os.open('.', os.O_RDONLY); pool = ThreadPoolExecutor(1); 0")
    offsets = range(size // 2, size, size // 2 // BACKGROUND)
    with contextlib.ExitStack() as stack:
        for name in cluster.nodes("storage"):
            stack.enter_context(paused(cluster.pid(name)))
        before = there(
            "cold = os.open('cold', os.O_RDONLY); "
            f"[os.posix_fadvise(cold, at, 1, os.POSIX_FADV_WILLNEED) for at in {offsets}]; "
            "mapping[:] = b'new'; ctypes.CDLL(None).syncfs(top); "
            f"syncing = pool.submit(lambda: fcntl.ioctl(top, {SYNC}) or queued_kib()); "
            "time.sleep(3); queued_kib()"
        )
    after = there("syncing.result()")
    there("mapping.close(); os.close(cold); os.close(top); os.close(fd)")
    assert before > after == 0
    assert (here / "file").read_bytes() == b"new"


def test_descriptors_and_mappings_outlive_a_killed_daemon(rig, here):
    """Only Linux 6.9 and later repeat a request that the dead daemon had read."""
    there, daemon = rig.evaluate, f"int(Path('{CLIENT}/run.pid').read_text().split()[0])"
    there("fd = os.open('file', os.O_RDWR | os.O_CREAT); os.write(fd, b'old'); os.fsync(fd)")
    assert there("mapping = mmap.mmap(fd, 3); mapping[:].decode()") == "old"
    with (here / "lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        there("lock = os.open('lock', os.O_RDWR); pool = ThreadPoolExecutor(1); lock")
        thread = there("pool.submit(lambda: os.readlink('/proc/thread-self')).result()")
        there("waiter = pool.submit(error_of, fcntl.flock, lock, fcntl.LOCK_EX); 0")
        until(
            lambda: "request_wait_answer" in there(f"Path('/proc/{thread}/stack').read_text()"),
            seconds=SLOW_S,
            what="the lock is requested",
        )
        there("os.statvfs('.')")  # the daemon reads requests in order
        killed = there(daemon)
        there(f"os.kill({killed}, 9)")
        until(  # frequent questions would take the guest's CPU from the new daemon
            lambda: time.sleep(5) or there(daemon) != killed,
            seconds=keeper.OUTAGE_S,
            what=lambda: rig.run("tail /run/out"),
        )
        there("os.statvfs('.')")
    assert there("waiter.result()") == (errno.ECONNABORTED if rig.version == "5.10" else 0)
    there("os.pwrite(fd, b'+', 3); os.fsync(fd)")
    assert (here / "file").read_text() == "old+"
    (here / "file").write_text("new")
    assert there("mapping[:].decode(), os.pread(fd, 9, 0).decode()") == ["new", "new"]
    there("mapping.close(); os.close(fd); os.close(lock)")
