"""Stalls of a mount's daemon, as programs see them through system calls."""

import contextlib
import errno
import fcntl
import gzip
import mmap
import os
import random
import re
import signal
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.fs.gateway.fuse.kernel.programs import ENDED_S
from cfs.fs.node import processes
from tests.system.cluster import LENIENT, cfs, cfs_as, make_accessible, paused, until
from tests.unit.seeds import rare

GROUPS = 16
NOBODY = 65534
OPTIONS = ("--meta", 1, "--storage", 1)
DATA = random.Random(1).randbytes(4 << 20)
"""Large enough for the native engine to serve it."""
TRANSACTION = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.executescript(sys.argv[2])
print(flush=True)
input()
try:
    database.executescript("insert into t values ('stalled'); commit")
except sqlite3.Error as error:
    sys.exit(str(error))
"""


def set_grace(cluster, seconds):
    cfs("admin", "set", "lock_grace_s", seconds, "--dir", cluster.state / "admin")
    time.sleep(1.5)  # the next heartbeat carries it to the shard leaders


@pytest.fixture(scope="module")
def other(cluster, tmp_path_factory):
    with cluster.mounted(tmp_path_factory.mktemp("stalls") / "other") as mount:
        yield mount


def is_free(path, lock):
    with path.open("r+b") as file:
        try:
            lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def errno_of(call):
    try:
        call()
    except OSError as error:
        return error.errno
    return 0


@pytest.mark.acceptance
def test_a_pause_costs_nothing_and_delays_only_what_was_being_changed(cluster, other):
    here, there = cluster.mount / "pause", other / "pause"
    (here / "busy").mkdir(parents=True)
    with (
        (here / "flock").open("wb", 0) as flocked,
        (here / "posix").open("wb", 0) as locked,
        (here / "unlinked").open("w+b", 0) as unlinked,
    ):
        (here / "unlinked").unlink()
        fcntl.flock(flocked, fcntl.LOCK_EX)
        fcntl.lockf(locked, fcntl.LOCK_EX)
        for file in (flocked, locked):
            file.write(b"dirty")
        time.sleep(5)  # the leases become idle
        unlinked.write(b"dirty")
        (here / "busy/new").write_bytes(b"queued")
        with ThreadPoolExecutor(1) as threads, paused(cluster.pid("client")):
            began = time.monotonic()
            (there / "unrelated").touch()
            assert not is_free(there / "flock", fcntl.flock)
            assert not is_free(there / "posix", fcntl.lockf)
            assert time.monotonic() - began < 15
            reading = threads.submit((there / "busy/new").read_bytes)
            time.sleep(began + 30 - time.monotonic())
        for file in (flocked, locked, unlinked):
            os.fsync(file.fileno())
        assert os.pread(unlinked.fileno(), 9, 0) == (there / "flock").read_bytes() == b"dirty"
        assert reading.result() == b"queued"
        assert not is_free(there / "flock", fcntl.flock)
        assert not is_free(there / "posix", fcntl.lockf)


def test_a_lost_lock_and_lost_data_are_reported_everywhere(cluster, other):
    set_grace(cluster, 0)
    here, there = cluster.mount / "lost", other / "lost"
    there.mkdir()
    for name in ("locked", "log"):
        (there / name).write_bytes(DATA)
    fd, bystander = os.open(here / "locked", os.O_RDWR), os.open(here / "locked", os.O_RDONLY)
    fcntl.flock(fd, fcntl.LOCK_EX)
    mapping = mmap.mmap(fd, 4096)
    mapping[:5] = b"stale"
    with (here / "log").open("ab") as log:
        log.write(b"lost")
    with paused(cluster.pid("client")):
        with (there / "locked").open("r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
        (there / "log").write_bytes(b"replaced")
    for _ in range(2):
        assert os.pread(bystander, len(DATA), 0) == DATA  # which fills the page cache
        calls = {
            "read": lambda: os.pread(fd, 4096, 2 << 20),
            "write": lambda: os.pwrite(fd, b"stale", 0),
            "truncate": lambda: os.ftruncate(fd, 0),
            "fallocate": lambda: os.posix_fallocate(fd, 0, 8 << 20),
            "fsync": lambda: os.fsync(fd),
            "msync": mapping.flush,
            "lock": lambda: fcntl.flock(fd, fcntl.LOCK_SH),
        }
        assert {name: errno_of(call) for name, call in calls.items()} == dict.fromkeys(
            calls, errno.EIO
        )
    mapping.close()
    for descriptor in (fd, bystander):
        errno_of(lambda descriptor=descriptor: os.close(descriptor))
    assert (there / "locked").read_bytes() == DATA
    with (here / "log").open("rb") as log:
        assert [errno_of(lambda: os.fsync(log.fileno())) for _ in range(2)] == [errno.EIO, 0]
    assert until(
        lambda: [p for p in cluster.status()["problems"] if "unsynced changes to" in p],
        seconds=10 * LENIENT,
        what="the status shows the loss",
    )


def check_that_the_user_learns_why(cluster, lock, session):
    def status():
        return cluster.status().get("local_losses", [{}])[0].get("stopped_programs")

    stopped = {program["session"]: program for program in until(status, seconds=20, what="a stop")}
    assert stopped[session]["lost"] == f"its lock on {lock}"
    make_accessible(cluster.mount)
    for done in (cfs_as(NOBODY, "status"), cfs_as(NOBODY, "explain", lock.parent)):
        assert f"session {session} (flock {session}, su " in done.stdout, done
        assert f"its lock on {lock}, and can change nothing: end the processes" in done.stdout
        assert f"{lock} lost its locks 0 min ago" in done.stdout


def test_a_job_that_has_lost_its_lock_changes_nothing_and_other_jobs_go_on(cluster, other):
    """The job runs under su(1), in another session. A server has its log, but not its lock."""
    set_grace(cluster, 0)
    here, there = cluster.mount / "job", other / "job"
    there.mkdir()
    for name in ("lock", "counter"):
        (there / name).write_text("100")
    script = """
        exec 8>>log; echo; read go
        echo 0 >> counter; echo 0 > counter; touch new; mv counter old; rm lock
        /bin/echo job >&8; setsid -w /bin/echo heir >&8; setsid -w /bin/echo server >&8 3>&-
    """
    command = ["flock", "lock", "su", "-s", "/bin/sh", "-c", script]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=here, start_new_session=True, **pipes) as job:
        job.stdout.readline()
        with paused(cluster.pid("client")), (there / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            (there / "counter").write_text("101")
        (here / "bystander").write_text("")
        check_that_the_user_learns_why(cluster, here / "lock", job.pid)
        errors = job.communicate(b"\n", timeout=120)[1].splitlines()
    assert len(errors) == 7, errors
    found = {path.name: path.read_text() for path in there.iterdir()}
    assert found == {"lock": "100", "counter": "101", "bystander": "", "log": "server\n"}


@pytest.mark.parametrize("size", [*rare(1000), 300_000])
def test_the_copy_is_stored_once_gzip_has_removed_the_original(cluster, other, size):
    set_grace(cluster, 0)
    here, there = cluster.mount / f"gzip{size}", other / f"gzip{size}"
    here.mkdir()
    (here / "file").write_bytes(DATA[:size])
    subprocess.run(["gzip", here / "file"], check=True, timeout=120)
    directory = os.open(here, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)
    with paused(cluster.pid("client")):
        assert gzip.decompress((there / "file.gz").read_bytes()) == DATA[:size]


@pytest.mark.acceptance
@pytest.mark.parametrize("removal", ["rm original", "mv copy original"])
def test_a_job_whose_copy_was_lost_keeps_the_original(cluster, other, removal):
    set_grace(cluster, 0)
    here, there = cluster.mount / removal, other / removal
    there.mkdir()
    for name, data in {"original": DATA[:300_000], "copy": b"", "unrelated": b""}.items():
        (there / name).write_bytes(data)
    command = ["sh", "-ec", f"dd if=original of=copy bs=1M conv=notrunc; echo; read go; {removal}"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=here, start_new_session=True, **pipes) as job:
        job.stdout.readline()
        with paused(cluster.pid("client")):
            assert not (there / "copy").read_bytes(), "the pause came too late"
            (there / "copy").write_bytes(b"replaced")
        (here / "unrelated").unlink()  # its flush finds the loss
        assert b"Input/output error" in job.communicate(b"\n", timeout=120)[1]
    assert (there / "original").read_bytes() == DATA[:300_000]


@pytest.mark.acceptance
def test_sqlite_cannot_undo_what_the_next_holder_of_its_lock_has_committed(cluster, other):
    set_grace(cluster, 0)
    beginnings = [
        f"pragma journal_mode={mode}; pragma synchronous={sync}; select * from t; {begin}"
        for mode in ("delete", "truncate", "persist", "wal")
        for sync in ("normal", "full")
        for begin in ("begin exclusive", "begin immediate", "begin exclusive; delete from t")
    ]
    (other / "sqlite").mkdir()
    names = [f"sqlite/{number}.db" for number in range(len(beginnings))]

    def execute(name, script):
        with contextlib.closing(sqlite3.connect(other / name, timeout=60)) as database:
            database.executescript(script)
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
            return database.execute("select * from t").fetchall()

    programs = []
    for name, beginning in zip(names, beginnings, strict=True):
        execute(name, "create table t as select 'old' as who")
        command = [sys.executable, "-c", TRANSACTION, cluster.mount / name, beginning]
        programs.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        programs[-1].stdout.readline()
    with paused(cluster.pid("client")), ThreadPoolExecutor(4) as threads:
        list(threads.map(execute, names, ["insert into t values ('next')"] * len(names)))
    for program in programs:
        program.communicate(b"\n", timeout=120)
    outcomes = {
        beginning: (bool(program.returncode), execute(name, ""))
        for name, beginning, program in zip(names, beginnings, programs, strict=True)
    }
    assert outcomes == dict.fromkeys(beginnings, (True, [("old",), ("next",)]))


DAEMON = """
import fcntl, os, sys
lock = open("lock")
fcntl.flock(lock, fcntl.LOCK_EX)
if os.fork():
    sys.exit()
