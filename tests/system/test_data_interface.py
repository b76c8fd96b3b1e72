"""Descriptors, mappings and locks behave as on ext4: on one mount, on two, and in an overlay."""

import fcntl
import hashlib
import mmap
import multiprocessing
import os
import random
import sqlite3
import struct
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import lmdb
import pytest

from cfs.fs.meta.shard.leader import LINGER_S
from tests.system import kernel_io
from tests.system.cluster import LENIENT, cfs, full, run, until
from tests.system.overlay import overlay
from tests.unit.seeds import rare

SEEDS = [0, *rare(*range(1, 6))]
STEPS = full(3000, 150)
FAULTY_STEPS = full(2000, 600)
SHARING_STEPS = full(1000, 40)
RACE_S = full(60, 1.5)


@pytest.fixture(scope="module")
def other(cluster):
    with cluster.mounted(cluster.mount.with_name("data2")) as mount:
        yield mount


@pytest.fixture
def views(cluster, other, request):
    (cluster.mount / request.node.name).mkdir()
    return cluster.mount / request.node.name, other / request.node.name


def exercise(local, directories, seed, *options, steps=STEPS):
    program = (sys.executable, "-m", "tests.system.data_interface", local, *directories)
    done = run(*program, "--seed", seed, "--steps", steps, *options, check=False, timeout=3600)
    last = "\n".join((local / "steps").read_text().splitlines()[-30:])
    assert done.stdout == "equal\n", f"exit {done.returncode}\n{last}\n{done.stderr}"


@pytest.mark.parametrize("seed", SEEDS)
def test_on_one_mount(views, tmp_path, seed):
    exercise(tmp_path, views[:1], seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_on_two_mounts(views, tmp_path, seed):
    exercise(tmp_path, views, 100 + seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_through_an_overlay(views, tmp_path, seed):
    (tmp_path / "lower").mkdir()
    with overlay(tmp_path / "lower", views[0], tmp_path / "merged") as merged:
        exercise(tmp_path, [merged], 200 + seed)


@pytest.mark.acceptance
@pytest.mark.parametrize("seed", range(full(3, 1)))
@pytest.mark.parametrize("layout", ["one", "two", "overlay"])
def test_with_stalls_and_crashes_of_the_daemons(cluster, views, tmp_path, layout, seed):
    clients = ("--client", cluster.join("data2"), "--client", cluster.state / "client")
    options = (300 + seed, *clients, "--faults", "stall", "crash")
    if layout != "overlay":
        exercise(
            tmp_path, views[::-1] if layout == "two" else views[1:], *options, steps=FAULTY_STEPS
        )
        return
    (tmp_path / "lower").mkdir()
    with overlay(tmp_path / "lower", views[1], tmp_path / "merged") as merged:
        exercise(tmp_path, [merged], *options, steps=FAULTY_STEPS)


@contextmanager
def repeating(*calls):
    """Call each function again and again in a process of its own."""

    def repeat(call):
        while True:
            call()

    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=repeat, args=(call,)) for call in calls]
    for process in processes:
        process.start()
    try:
        yield
        assert all(process.is_alive() for process in processes)
    finally:
        for process in processes:
            process.kill()
            process.join()


def counting():
    deadline, count = time.monotonic() + RACE_S, 0
    while time.monotonic() < deadline:
        count += 1
        yield count


def onlooker(directory):
    """Return a function that lists a directory, and looks at and into its files."""

    def look():
        for path in directory.iterdir():
            with suppress(FileNotFoundError):
                path.stat()
                with path.open("rb", buffering=0) as file:
                    file.read(1 << 16)
        time.sleep(0.02)

    return look


def check_sharers(here, there, local, seed, steps=SHARING_STEPS):
    def digest(directory):
        program = (sys.executable, "-m", "tests.system.sharers", directory)
        return run(*program, "--seed", seed, "--steps", steps, timeout=3600).stdout.strip()

    with repeating(onlooker(there)):
        assert digest(here) == (expected := digest(local))
    assert hashlib.sha256((there / "shared").read_bytes()).hexdigest() == expected


@pytest.mark.parametrize("seed", SEEDS[:3])
def test_processes_share_pages_beside_an_onlooker(views, tmp_path, seed):
    check_sharers(*views, tmp_path, seed)


