"""The external suites fsx and pjdfstest, which `make suites` installs from crates.io."""

import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from tests.system.cluster import cfs, full, run

pytestmark = pytest.mark.acceptance

FILES = (400_000, 400_000, 4_000_000, 4_000_000)
"""The largest size of each fsx process's file. Only large files are lent to the native engine."""
OPERATIONS = full(100_000, 4_000)
LIMIT_S = full(3600, 600)

FSX = """
flen = {size}
opsize.min = 1  # fsx would take the EINVAL of an empty posix_fallocate for a failure

[weights]
read = 10
write = 10
mapread = 10
mapwrite = 10
truncate = 5
posix_fallocate = 5
punch_hole = 5
copy_file_range = 5
sendfile = 2
close_open = 1
invalidate = 1
posix_fadvise = 1
fsync = 1
fdatasync = 1
"""

PJDFSTEST = """
features = { posix_fallocate = {}, rename_ctime = {}, utime_now = {}, utimensat = {} }
settings = { naptime = 0.02 }
dummy_auth = { entries = [["nobody", "nogroup"], ["daemon", "daemon"]] }
"""


def _installed(name):
    path = Path(sys.executable).with_name(name)
    if not path.exists():
        pytest.skip(f"needs {name}, which 'make suites' installs")
    return path


@pytest.fixture
def other(cluster, tmp_path):
    """A second mount, removed after the test so that a later mount can be the only client."""
    with cluster.mounted(tmp_path / "other") as mount:
        yield mount


@pytest.fixture
def alone(cluster):
    """The test cluster, with one `--exclusive` mount that locks out all other clients."""
    client = cluster.state / "client"
    cfs("umount", cluster.mount)
    cfs("mount", "--exclusive", "--dir", client, cluster.mount)
    yield cluster
    cfs("umount", cluster.mount)
    cfs("mount", "--dir", client, cluster.mount)


def fsx(directory, logs):
    """Run concurrent fsx processes in `directory`, one per file; each verifies its reads."""
    options = (_installed("fsx"), "-N", str(OPERATIONS // len(FILES)), "-P", logs)
    directory.mkdir()
    outputs = [logs / f"{number}.log" for number in range(len(FILES))]
    running = []
    try:
        for number, size in enumerate(FILES):
            settings = logs / f"{number}.toml"
            settings.write_text(FSX.format(size=size))
            command = [*options, "-f", settings, "-S", str(number + 1), directory / str(number)]
            with outputs[number].open("wb") as log:
                running.append(subprocess.Popen(command, stdout=log, stderr=log))
        codes = [process.wait(LIMIT_S) for process in running]
    finally:
        for process in running:
            process.kill()
            process.wait()
    ends = [output.read_text(errors="replace")[-2_000:] for output in outputs]
    assert codes == [0] * len(FILES), ends
    assert all("All operations completed A-OK" in end for end in ends), ends


def test_fsx_while_another_mount_reads(cluster, other, tmp_path):
    directory, remote = cluster.mount / "fsx", other / "fsx"
    ended, reads = threading.Event(), []

    def read():
        while not ended.wait(1):
            reads.append(sum(len(path.read_bytes()) for path in remote.glob("*")))

    reader = threading.Thread(target=read)
    reader.start()
    try:
        fsx(directory, tmp_path)
    finally:
        ended.set()
        reader.join()
    assert any(reads)
    for path in directory.iterdir():
        assert (remote / path.name).read_bytes() == path.read_bytes()


def test_fsx_on_an_exclusive_mount(alone, tmp_path):
    fsx(alone.mount / "exclusive", tmp_path)


def test_pjdfstest(cluster, tmp_path):
    program, settings = _installed("pjdfstest"), tmp_path / "pjdfstest.toml"
    settings.write_text(PJDFSTEST)
    cfs("trash", "keep", "1d", "--dir", cluster.state / "admin")
    # The suite binds sockets, whose paths must be short, and works as other users.
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as short,
        cluster.mounted(Path(short), name="pjdfstest") as mount,
    ):
        options = ("--configuration-file", settings, "--path", mount, "--secondary-fs", tmp_path)
        done = run(program, *options, check=False, timeout=LIMIT_S)
    assert done.returncode == 0, done.stdout
    # It skips the tests that remount the file system, and the one that needs a known LINK_MAX.
    assert "14 skipped, 384 passed" in done.stdout, done.stdout