os.setsid()
data = os.open("data", os.O_WRONLY)
print(flush=True)
input()
for change in (lambda: os.write(data, b"stale"), lambda: os.mkdir("new")):
    try:
        change()
    except OSError as error:
        print(error.errno)
"""


@pytest.mark.acceptance
@pytest.mark.parametrize("is_watched", [False, True], ids=["alone", "open_elsewhere"])
def test_a_daemon_is_stopped_with_the_lock_that_it_took_before_setsid(cluster, other, is_watched):
    set_grace(cluster, 0)
    here, there = cluster.mount / f"daemon{is_watched}", other / f"daemon{is_watched}"
    there.mkdir()
    for name in ("lock", "data"):
        (there / name).write_text("first")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    command = [sys.executable, "-c", DAEMON]
    with (
        (here / "lock").open() if is_watched else contextlib.nullcontext(),
        subprocess.Popen(command, cwd=here, start_new_session=True, **pipes) as daemon,
    ):
        daemon.stdout.readline()
        daemon.wait(120)
        with paused(cluster.pid("client")), (there / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
        (here / "bystander").write_text("")
        time.sleep(3 * ENDED_S)  # the mount notices that the locking session has ended
        errors = daemon.communicate(b"\n", timeout=120)[0].split()
    assert errors == [b"%d" % errno.EIO] * 2
    assert sorted(path.name for path in there.iterdir()) == ["bystander", "data", "lock"]
    assert (there / "data").read_text() == "first"


RELEASED_PAGE = """
import fcntl, mmap, os, signal, sys
with open("data", "r+b") as data, open("lock", "r+b") as lock:
    mapping = mmap.mmap(data.fileno(), 5)
    for _ in range(20):  # the last locks are granted locally
        fcntl.flock(lock, fcntl.LOCK_EX)
        mapping[:] = b"early"
        fcntl.flock(lock, fcntl.LOCK_UN)
    mapping.flush()
    fcntl.flock(lock, fcntl.LOCK_EX)
    mapping[:] = b"stale"
    fcntl.flock(lock, fcntl.LOCK_UN)
    os.kill(int(sys.argv[1]), int(sys.argv[2]))
    print(flush=True)
    input()
    mapping.flush()