@pytest.mark.acceptance
def test_processes_share_pages_through_pyfuse3(cluster, views, tmp_path):
    with cluster.mounted(cluster.mount.with_name("data3"), "--binding", "pyfuse3") as mount:
        check_sharers(mount / views[0].name, views[1], tmp_path, 0)


@pytest.mark.acceptance
def test_processes_share_pages_while_their_daemon_is_replaced(other, views, tmp_path):
    handovers = 0
    with ThreadPoolExecutor() as pool:
        sharing = pool.submit(check_sharers, *views[::-1], tmp_path, 0, steps=400)
        while not wait([sharing], timeout=1).done:
            cfs("remount", other)
            handovers += 1
    sharing.result()
    assert handovers


def transactions():
    """Yield the changes of one transaction after another, with all that is then committed."""
    model, choices = {}, random.Random(0)
    for count in counting():
        changes = {b"%04d" % choices.randrange(1000): b"%08d" % count * 60 for _ in range(20)}
        model |= changes
        yield changes, model


def test_lmdb_beside_an_onlooker(views):
    def read():
        with lmdb.open(str(views[0]), readonly=True) as opened:
            for _ in range(100):
                with opened.begin() as transaction:
                    assert all(len(value) == 480 for _, value in transaction.cursor())

    lmdb.open(str(views[0]), map_size=1 << 28).close()
    with repeating(read, onlooker(views[1])), lmdb.open(str(views[0]), 1 << 28) as database:
        for changes, model in transactions():
            with database.begin(write=True) as transaction:
                transaction.cursor().putmulti(changes.items())
            with database.begin() as transaction:
                assert dict(transaction.cursor()) == model
    with lmdb.open(str(views[1]), readonly=True, lock=False) as copy, copy.begin() as transaction:
        assert dict(transaction.cursor()) == model


@pytest.mark.parametrize("journal", ["wal", *rare("delete")])
def test_sqlite_with_a_mapping_beside_an_onlooker(views, journal):
    def connect(directory):
        database = sqlite3.connect(directory / "db", timeout=600)
        database.executescript("pragma mmap_size=100000000; pragma wal_autocheckpoint=50")
        return closing(database)

    def read():
        with connect(views[0]) as database:
            for _ in range(100):
                assert database.execute("pragma quick_check").fetchall() == [("ok",)]
                time.sleep(0.005)

    with connect(views[0]) as database:
        database.executescript(f"pragma journal_mode={journal}; create table t (k primary key, v)")
    with repeating(read, onlooker(views[1])), connect(views[0]) as database:
        for changes, model in transactions():
            with database:
                database.executemany("replace into t values (?, ?)", changes.items())
            assert dict(database.execute("select * from t")) == model
    with connect(views[1]) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert dict(database.execute("select * from t")) == model


@pytest.mark.parametrize("copy", ['cp "$0" "$1"', 'tar -SPc "$0" | tar -SPxO >"$1"'])
def test_a_copy_has_the_dirty_pages_of_a_sparse_file(views, tmp_path, copy):
    path, data = views[0] / "array", os.urandom(1 << 20)
    # Started first, because a fork and an exec would write the pages back.
    command = ("sh", "-c", f"read go; {copy}", path, tmp_path / "copy")
    with subprocess.Popen(command, stdin=subprocess.PIPE) as copier, path.open("w+b") as file:
        file.truncate(3 * len(data))
        with mmap.mmap(file.fileno(), 0) as view:
            view[len(data) : 2 * len(data)] = data
            assert os.fstat(file.fileno()).st_blocks * 512 >= len(data)
            copier.communicate(b"\n", timeout=120)
            assert (tmp_path / "copy").read_bytes() == view[:]
            assert os.lseek(file.fileno(), 0, os.SEEK_DATA) == len(data)
    until(
        lambda: path.stat().st_blocks * 512 == len(data), seconds=10 * LENIENT, what="exact blocks"
    )


