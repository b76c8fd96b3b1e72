"""While the cluster is unresponsive, signals cause no EINTR and killed callers can exit."""

import subprocess
import sys
import time
from pathlib import Path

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
import os, sys
print("ready", flush=True)
sys.stdin.readline()
os.listdir(sys.argv[1] + "/never listed")
"""


def started(script, directory):
    process = subprocess.Popen(
        [sys.executable, "-c", script, directory],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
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


def test_a_killed_process_exits_while_the_cluster_is_unresponsive(cluster, stopped):
    stop, _ = stopped
    (cluster.mount / "never listed").mkdir()
    process = started(WAITING, cluster.mount)
    stop()
    process.stdin.write("go\n")
    process.stdin.flush()
    until(lambda: _waits(process.pid), seconds=20, what="it waits for the cluster")
    process.kill()
    process.wait(timeout=20)


def _waits(pid):
    where = Path(f"/proc/{pid}/wchan").read_text()
    return "fuse" in where or where == "request_wait_answer"
