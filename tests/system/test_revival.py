"""A mount whose daemon is killed: what programs keep, what they are told, and how it ends."""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import random
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cfs.fs.gateway.fuse import inode_limit
from cfs.fs.gateway.fuse.attachment import device_of
from cfs.fs.gateway.fuse.kernel import keeper
from cfs.fs.node import processes
from cfs.fs.node.daemons import daemons, keeper_of
from tests.system.cluster import LENIENT, cfs, full, keeper_pid, run, until
from tests.system.conftest import running
from tests.unit.seeds import rare

WITHOUT_RESEND = """
from cfs.cli.main import main
from cfs.fs.gateway.fuse.kernel import mount
mount.WANTED &= ~mount.Init.HAS_RESEND
main()
"""
"""A daemon that treats the kernel as one before Linux 6.9, and so do its successors."""
WITH_DEFECT = """
import os, sys
from cfs.cli.main import main
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.gateway.fuse.kernel import moved_directories
def fail(*_):
    return 1 / 0 if os.path.exists({trigger!r}) else set()
{victim} = fail
main()
"""
"""A daemon in which a periodic task fails once a file exists. Its successors are sound."""
SLOW_TO_HOLD = """
import time
from cfs.cli.main import main
from cfs.fs.gateway.fuse.kernel import keeper, revival
hold, keeper.MODULE = revival.KeeperLink.hold, "slow_to_hold"
def slowly(link, *arguments):
    time.sleep(2 * link.is_revival)
    hold(link, *arguments)
revival.KeeperLink.hold = slowly
main()
"""
"""A daemon whose successors get no CPU just before they give the connection to the keeper."""
WITH_FEW_INODES = """
from cfs.cli.main import main
from cfs.fs.gateway.fuse import inode_limit
from cfs.fs.gateway.fuse.kernel import notify
inode_limit.INODES_MAX, notify.PRUNE, inode_limit._RECONFIGURE = 40, {0}, {1}
def count(inodes):
    with open({2!r}, "a") as counts:
        print(len(inodes._counts), file=counts)
    return len(inodes._counts)
inode_limit.Inodes.__len__ = count
main()
"""
WAITER = "import fcntl, sys; f = open(sys.argv[1]); print(flush=True); fcntl.flock(f, 2)"
SQLITE_KILLS = """
import contextlib, os, signal, sqlite3, sys
path, daemon, mode, reading, unsynced = sys.argv[1:]
writer, reader = (sqlite3.connect(path, isolation_level=None) for _ in range(2))
writer.executescript(f"pragma locking_mode={mode}; pragma journal_mode=wal")
writer.executescript("create table t as select 'old' as x; create table u as select 1 as x")
writer.executescript("pragma wal_checkpoint; update t set x = 'new'")
os.fsync(os.open(f"{path}-shm", os.O_CREAT))  # a loss there would end this process with SIGBUS
reader.executescript(reading)
writer.executescript(unsynced)
os.kill(int(daemon), signal.SIGKILL)
reader.close()
for _ in range(3):  # automatic checkpoints ignore errors too
    with contextlib.suppress(sqlite3.Error):
        writer.execute("pragma wal_checkpoint").fetchall()
writer.close()
"""
UNSYNCED_COMMIT = "pragma synchronous=normal; update u set x = 2"
SQLITE_LOSSES = {
    "checkpoint": ("normal", "begin; select * from t", "update u set x = 2; pragma wal_checkpoint"),
    "commit": ("normal", "", UNSYNCED_COMMIT),
    "exclusive": ("exclusive", "", UNSYNCED_COMMIT),
}
"""The last arguments of `SQLITE_KILLS`. A checkpoint that a reader cuts short is not synced."""
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_O_TRACEEXIT = 17, 0x4206, 0x40