def test_a_bind_mounted_file_outlives_its_name(cluster, views, tmp_path):
    """One file is replaced on this mount, and one, in another namespace, on the other mount."""
    for name in ("here", "there"):
        (views[0] / name).write_text(name)
        (tmp_path / name).touch()
    script = """
        mount --bind "$0" "$1"
        findmnt -rn -t fuse.cfs -o TARGET | grep -vxF "$1" | xargs -n 1 umount -ilcn
        echo; read go; cat "$1"
    """
    command = ("unshare", "-m", "sh", "-c", script, views[0] / "there", tmp_path / "there")
    daemon = Path(f"/proc/{cluster.pid('client')}/stat")

    def faults_of_ended_children():  # the daemon examines each new bind mount in a child
        return daemon.read_text().rpartition(") ")[2].split()[8]

    def until_examined(before):
        until(lambda: faults_of_ended_children() != before, seconds=60, what="the daemon looks")
        return faults_of_ended_children()

    faults = faults_of_ended_children()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        container.stdout.readline()
        faults = until_examined(faults)
        run("mount", "--bind", views[0] / "here", tmp_path / "here")
        try:
            until_examined(faults)
            run("sed", "-i", "s/.*/new/", views[0] / "here", views[1] / "there")
            time.sleep(LINGER_S + 2)
            assert (tmp_path / "here").read_text() == "here"
            assert container.communicate(b"\n", timeout=60)[0] == b"there"
        finally:
            run("umount", "-l", "-c", tmp_path / "here")


def test_a_store_through_a_mapping_survives_readers_on_both_mounts(views):
    here, there = (view / "file" for view in views)
    here.write_bytes(bytes(5000))
    with (
        here.open("r+b", buffering=0) as file,
        mmap.mmap(file.fileno(), 0) as view,
        repeating(lambda: os.pread(file.fileno(), 1, 0), there.stat),
    ):
        for count in counting():
            assert struct.unpack_from("Q", view, 4992) == (count - 1,)
            struct.pack_into("Q", view, 4992, count)
            if not count % 50:
                view.flush()


def test_a_polled_mapping_and_a_reader_follow_another_mounts_writes(views):
    here, there = (view / "file" for view in views)
    here.write_bytes(bytes(8))
    with (
        here.open("r+b", buffering=0) as file,
        there.open("r+b", buffering=0) as writer,
        mmap.mmap(file.fileno(), 0) as view,
        repeating(lambda: view[0], lambda: os.pread(file.fileno(), 1, 0)),
    ):
        for count in counting():
            for at in (0, 1000 * count):
                os.pwrite(writer.fileno(), struct.pack("Q", count), at)
            until(
                lambda n=count: struct.unpack("Q", view) == (n,),
                seconds=10 * LENIENT,
                what="a new page",
            )
            assert os.pread(file.fileno(), 9, 1000 * count) == struct.pack("Q", count)


def test_appends_with_a_flag_that_was_set_later_stay_whole(views):
    def append(mount):
        fd = os.open(views[mount] / "log", os.O_WRONLY | os.O_CREAT, 0o644)
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
        lines = [b"%d %d " % (mount, count) * 300 + b"\n" for count in range(full(2000, 60))]
        for line in lines:
            os.write(fd, line)
            time.sleep(0.002)
        os.close(fd)
        return lines

    with ThreadPoolExecutor() as pool:
        written = sorted(line for lines in pool.map(append, (0, 1)) for line in lines)
    for view in views:
        assert sorted((view / "log").read_bytes().splitlines(keepends=True)) == written


@pytest.mark.parametrize("flags", [0, os.RWF_DSYNC])
def test_the_parts_of_a_large_asynchronous_append_keep_their_order(views, flags):
    blocks = [os.urandom((1 + count % 2) * 2**20 + 4096) for count in range(full(20, 6))]
    fd = os.open(views[0] / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_DIRECT, 0o644)
    try:
        for block in blocks:
            assert kernel_io.aio("write", fd, bytearray(block), 0, flags) == len(block)
            (views[1] / "log").stat()  # the next append must wait for its lease
    finally:
        os.close(fd)
    with (views[1] / "log").open("rb") as file:
        assert [file.read(len(block)) == block for block in blocks] == [True] * len(blocks)


def test_a_failed_direct_write_does_not_cut_off_another_mounts_data(views):
    here, there = (view / "file" for view in views)
    fd = os.open(here, os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o644)
    try:
        there.write_bytes(b"theirs")
        with pytest.raises(OSError, match="too large"):
            os.pwrite(fd, b"x", 1 << 50)
    finally:
        os.close(fd)
    assert there.read_bytes() == b"theirs"
