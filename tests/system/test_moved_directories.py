"""A directory that another mount has moved to a new parent is usable there, without ESTALE."""

import contextlib
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cfs.fs.gateway.fuse.kernel.signals import is_blocked
from tests.system.cluster import cfs, full, paused, run, until


@pytest.fixture(scope="module")
def other(cluster):
    with cluster.mounted(cluster.mount.with_name("mover")) as mount:
        yield mount


@pytest.fixture
def views(cluster, other, request):
    here, there = (mount / request.node.name for mount in (cluster.mount, other))
    for name in ("todo", "doing", "done"):
        (here / name).mkdir(parents=True)
    return here, there


@pytest.mark.parametrize("target", ["done", "todo"])
def test_a_moved_directory_can_be_moved_again(views, target):
    here, there = views
    for finished in map(str, range(full(50, 2))):  # the kernel's retry races with the eviction
        (here / "todo/job/part").mkdir(parents=True)
        (there / "todo/job").rename(there / "doing/job")
        (here / "doing/job").rename(here / target / finished)
        assert (there / target / finished / "part").is_dir()


@contextlib.contextmanager
def opened(directory):
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def churned(directory, threads=1):
    """Keep creating and removing files in a directory."""
    stop = threading.Event()

    def churn(name):
        for _ in range(100_000):
            os.mkfifo(name, dir_fd=descriptor)
            os.unlink(name, dir_fd=descriptor)
            if stop.is_set():
                break

    with opened(directory) as descriptor, ThreadPoolExecutor(threads) as pool:
        churning = [pool.submit(churn, f"pipe{n}") for n in range(threads)]
        try:
            yield
        finally:
            stop.set()
    for each in churning:
        each.result()


