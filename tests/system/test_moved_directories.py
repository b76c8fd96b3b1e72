"""A directory that another mount has moved to a new parent is usable there, without ESTALE."""

import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cfs.fs.gateway.fuse.kernel.signals import is_blocked
from tests.system.cluster import full, paused, run, until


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


def test_a_moved_directory_is_found_while_its_old_parent_is_busy(views):
    here, there = views
    stop = threading.Event()

    def churn():
        for _ in range(100_000):
            os.mkfifo(here / "todo/pipe")
            (here / "todo/pipe").unlink()
            if stop.is_set():
                break

    with ThreadPoolExecutor() as pool:
        churning = pool.submit(churn)
        try:
            for name in map(str, range(full(200, 5))):
                (here / "todo" / name).mkdir()
                ino = (here / "todo" / name).stat().st_ino
                (there / "todo" / name).rename(there / "doing" / name)
                assert (here / "doing" / name).stat().st_ino == ino
        finally:
            stop.set()
        churning.result()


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
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=here / "todo/job") as idle:
        (there / "todo").rename(there / "later")
        cwd = Path(f"/proc/{idle.pid}/cwd")
        until(lambda: cwd.readlink() == here / "later/job", seconds=30, what=cwd.readlink)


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
