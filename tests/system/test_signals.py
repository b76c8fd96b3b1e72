"""While the cluster is unresponsive, signals cause no EINTR and killed callers can exit."""

import fcntl
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from cfs.fs.meta.leases.leases import TERM_MS
from tests.system.cluster import until

WITH_TIMER = """
import os, signal, sys
os.chdir(sys.argv[1])
fd = os.open("f", os.O_RDWR | os.O_CREAT)
os.pwrite(fd, b"x" * 20000, 0)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, True)
signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
print("ready", flush=True)
sys.stdin.readline()
os.posix_fallocate(fd, 0, 300000)
os.fsync(fd)
os.mkdir("made")
os.rename("made", "moved")
os.rmdir("moved")
print("done", flush=True)
"""
WAITING = """
import fcntl, mmap, os, sys, threading
from tests.system.kernel_io import aio
fd = os.open(sys.argv[1], os.O_RDWR | os.O_DIRECT)
page = mmap.mmap(-1, 4096)
{before}
print("ready", flush=True)
sys.stdin.readline()
{wait}
"""
OLD = b"x" * 8192
LOCK = "fcntl.lockf(fd, fcntl.LOCK_EX)"
MAP = "mapping = mmap.mmap(fd, 8192); mapping[:3] = b'new'"
WAITS = {
    "listing": ("", "os.listdir(os.path.dirname(sys.argv[1]) + '/never listed')"),
    "direct read": ("", "os.preadv(fd, [page], 0)"),
    "direct write": ("", "os.pwrite(fd, page, 8192)"),
    "AIO": ("", "threading.Thread(target=aio, args=('read', fd, page, 0, 0)).start()"),
    "exit with a lock": (LOCK, "os._exit(0)"),
    "mapping": (MAP, "mapping.flush()"),
    "exit with a locked mapping": (f"{LOCK}; {MAP}", "os._exit(0)"),
}
"""For each kind of wait, a program's statements before and during an outage."""


def started(script, directory):
    process = subprocess.Popen(
        [sys.executable, "-c", script, directory],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[2],
    )
    assert process.stdout.readline() == "ready\n"
    return process


def test_a_timer_interrupts_no_operation_on_a_file(cluster, stopped):
    stop, resume = stopped
    process = started(WITH_TIMER, cluster.mount)
    try:
        stop()
        process.stdin.write("go\n")
        process.stdin.flush()
        time.sleep(4)  # twice the grace period for killed callers
        assert process.poll() is None
        resume()
        assert process.communicate(timeout=60)[0] == "done\n"
    finally:
        process.kill()
        process.wait()


def test_a_killed_process_exits_while_the_cluster_is_unresponsive(cluster, stopped, tmp_path):
    stop, resume = stopped
    (cluster.mount / "never listed").mkdir()
    processes = {}
    for name, (before, wait) in WAITS.items():
        (cluster.mount / name).write_bytes(OLD)
        processes[name] = started(WAITING.format(before=before, wait=wait), cluster.mount / name)
    survivor = started(
        WAITING.format(before="", wait=WAITS["direct read"][1]), cluster.mount / "AIO"
    )
    stop()
    time.sleep(TERM_MS / 1000)  # until the mount has stopped trusting its leases
    for process in (survivor, *processes.values()):
        process.stdin.write("go\n")
        process.stdin.flush()
    for name, process in processes.items():
        until(partial(_waits, process), seconds=20, what=f"{name} waits for the cluster")
        process.kill()
    for name, process in processes.items():
        until(lambda p=process: p.poll() is not None, seconds=30, what=f"{name} has ended")
    assert survivor.poll() is None
    resume()
    assert survivor.wait(timeout=60) == 0
    cluster.cfs("sync", cluster.mount)
    with cluster.mounted(tmp_path / "other") as other:
        for name, (before, _) in WAITS.items():
            with (other / name).open("r+b") as file:
                fcntl.lockf(file, fcntl.LOCK_EX)
                assert file.read() == (b"new" + OLD[3:] if MAP in before else OLD), name


def _waits(process):
    """Return whether a process waits in the kernel for the mount, or has already been released."""
    places = [path.read_text() for path in Path(f"/proc/{process.pid}/task").glob("*/wchan")]
    signs = ("fuse", "request_wait_answer", "read_events", "wait_bit", "wait_on_page")
    return process.poll() is not None or any(sign in place for sign in signs for place in places)
