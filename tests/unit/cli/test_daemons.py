import subprocess
import sys

import pytest

from cfs.fs.node.daemons import daemons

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