"""


@pytest.mark.acceptance
@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["stall", "kill"])
def test_a_page_from_under_a_released_lock_does_not_overwrite_the_next_holder(
    cluster, other, number
):
    set_grace(cluster, 0 if number == signal.SIGSTOP else 45)
    here, there = cluster.mount / f"page{number}", other / f"page{number}"
    there.mkdir()
    for name in ("lock", "data"):
        (there / name).write_text("first")
    daemon = cluster.pid("client")
    command = [sys.executable, "-c", RELEASED_PAGE, str(daemon), str(int(number))]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=here, start_new_session=True, **pipes) as job:
        try:
            job.stdout.readline()
            with (there / "lock").open() as lock, (there / "data").open("r+b", 0) as data:
                fcntl.flock(lock, fcntl.LOCK_EX)
                seen = os.pread(data.fileno(), 5, 0)
                data.write(b"later")
                os.fsync(data.fileno())
        finally:
            if number == signal.SIGSTOP:
                os.kill(daemon, signal.SIGCONT)
        errors = job.communicate(b"\n", timeout=120)[1]
    assert (there / "data").read_bytes() == (here / "data").read_bytes() == b"later"
    assert seen == b"stale" or (number == signal.SIGSTOP and b"Input/output error" in errors)


@pytest.mark.acceptance
def test_pyfuse3_lists_the_name_of_a_file_that_a_silent_mount_is_writing(cluster, tmp_path):
    set_grace(cluster, 600)
    (cluster.mount / "listed").mkdir()
    with (
        cluster.mounted(tmp_path / "blind", "--binding", "pyfuse3") as mount,
        (cluster.mount / "listed/log").open("wb", 0) as log,
    ):
        (mount / "listed/other").write_bytes(b"")
        assert (mount / "listed/log").stat().st_size == 0
        log.write(b"unsynced")
        with ThreadPoolExecutor(1) as threads, paused(cluster.pid("client")):
            names = threads.submit(os.listdir, mount / "listed").result(60)
        assert sorted(names) == ["log", "other"]
        assert (mount / "listed/log").read_bytes() == b"unsynced"


@pytest.mark.acceptance
def test_a_mount_that_sees_no_locks_stops_sqlite_after_a_loss(cluster, other, tmp_path):
    set_grace(cluster, 0)
    client = tmp_path / "client"
    with cluster.mounted(tmp_path / "lockless", "--binding", "pyfuse3", directory=client) as mount:
        with contextlib.closing(sqlite3.connect(mount / "blind.db")) as database:
            database.executescript(
                "pragma journal_mode=wal; create table t as select 'old' as who;"
                "pragma synchronous=off; update t set who = 'lost'"
            )
            with paused(processes.running(client)), (other / "blind.db-wal").open("ab") as log:
                log.write(b"a conflicting change")
                log.flush()
                os.fsync(log.fileno())
            until(
                lambda: errno_of((mount / "blind.db-wal").read_bytes) == errno.EIO,
                seconds=30,
                what="the log is fenced",
            )
            for _ in range(2):
                with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
                    database.executescript("insert into t values ('later')")
        with contextlib.closing(sqlite3.connect(mount / "blind.db")) as database:
            assert database.execute("select * from t").fetchall() == [("old",)]


@pytest.mark.acceptance
def test_quota_set_names_the_silent_mount_for_which_it_waits(cluster, other):
    set_grace(cluster, 600)
    for name in ("limited", "elsewhere"):
        (other / name).mkdir()
    admin = ("--dir", cluster.state / "admin")
    command = [sys.executable, "-m", "cfs.cli.main", "quota", "set", other / "limited"]
    command += ["--bytes", "1M", *admin]
    (cluster.mount / "elsewhere/log").write_bytes(b"unsynced")
    with (
        paused(cluster.pid("client")),
        subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as setting,
    ):
        remedy = re.search("`cfs (admin sessions --end .*)`", setting.stderr.readline())
        cfs(*remedy[1].split(), *admin)
        assert setting.wait(120) == 0
    cfs("quota", "remove", other / "limited", *admin)
