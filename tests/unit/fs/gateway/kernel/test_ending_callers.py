"""Tests which processes count as ending, on real processes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.fs.gateway.fuse.kernel.signals import THREADS_MAX, is_ending, process_of
from tests.system.cluster import until

PROGRAM = """
import sys, threading
def work():
    print(threading.get_native_id(), flush=True)
    sys.stdin.readline()
thread = threading.Thread(target=work)
thread.start()
thread.join()
sys.stdin.readline()
"""
NO_PID = 1 << 23


@pytest.mark.parametrize("is_killed", [False, True], ids=["exits", "is killed"])
def test_a_thread_that_has_exited_ends_with_its_process(*, is_killed: bool) -> None:
    command = (sys.executable, "-I", "-S", "-c", PROGRAM)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        thread = int(child.stdout.readline())
        assert process_of(thread) == child.pid
        assert not is_ending(thread)
        os.write(child.stdin.fileno(), b"\n")
        until(lambda: not Path(f"/proc/{thread}").exists(), seconds=30, what="it has exited")
        assert not is_ending(thread)
        assert not is_ending(child.pid)
        (child.kill if is_killed else child.stdin.close)()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # it stays, as if its exit waited
        assert is_ending(thread)
        assert is_ending(child.pid)
        for other in range(NO_PID, NO_PID + THREADS_MAX):
            assert not process_of(other)
        assert not is_ending(thread)


def test_no_kernel_thread_and_no_invisible_caller_is_ending() -> None:
    assert not any(map(is_ending, (0, 2, NO_PID)))
