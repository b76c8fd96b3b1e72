"""`cfs umount` and `cfs down` succeed when everything is stored, and only then."""

import contextlib
import errno
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from cfs.fs.gateway.fuse.attachment import device_of
from cfs.fs.node import processes
from tests.contract import offers
from tests.system.cluster import cfs, keeper_pid, run, until

WRITER = """
import itertools, sys
print("up", flush=True)
for number in itertools.count():
    try:
        with open(f"{sys.argv[1]}/{number}", "w") as file: file.write("text")
    except OSError as error:
        sys.exit(error.errno)
"""
MAPPER = """
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.write(file, b"original")
os.fsync(file)
mapping = mmap.mmap(file, 8)
mapping[:] = b"changed!"
print("up", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def client(cluster, tmp_path, request):
    """A separate mount for one test, as (mount point, the client's state directory)."""
    name = "".join(c if c.isalnum() else "-" for c in request.node.name[-30:])
    directory = tmp_path / "state" / "client"
    return cluster.second_mount(tmp_path / name, directory=directory), directory


@contextlib.contextmanager
def unmounting(client, strand, *args):
    """Start an unmount while writes are stuck on a suspended cluster; yield its future."""
    point, _ = client
    workdir = point / f"of {point.parent.name}"
    workdir.mkdir()
    with (workdir / "file").open("wb", buffering=0) as file:

        def prepare():
            os.pwrite(file.fileno(), b"x", 0)
            file.truncate(0)
            os.fsync(file.fileno())
            os.statvfs(workdir)  # caches the free space for the following write

        cfs("sync", workdir)
        strand(prepare, lambda: os.pwrite(file.fileno(), b"written late", 0))
    with ThreadPoolExecutor() as pool:
        future = pool.submit(cfs, *args, check=False)
        until(lambda: device_of(str(point)) is None, seconds=30, what=f"{point} is still mounted")
        yield future


@pytest.mark.parametrize("command", ["umount", "down"])
def test_lost_unstored_data_is_reported(client, stopped, strand, command):
    point, directory = client
    _, resume = stopped
    pid = processes.running(directory)
    args = {"umount": (point,), "down": ("--state", directory.parent, "--json")}
    with unmounting(client, strand, command, *args[command]) as future:
        os.kill(pid, signal.SIGTERM)  # SIGTERM must not discard unstored data
        os.kill(pid, signal.SIGKILL)
        done = future.result(30)
        resume()
    assert done.returncode == 1, done
    assert "some data written" in done.stderr
    assert "its process was killed" in done.stderr
    if command == "down":
        offers.check_answers("cfs down", done.stdout)


def test_forced_unmount_names_lost_files(client, stopped, strand):
    point, directory = client
    _, resume = stopped
    with unmounting(client, strand, "umount", "--force", point) as future:
        done = future.result(60)
        resume()
    assert done.returncode == 1, done
    assert f"Discarded: 12 B of 1 file ({point}/of {point.parent.name}/file)" in done.stderr
    assert processes.running(directory) is None
    assert b"written late" in saved_files(directory)


def saved_files(directory):
    """Return the contents of the files in a client's archives."""
    archives = sorted(directory.glob("lost+found/*"))
    return [run("tar", "-xOf", archive).stdout.encode() for archive in archives]


@pytest.mark.parametrize("is_reachable", [True, False])
def test_forced_unmount_stores_or_saves_a_changed_mapping(cluster, client, stopped, is_reachable):
    (point, directory), (stop, resume) = client, stopped
    name = f"mapped {is_reachable}"
    with subprocess.Popen(
        [sys.executable, "-c", MAPPER, point / name], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as program:
        assert program.stdout.readline()
        if not is_reachable:
            stop()
        done = cfs("umount", "--force", point, check=False)
        resume()
    assert done.returncode == (not is_reachable), done
    assert saved_files(directory) == ([] if is_reachable else [b"changed!"])
    if is_reachable:
        assert (cluster.mount / name).read_bytes() == b"changed!"


@pytest.mark.acceptance
def test_a_shutdown_in_an_outage_saves_a_changed_mapping(client, stopped):
    (point, directory), (stop, resume) = client, stopped
    command = [sys.executable, "-c", MAPPER, point / "mapped at a shutdown"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout.readline()
        stop()
        os.kill(processes.running(directory), signal.SIGTERM)
        until(lambda: list(directory.glob("lost+found/*.tar")), seconds=80, what="the copy")
        assert saved_files(directory) == [b"changed!"]
        resume()
        until(lambda: not processes.running(directory), seconds=120, what="the daemon ends")
    assert saved_files(directory) == []


def test_a_silent_cluster_gets_everything_once_it_answers(cluster, client, stopped, strand):
    _, resume = stopped
    with unmounting(client, strand, "umount", client[0]) as future:
        assert not future.done()
        os.kill(processes.running(client[1]), signal.SIGTERM)  # as at a shutdown
        resume()
        done = future.result(60)
    assert done.returncode == 0, done
    assert (cluster.mount / f"of {client[0].parent.name}" / "file").read_text() == "written late"


def end_permanently(client, number):
    """Signal a mount's keeper and its daemon, so that no other daemon takes over."""
    point, directory = client
    for pid in (keeper_pid(point), processes.running(directory)):
        os.kill(pid, number)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_no_writes_reach_the_directory_below_a_dead_mount(client, number):
    """Programs get errors on a dead mount until it is mounted again or unmounted."""
    point, directory = client
    args = [sys.executable, "-c", WRITER, point]
    with subprocess.Popen(args, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline() == b"up\n"
        until((point / "3").exists, seconds=30, what="nothing is written")
        run("sync", point / "3")  # a killed client may lose what was not synced
        end_permanently(client, number)
        assert writer.wait(30) in {errno.ENOTCONN, errno.ECONNABORTED}
    until(lambda: processes.running(directory) is None, seconds=30, what="the daemon stays")
    assert "not connected" in run("touch", point / "later", check=False).stderr
    cfs("mount", "--dir", directory, point)
    names = {entry.name for entry in point.iterdir()}
    assert "3" in names
    assert "later" not in names
    end_permanently(client, number)
    done = cfs("umount", point, check=False)
    if number == signal.SIGTERM:
        assert done.returncode == 0, done  # it had stored everything
    else:
        assert done.returncode == 1, done
        assert "gone already" in done.stderr
    assert device_of(str(point)) is None
    assert not any(point.iterdir())


def test_a_mount_point_may_be_named_from_beside_it(client, monkeypatch):
    point, _ = client
    beside = point.parent / "beside"
    beside.mkdir()
    monkeypatch.chdir(beside)
    cfs("umount", f"../{point.name}")
    assert not os.path.ismount(point)


def test_access_times_outlive_the_mount(client):
    """With relatime the first read after a change updates atime; with `--noatime` none does."""
    point, directory = client
    file, link = point / "read", point / "link"
    file.write_text("text")
    link.symlink_to("read")
    created = file.stat().st_atime_ns
    file.read_text()
    read = [file.stat().st_atime_ns, link.lstat().st_atime_ns, file.stat().st_ctime_ns]
    assert created < read[0]
    flags = {"--noatime": os.ST_NOATIME, "--read-only": os.ST_RDONLY, "--binding=pyfuse3": 0}
    for option, flag in flags.items():
        cfs("umount", point)
        cfs("mount", option, "--dir", directory, point)
        if flag:
            assert os.statvfs(point).f_flag & flag
            file.read_text()
        assert [file.stat().st_atime_ns, link.lstat().st_atime_ns, file.stat().st_ctime_ns] == read