class Mount:
    """A test's own mount of its own directory; `there` is that directory on another mount."""

    def __init__(self, cluster, point, name):
        self.point, self.client, self.there = point, cluster.join(name), cluster.mount / name
        self.arguments = ("mount", "--dir", self.client, "--subdir", name, point)
        self.there.mkdir()
        point.mkdir()

    @property
    def daemon(self):
        return processes.running(self.client)

    @property
    def keeper(self):
        return keeper_pid(self.point)

    def kill(self):
        """Kill the daemon, and return its pid."""
        pid = self.daemon
        os.kill(pid, signal.SIGKILL)
        return pid

    def await_successor(self, pid):
        until(lambda: self.daemon not in {None, pid}, seconds=60, what="a new daemon serves")
        os.statvfs(self.point)

    def crash(self):
        self.await_successor(self.kill())

    def foreground(self, *program, **options):
        """Run `cfs mount --foreground`, and return the process once it or its child serves."""
        before = self.daemon
        program = program or ("-m", "cfs.cli.main")
        command = [sys.executable, *program, *self.arguments, "--foreground"]
        process = subprocess.Popen(command, **options)
        until(lambda: device_of(str(self.point)), seconds=60, what="it is mounted")
        self.await_successor(before)
        return process

    def processes(self):
        """Return the pids of the mount's daemons and keepers."""
        named = os.fsencode(self.client)
        return [pid for pid, words in processes.command_lines() if named in words]


@pytest.fixture
def unmounted(cluster, tmp_path):
    mount = Mount(cluster, tmp_path / "mnt", tmp_path.name.replace("_", "-"))
    yield mount
    cfs("umount", "--force", mount.point, check=False)
    until(lambda: not mount.processes(), seconds=30, what="the daemon and its keeper exit")


@pytest.fixture
def mount(unmounted):
    cfs(*unmounted.arguments)
    return unmounted


@pytest.fixture
def opened():
    """A function that opens a file for reading and writing, until the end of the test."""
    descriptors = []

    def open_file(path, data=b""):
        descriptors.append(os.open(path, os.O_RDWR | os.O_CREAT))
        if data:
            os.write(descriptors[-1], data)
            os.fsync(descriptors[-1])
        return descriptors[-1]

    yield open_file
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            os.close(descriptor)


