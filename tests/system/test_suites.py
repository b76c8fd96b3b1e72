"""External test suites, run if an environment variable points to a local build.

CFS_FSX=/path/of/fsx            xfstests: ltp/fsx.c
CFS_PJDFSTEST=/path/of/source   pjdfstest, with its program made
CFS_FULL_SIZE=1                 a million operations of fsx, not 4,000
"""

import os
import subprocess
import threading
from pathlib import Path

import pytest

from tests.system.cluster import cfs, full, run

VARIANTS = ((), (), ("-l", "4000000"), ("-l", "4000000", "-Z", "-r", "4096", "-w", "4096"))
"""Further options of each fsx process. Only large files are lent to the native engine."""
FILES = len(VARIANTS)
OPERATIONS = full(1_000_000, 4_000)
LIMIT_S = full(3 * 3600, 600)


def _suite(variable):
    path = os.environ.get(variable)
    return pytest.param(path, marks=pytest.mark.skipif(not path, reason=f"{variable} is not set"))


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


def fsx(program, directory, logs):
    """Run concurrent fsx processes in `directory`, one per file; each verifies its reads."""
    directory.mkdir()
    options = (
        "-C",
        "-I",
        "-p",
        5_000,
        "-N",
        OPERATIONS // FILES,
        "-l",
        400_000,
        "-o",
        65_536,
        "-P",
        logs,
    )
    args = [str(word) for word in (program, *options)]
    outputs = [logs / f"{number}.log" for number in range(FILES)]
    running = []
    try:
        for number, output in enumerate(outputs):
            with output.open("wb") as log:
                command = [*args, *VARIANTS[number], "-S", str(number + 1), directory / str(number)]
                running.append(subprocess.Popen(command, stdout=log, stderr=log))
        codes = [process.wait(LIMIT_S) for process in running]
    finally:
        for process in running:
            process.kill()
            process.wait()
    ends = [output.read_text(errors="replace")[-2_000:] for output in outputs]
    assert codes == [0] * FILES, ends
    assert all("All" in end and "completed A-OK" in end for end in ends), ends


@pytest.mark.parametrize("program", [_suite("CFS_FSX")])
def test_fsx_while_another_mount_reads(cluster, other, tmp_path, program):
    directory, remote = cluster.mount / "fsx", other / "fsx"
    ended, reads = threading.Event(), []

    def read():
        while not ended.wait(1):
            reads.append(sum(len(path.read_bytes()) for path in remote.glob("*")))

    reader = threading.Thread(target=read)
    reader.start()
    try:
        fsx(program, directory, tmp_path)
    finally:
        ended.set()
        reader.join()
    assert any(reads)
    for path in directory.iterdir():
        assert (remote / path.name).read_bytes() == path.read_bytes()


@pytest.mark.parametrize("program", [_suite("CFS_FSX")])
def test_fsx_on_an_exclusive_mount(alone, tmp_path, program):
    fsx(program, alone.mount / "exclusive", tmp_path)


@pytest.mark.parametrize("source", [_suite("CFS_PJDFSTEST")])
def test_pjdfstest(cluster, source):
    cfs("trash", "keep", "1d", "--dir", cluster.state / "admin")
    directory = cluster.mount / "pjdfstest"
    directory.mkdir()
    done = run("prove", "-r", Path(source, "tests"), check=False, timeout=LIMIT_S, cwd=directory)
    print(done.stdout[-2_000:])
    assert done.returncode == 0, done.stdout + done.stderr