@contextlib.contextmanager
def working_in(directory):
    """Yield the link in /proc to the working directory of an idle process."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=directory) as idle:
        yield Path(f"/proc/{idle.pid}/cwd")


def names_above(cwd):
    return [path.name for path in (cwd / "..").iterdir()]


def test_a_moved_directory_is_found_while_its_old_parent_is_busy(views):
    here, there = views
    with churned(here / "todo"):
        for name in map(str, range(full(200, 5))):
            (here / "todo" / name).mkdir()
            ino = (here / "todo" / name).stat().st_ino
            (there / "todo" / name).rename(there / "doing" / name)
            assert (here / "doing" / name).stat().st_ino == ino


@pytest.mark.parametrize("is_looked_up", [False, True])
def test_dot_dot_is_right_while_many_programs_keep_the_old_parent_locked(views, is_looked_up):
    here, there = views
    (here / "todo/job").mkdir()
    with working_in(here / "todo/job") as cwd, churned(here / "todo", threads=8):
        (there / "todo/job").rename(there / "doing/job")
        if is_looked_up:
            os.access(here / "doing/job", os.F_OK)  # the kernel may refuse this with ESTALE
        assert names_above(cwd) == ["job"]


def test_dot_dot_of_an_inherited_directory_is_right_after_a_refused_lookup(cluster, views):
    here, there = views
    (here / "todo/job").mkdir()
    with opened(here / "todo/job") as job:
        cfs("remount", cluster.mount)
        with churned(here / "todo", threads=8):
            (there / "todo/job").rename(there / "doing/job")
            os.access(here / "doing/job", os.F_OK)
        assert names_above(Path(f"/proc/self/fd/{job}")) == ["job"]


def test_a_remount_serves_the_lookups_that_calls_are_waiting_for(cluster, views):
    here, _ = views
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        for number in range(100):
            (here / f"done/{number}").mkdir()
        descriptors = [stack.enter_context(opened(path)) for path in (here / "done").iterdir()]
        cfs("remount", cluster.mount)  # the next use of each directory needs a lookup
        links = pool.submit(lambda: {os.fstat(each).st_nlink for each in descriptors})
        cfs("remount", cluster.mount, timeout=60)
        assert links.result() == {2}


def test_the_rename_of_a_moved_directory_with_an_open_file_succeeds_soon(views):
    here, there = views
    (here / "todo/job").mkdir()

    def is_renamed():
        with contextlib.suppress(OSError):  # its own lookup holds the rename lock
            return (here / "doing/job").rename(here / "done/job")

    with (here / "todo/job/file").open("wb"):
        (there / "todo/job").rename(there / "doing/job")
        until(is_renamed, seconds=30, what="the rename")
    assert (there / "done/job/file").exists()


def test_dot_dot_follows_a_move_beyond_the_longest_path(views):
    here, there = views
    (here / "todo/job").mkdir()
    descend = f"for _ in range(18): os.mkdir(n := {'x' * 250!r}); os.chdir(n)"
    move = f"import os\n{descend}\nos.rename({str(there / 'todo/job')!r}, 'deep')"
    with working_in(here / "todo/job") as cwd:
        run(sys.executable, "-c", move, cwd=there / "doing")
        assert names_above(cwd) == ["deep"]


def test_dot_dot_follows_in_a_bind_mount_that_outlasts_its_mount_point(cluster, views, tmp_path):
    _, there = views
    (there / "todo/job").mkdir()
    with cluster.mounted(cluster.mount.with_name("first")) as first, contextlib.ExitStack() as undo:
        run("mount", "--bind", first / there.name, tmp_path)
        undo.callback(run, "umount", "-il", tmp_path)
        cwd = undo.enter_context(working_in(tmp_path / "todo/job"))
        run("mount", "-t", "tmpfs", "cover", first)
        undo.callback(run, "umount", first)
        (there / "todo/job").rename(there / "doing/job")
        assert names_above(cwd) == ["job"]
        renamed = there.rename(there.with_name("renamed-bind"))
        (renamed / "doing/job").rename(renamed / "done/last")
        assert names_above(cwd) == ["last"]


def test_a_working_directory_follows_the_move(views):
    here, there = views
    (here / "todo/job").mkdir()
    script = 'mv "$2/todo/job" "$2/doing" && test -d "$1/doing/job" && touch made && env pwd -P'
    shown = subprocess.check_output(["sh", "-c", script, "sh", here, there], cwd=here / "todo/job")
    assert shown.decode() == f"{here}/doing/job\n"
    assert (there / "doing/job/made").exists()


@pytest.mark.parametrize("below", [".", "part"])
def test_dot_dot_is_right_immediately_after_another_mount_moves_a_directory(views, below):
    here, there = views
    (here / "todo/job/part").mkdir(parents=True)
    for parent in ("todo", "doing", "done"):
        (here / parent / "conf").write_text(parent + " ")
    script = """
        mv "$1/todo/job" "$1/doing"; cat "$2/conf"
        mv "$1/doing/job" "$1/done/renamed"; cat "$2/conf"; env pwd -P
    """
    up = ".." if below == "." else "../.."
    shown = run("sh", "-ec", script, "sh", there, up, cwd=here / "todo/job" / below).stdout
    assert shown == f"doing done {here / 'done/renamed' / below}\n"


def test_getcwd_follows_the_rename_of_an_ancestor_unprompted(views):
    here, there = views
    (here / "todo/job").mkdir()
    with working_in(here / "todo/job") as cwd:
        (there / "todo").rename(there / "later")
        until(lambda: cwd.readlink() == here / "later/job", seconds=30, what=cwd.readlink)


def test_getcwd_recovers_after_a_rename_that_was_undone(views):
    here, there = views
    with working_in(here / "todo") as cwd:
        (there / "todo").rename(there / "later")
        assert not (here / "todo").exists()
        (there / "later").rename(there / "todo")
        until(lambda: cwd.readlink() == here / "todo", seconds=30, what=cwd.readlink)


def test_a_caller_counts_as_blocked_by_a_lock_but_not_by_a_slow_daemon(cluster, views):
    threads = []

    def extend(fd):
        threads.append(threading.get_native_id())
        os.posix_fallocate(fd, 0, 1)  # takes the lock of the file before any request

    def one_is_blocked():
        return sorted(map(is_blocked, threads)) == [False, True]

    with (
        (views[0] / "file").open("wb") as file,
        ThreadPoolExecutor() as pool,
        paused(cluster.pid("client")),
    ):
        calls = [pool.submit(extend, file.fileno()) for _ in range(2)]
        time.sleep(0.5)
        until(one_is_blocked, seconds=10, what="one waits for the daemon, and one for its lock")
    assert [call.result() for call in calls] == [None, None]
