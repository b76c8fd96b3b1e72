"""Tests that everything which reads about a process copes with a name that is not text."""

import os
import subprocess
import sys

import pytest

from cfs.fs.gateway.fuse.callers import read_thread
from cfs.fs.gateway.fuse.kernel.signals import is_killed
from cfs.fs.node import processes

RENAME = """
import os, sys
with open("/proc/self/comm", "wb") as name:
    name.write(os.fsencode(sys.argv[1]))
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("name", ["резервная".encode()[:15], b"a) Z 0 (", b"\rSigPnd: fff"])
def test_a_process_may_have_any_name(name):
    command = (sys.executable, "-I", "-S", "-c", RENAME, name)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert not is_killed(child.pid)
        assert read_thread(child.pid).uid == os.geteuid()
        assert processes.start_time(child.pid).isdigit()
        assert processes._parent(child.pid) == os.getpid()