def error_of(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return error.errno
    return 0


def is_locked(path, lock=fcntl.flock):
    with path.open("r+b") as file:
        return error_of(lock, file, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN


def is_blocked(pid):
    """Return whether a process or thread waits for the reply to a FUSE request."""
    return "request_wait_answer" in Path(f"/proc/{pid}/wchan").read_text()


@contextlib.contextmanager
def waiting_for_lock(path):
    with subprocess.Popen([sys.executable, "-c", WAITER, path], stdout=subprocess.PIPE) as waiter:
        try:
            waiter.stdout.readline()
            until(lambda: is_blocked(waiter.pid), seconds=30, what="the lock is requested")
            os.statvfs(path)  # the daemon reads requests in order
            yield waiter
        finally:
            waiter.kill()


def test_programs_that_lost_nothing_notice_nothing(mount, opened, tmp_path):
    here, there = mount.point, mount.there
    (here / "dir").mkdir()
    for number in range(400):
        (here / "dir" / f"{number:0100}").touch()
    log, nameless = opened(here / "log", b"first"), opened(here / "gone", b"nameless")
    (here / "gone").unlink()
    mapping = mmap.mmap(opened(here / "mapped", b"old"), 3)
    flocked, ranges = opened(here / "flocked", b"x"), opened(here / "ranges", b"x")
    fcntl.flock(flocked, fcntl.LOCK_EX)
    (tmp_path / "bound").mkdir()
    run("mount", "--bind", here / "dir", tmp_path / "bound")
    try:
        with os.scandir(here / "dir") as listing, waiting_for_lock(here / "flocked") as waiter:
            names = [next(listing).name]
            assert mapping[:] == b"old"
            cfs("sync", here)
            fcntl.lockf(ranges, fcntl.LOCK_EX, 10)  # granted without the shard
            for _ in range(20):  # the last ones are only in a journal
                os.write(log, b".")
                os.fsync(log)
            mount.crash()
            os.write(log, b"last")
            os.fsync(log)
            assert (
                os.pread(log, 99, 0) == (there / "log").read_bytes() == b"first%slast" % (b"." * 20)
            )
            assert os.pread(nameless, 99, 0) == b"nameless"
            names += [entry.name for entry in listing]
            assert sorted(names) == sorted(os.listdir(tmp_path / "bound"))  # noqa: PTH208
            assert len(names) == 400
            assert is_locked(there / "flocked")
            assert is_locked(there / "ranges", fcntl.lockf)
            os.pwrite(opened(there / "mapped"), b"new", 0)
            until(lambda: mapping[:] == b"new", seconds=10 * LENIENT, what="the mapping follows")
            fcntl.flock(flocked, fcntl.LOCK_UN)
            assert waiter.wait(30) == 0
    finally:
        mapping.close()
        run("umount", "-il", tmp_path / "bound")
    assert "Rss" in (status := Path(f"/proc/{mount.keeper}/status").read_text())
    assert int(status.split("RssAnon:")[1].split()[0]) < 8 << 10, "KiB in the keeper"


@pytest.mark.parametrize("victim", ["moved_directories.working_directories", *rare("Cache.trim")])
def test_a_defect_leads_to_a_new_daemon(unmounted, opened, tmp_path, victim):
    mount, trigger = unmounted, tmp_path / "trigger"
    program = WITH_DEFECT.format(trigger=str(trigger), victim=victim)
    daemon = mount.foreground("-c", program, stderr=subprocess.PIPE)
    descriptor = opened(mount.point / "file", b"data")
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    trigger.touch()
    assert daemon.wait(60) == 1
    mount.await_successor(daemon.pid)
    assert b"ZeroDivisionError" in daemon.stderr.read1(1 << 20)
    daemon.stderr.close()
    assert os.pread(descriptor, 9, 0) == b"data"
    with pytest.raises(BlockingIOError):
        fcntl.flock(opened(mount.there / "file"), fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.acceptance
@pytest.mark.parametrize("can_prune", [True, False])
def test_the_kernel_forgets_the_inodes_above_the_limit(unmounted, opened, tmp_path, can_prune):
    if can_prune and tuple(map(int, os.uname().release.split(".")[:2])) < (6, 18):
        pytest.skip("needs Linux 6.18")
    ways = ("notify.PRUNE", "'pass'") if can_prune else (99, "inode_limit._RECONFIGURE")
    unmounted.foreground("-c", WITH_FEW_INODES.format(*ways, str(tmp_path / "count")))
    descriptor = opened(unmounted.point / "open", b"data")
    files = 75 if can_prune else 200
    for number in range(files):
        (unmounted.point / str(number)).touch()

    def has_shrunk():
        return int((tmp_path / "count").read_text().split()[-1]) <= 80 * (not can_prune) + 40

    time.sleep(2 * inode_limit.CHECK_S)  # the last count includes all files
    until(has_shrunk, seconds=30, what="the kernel forgets")
    assert os.pread(descriptor, 9, 0) == b"data"
    assert len(list(unmounted.point.iterdir())) == files + 1


def test_a_lock_file_that_was_only_queued_survives(mount):
    (mount.point / "dir").mkdir()
    pid = mount.daemon
    for number in range(50):
        (mount.point / "dir" / f"{number}.lock").mkdir()
    os.kill(pid, signal.SIGKILL)
    mount.await_successor(pid)
    assert error_of(os.mkdir, mount.there / "dir/49.lock") == errno.EEXIST
    (mount.point / "dir/49.lock").rmdir()


def test_lost_changes_are_reported_once(cluster, mount, opened, stopped, strand):
    here, (_, resume) = mount.point, stopped
    (here / "dir").mkdir()
    kept, held = opened(here / "dir/kept", b"kept"), opened(here / "dir/held", b"old")
    closed = opened(here / "dir/closed", b"old")
    os.close(os.dup(closed))
    large = random.Random(1).randbytes(100_000)

    def prepare():
        for fd in (held, closed):
            os.ftruncate(fd, 0)
            os.pwrite(fd, b"old", 0)
            os.fsync(fd)

    def write():
        os.pwrite(held, large, 0)
        with (here / "dir/closed").open("r+b") as file:
            file.write(large)
        assert os.pread(held, 3, 0) == large[:3]

    strand(prepare, write)
    pid = mount.kill()
    resume()
    mount.await_successor(pid)
    assert error_of(os.fsync, kept) == 0
    assert [error_of(os.fsync, held) for _ in range(2)] == [errno.EIO, 0]
    assert os.pread(held, 3, 0) == (mount.there / "dir/held").read_bytes()[:3]
    assert os.fstat(held).st_size == (mount.there / "dir/held").stat().st_size
    assert error_of(os.rename, here / "dir/closed", here / "dir/kept") == errno.EIO
    mount.crash()  # what is reported stays reported, and the rest stays due
    assert error_of(os.fsync, held) == 0
    assert error_of(os.fsync, opened(here / "dir/closed")) == errno.EIO
    status = ("status", "--dir", cluster.state / "admin")
    name = mount.there.name
    until(lambda: name in cfs(*status, check=False).stdout, seconds=30, what="the status tells")


@pytest.mark.parametrize("loss", ["checkpoint", "commit", *rare("exclusive")])
def test_sqlite_does_not_build_on_lost_writes(mount, loss):
    run(sys.executable, "-c", SQLITE_KILLS, mount.point / "db", mount.daemon, *SQLITE_LOSSES[loss])
    with contextlib.closing(sqlite3.connect(mount.point / "db")) as database:
        assert database.execute("select * from t, u").fetchall() in ([("new", 1)], [("new", 2)])


def until_blocked_on(descriptor):
    """Wait until another thread sleeps in a system call whose first argument is the descriptor."""

    def is_blocked():
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
                if (task / "syscall").read_text().split()[1:2] == [hex(descriptor)]:
                    return True
        return False

    until(is_blocked, seconds=60, what="the call waits for the mount")


@pytest.mark.parametrize("resends", [True, pytest.param(False, marks=pytest.mark.acceptance)])
def test_a_direct_write_in_flight_does_not_truncate_what_another_mount_has_synced(
    cluster, unmounted, opened, resends
):
    mount, block = unmounted, mmap.mmap(-1, mmap.PAGESIZE)
    theirs = opened(mount.there / "file")
    mount.foreground(*(() if resends else ("-c", WITHOUT_RESEND)))
    ours = os.open(mount.point / "file", os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    os.pwrite(ours, block, 0)  # the kernel sends other requests before the first
    os.pwrite(theirs, b"theirs", 1 << 20)
    os.fsync(theirs)
    metas = [cluster.pid(name) for name in cluster.nodes("meta")]
    with ThreadPoolExecutor() as pool:
        try:
            for pid in metas:
                os.kill(pid, signal.SIGSTOP)
            write = pool.submit(error_of, os.pwrite, ours, block, len(block))
            until_blocked_on(ours)
            time.sleep(0.5)
            assert not write.done()
            killed = mount.kill()
        finally:
            for pid in metas:
                os.kill(pid, signal.SIGCONT)
        mount.await_successor(killed)
        assert write.result(60)
    error_of(os.close, ours)
    assert os.pread(theirs, 9, 1 << 20) == b"theirs"


@pytest.mark.acceptance
def test_a_descriptor_whose_lock_was_taken_meanwhile_fails(mount, opened):
    locked, other = opened(mount.point / "locked", b"x"), opened(mount.point / "other", b"x")
    fcntl.flock(locked, fcntl.LOCK_EX)
    late = mount.keeper
    os.kill(late, signal.SIGSTOP)
    try:
        pid = mount.kill()
        with (mount.there / "locked").open("r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(b"y")
    finally:
        os.kill(late, signal.SIGCONT)
    mount.await_successor(pid)
    for _ in range(2):
        assert error_of(os.pwrite, locked, b"z", 0) == errno.EIO
        assert error_of(os.pread, locked, 1, 0) == errno.EIO
        assert os.pread(other, 1, 0) == b"x"
        mount.crash()
    assert (mount.point / "locked").read_bytes() == b"y"


@pytest.mark.parametrize("resends", [pytest.param(True, marks=pytest.mark.acceptance), False])
def test_requests_in_flight_end_although_the_dead_daemon_lingers(
    cluster, unmounted, opened, resends
):
    """A read holds a page, for which a cache notification waits in a thread that cannot die."""
    mount, data = unmounted, random.Random(2).randbytes(200_000)
    opened(mount.there / "file", data)
    first = mount.foreground(*(() if resends else ("-c", WITHOUT_RESEND)))
    storage = [cluster.pid(name) for name in cluster.nodes("storage")]
    reading = opened(mount.point / "file")
    with ThreadPoolExecutor() as pool:
        try:
            for pid in storage:
                os.kill(pid, signal.SIGSTOP)
            read = pool.submit(os.pread, reading, 100, 0)
            until_blocked_on(reading)
            change = pool.submit((mount.there / "file").chmod, 0o600)
            tasks = Path(f"/proc/{first.pid}/task")
            until(
                lambda: any(") D " in (task / "stat").read_text() for task in tasks.iterdir()),
                seconds=10 * LENIENT,
                what="the notification waits",
            )
            mount.kill()
        finally:
            for pid in storage:
                os.kill(pid, signal.SIGCONT)
        first.wait(30)
        change.result(60)
        assert read.result(60) == data[:100]  # the kernel repeats a failed readahead
    with waiting_for_lock_of(opened, mount) as waiter:
        mount.crash()
        assert (waiter.poll() is None) if resends else waiter.wait(30)


def waiting_for_lock_of(opened, mount):
    fcntl.flock(opened(mount.point / "lock", b"x"), fcntl.LOCK_EX)
    return waiting_for_lock(mount.point / "lock")


def test_a_crash_loop_ends_in_a_dead_mount(mount):
    assert mount.keeper
    killed = {mount.kill()}
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(error_of, os.statvfs, mount.point)
        while keeper_of(mount.point):
            for pid in {daemon.pid for daemon in daemons(mount.point)} - killed:
                killed.add(pid)
                os.kill(pid, signal.SIGKILL)
        assert waiting.result(30) in {errno.ENOTCONN, errno.ECONNABORTED}
    assert len(killed) == keeper.CRASHES_MAX
    assert "times in a row" in (mount.client / "log/mount.log").read_text()
    assert "gone already" in cfs("umount", mount.point, check=False).stderr


@pytest.mark.acceptance
def test_an_exclusive_mount_keeps_its_claim_and_the_kernels_dirty_pages(tmp_path, opened):
    with running(tmp_path / "own", "--meta", 1, "--storage", 1, "--groups", 16) as cluster:
        mount = Mount(cluster, tmp_path / "mnt", "alone")
        cfs("umount", cluster.mount)
        cfs(*mount.arguments, "--exclusive")
        try:
            held = opened(mount.point / "file", b"stored")
            os.write(held, b" cached")
            mount.crash()
            os.fsync(held)
            other = ("mount", "--dir", cluster.state / "client", cluster.mount)
            assert "exclusively" in cfs(*other, check=False).stderr
        finally:
            cfs("umount", "--disconnect", mount.point)
        cfs(*other)
        assert (mount.there / "file").read_bytes() == b"stored cached"


@pytest.mark.acceptance
def test_every_daemon_has_a_keeper(mount, opened):
    """After a remount, a refused one, the keeper's death, and a supervisor's restart."""
    held = opened(mount.point / "file", b"data")
    cfs("remount", mount.point)
    mount.crash()
    cfs("remount", mount.point)
    os.kill(old := mount.keeper, signal.SIGKILL)
    until(lambda: mount.keeper != old, seconds=30, what="the keeper is replaced")
    mount.kill()
    cfs(*mount.arguments)
    assert "other options" in cfs(*mount.arguments, "--noatime", check=False).stderr
    supervised = mount.foreground()
    assert mount.daemon == supervised.pid
    mount.crash()
    supervised.wait(30)
    assert os.pread(held, 9, 0) == b"data"
    until(lambda: len(mount.processes()) == 2, seconds=30, what="earlier keepers exit")


@pytest.mark.acceptance
@pytest.mark.parametrize("command", ["cfs umount", "umount -il", "umount -if"])
def test_unmounting_right_after_a_crash_leaves_no_process(mount, command):
    mount.kill()
    program, *options = command.split()
    if program == "cfs":
        cfs(*options, mount.point)
    else:
        run(program, *options, mount.point)
    until(lambda: not mount.processes(), seconds=10 * LENIENT, what="the processes exit")
    cfs(*mount.arguments)


@pytest.mark.acceptance
def test_unmounting_waits_until_the_keeper_knows_that_the_successor_serves(unmounted, tmp_path):
    (tmp_path / "slow_to_hold.py").write_text(SLOW_TO_HOLD)
    first = unmounted.foreground("-m", "slow_to_hold", env={**os.environ, "PYTHONPATH": tmp_path})
    assert unmounted.keeper
    pid = unmounted.kill()
    first.wait(60)
    until(lambda: unmounted.daemon not in {None, pid}, seconds=60, what="a new daemon is named")
    cfs("umount", unmounted.point)


@pytest.mark.acceptance
def test_unmounting_waits_for_the_successor_of_a_daemon_that_is_slow_to_die(mount):
    """A tracer holds the killed daemon at the start of its exit, as a busy machine may."""
    pid, ptrace = mount.daemon, ctypes.CDLL(None).ptrace
    ptrace.argtypes = [ctypes.c_long] * 4
    assert mount.keeper
    assert ptrace(PTRACE_SEIZE, pid, 0, PTRACE_O_TRACEEXIT) == 0
    mount.kill()
    os.waitpid(pid, 0)
    with ThreadPoolExecutor(1) as pool:
        unmounting = pool.submit(cfs, "umount", mount.point)
        time.sleep(2)  # the command gives no sign that it has seen the daemon
        assert ptrace(PTRACE_DETACH, pid, 0, 0) == 0
        unmounting.result()
    until(lambda: not mount.processes(), seconds=10 * LENIENT, what="the processes exit")


@pytest.mark.acceptance
def test_systemd_always_knows_a_live_main_process(unmounted, tmp_path):
    mount = unmounted
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(60)
        service = {"NOTIFY_SOCKET": str(tmp_path / "notify"), keeper.NOTIFY_ACCESS: "all"}
        started = mount.foreground(env=os.environ | service)
        assert mount.keeper == started.pid
        assert systemd.recv(99) == b"MAINPID=%d" % mount.daemon
        assert systemd.recv(99).startswith(b"READY=1")
        mount.crash()
        assert systemd.recv(99) == b"MAINPID=%d" % mount.daemon
        cfs("umount", mount.point)
        assert started.wait(30) == 0


def append_and_count(directory, done):
    """Append numbered lines and make directories; return those that certainly were stored."""
    certain, number = [], 0
    descriptor = os.open(directory / "lines", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    while not done:
        number += 1
        with contextlib.suppress(OSError):
            os.write(descriptor, b"%d\n" % number)
            os.fsync(descriptor)
            certain.append(number)
    os.close(descriptor)
    return certain


def commit_rows(path, committed, done):
    """Insert rows in transactions, reconnecting after errors, and record the committed ones."""
    number = 0
    while not done:
        with (
            contextlib.suppress(sqlite3.OperationalError),
            contextlib.closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as database,
        ):
            database.execute("PRAGMA synchronous = EXTRA")
            while not done:
                number += 1
                database.execute("INSERT INTO rows VALUES (?, ?)", (str(path), number))
                committed.append((str(path), number))
                time.sleep(0.02)


def await_progress(*results, by=1):
    """Wait until each writer's list of results has grown. A writer may wait long for its lock."""
    goals = [len(each) + by for each in results]

    def missing():
        return [max(0, goal - len(each)) for goal, each in zip(goals, results, strict=True)]

    until(lambda: not any(missing()), seconds=60, what=lambda: f"{missing()} more results")


@pytest.mark.acceptance
def test_nothing_durable_is_lost_or_repeated_under_random_kills(mount):
    rng, done, rows = random.Random(3), [], {mount.point: [], mount.there: []}
    with contextlib.closing(sqlite3.connect(mount.there / "db")) as database:
        database.execute("CREATE TABLE rows (path, number)")
    with ThreadPoolExecutor() as pool:
        lines = pool.submit(append_and_count, mount.point, done)
        writers = [pool.submit(commit_rows, top / "db", rows[top], done) for top in rows]
        try:
            for number in range(full(100, 12)):
                if number % 5 == 0:
                    time.sleep(keeper.STABLE_S)
                    await_progress(*rows.values())
                time.sleep(rng.random())
                mount.crash()
            await_progress(*rows.values())
        finally:
            done.append(True)
    for writer in writers:
        writer.result()
    stored = [int(line) for line in (mount.there / "lines").read_bytes().split()]
    assert stored == sorted(set(stored))
    assert set(stored) >= set(lines.result()) != set()
    with contextlib.closing(sqlite3.connect(mount.there / "db")) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        found = set(database.execute("SELECT * FROM rows"))
    for committed in rows.values():
        assert found >= set(committed) != set()


def draw_numbers(path, drawn, done):
    """Increment a counter under a lock, and record the values that certainly were stored."""
    while not done:
        with contextlib.suppress(OSError), path.open("r+b", buffering=0) as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            value = int.from_bytes(os.pread(file.fileno(), 8, 0)) + 1
            os.pwrite(file.fileno(), value.to_bytes(8), 0)
            os.fsync(file)
            drawn.append(value)


@pytest.mark.acceptance
def test_mounts_that_begin_shifts_with_a_lock_survive_kills(mount):
    killed, spared, done = [], [], []

    (mount.there / "counter").write_bytes(bytes(8))
    with ThreadPoolExecutor() as pool:
        pool.submit(draw_numbers, mount.point / "counter", killed, done)
        pool.submit(draw_numbers, mount.there / "counter", spared, done)
        try:
            for _ in range(2):
                await_progress(killed, spared, by=31)
                mount.crash()
            await_progress(killed, spared, by=31)
        finally:
            done.append(True)
    assert len({*killed, *spared}) == len(killed) + len(spared)
    assert int.from_bytes((mount.there / "counter").read_bytes()) >= max(*killed, *spared)
