import os
import signal
import socket
import subprocess
import sys

import pytest

from cfs.fs.gateway.fuse.kernel import keeper
from cfs.fs.node.daemons import daemons, keeper_of

SLEEPER = "import sys, time; print('up', flush=True); time.sleep(60)"


@pytest.mark.parametrize(
    "words",
    [
        ("--dir", "client", "mnt"),
        ("--dir=client", "./mnt"),
        ("mnt", "--subdir", "mnt", "--dir", "client"),
        ("--dir", "client", "--metrics", "127.0.0.1:9", "mnt"),
    ],
)
def test_a_daemon_is_found_however_its_paths_were_given(tmp_path, words):
    command = [sys.executable, "-c", SLEEPER, "mount", "--foreground", *words]
    process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE)
    try:
        assert process.stdout.readline() == b"up\n"
        (found,) = daemons(tmp_path / "mnt")
        assert (found.pid, found.directory) == (process.pid, tmp_path / "client")
        assert str(tmp_path / "mnt") in found.arguments
        assert ("127.0.0.1:9" in found.arguments) == ("--metrics" in words)
        assert not daemons(tmp_path / "client")
    finally:
        process.kill()
        process.wait()


def test_a_keeper_is_found_before_it_has_read_its_first_message(tmp_path):
    link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with link, theirs:
        command = keeper.command(theirs, os.getpid(), str(tmp_path), str(tmp_path))
        process = subprocess.Popen(command, pass_fds=[theirs.fileno()])
        try:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            assert keeper_of(tmp_path) is None
            socket.send_fds(link, [keeper.HOLD], [link.fileno()])
            assert keeper_of(tmp_path) == process.pid
        finally:
            process.kill()
            process.wait()
