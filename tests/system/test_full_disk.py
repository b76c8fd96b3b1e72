"""On full disks, writes fail up front with ENOSPC and all other operations keep working."""

import errno
import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.system.cluster import LENIENT, Cluster, cfs, full, until
from tests.system.nodes import configure, remount, runs, stop, storage_status

MIB = 1 << 20
SMALL_BYTES = full(400, 44) * MIB
OTHER_BYTES = full(800, 144) * MIB
"""When the small disk is full, half of the files may still be buffered, and need two replicas."""
META_BYTES = 96 * MIB
RESERVE_BYTES = 8 * MIB
FULL_BELOW_BYTES = RESERVE_BYTES + 4 * MIB
FILE_BYTES = full(16, 3) * MIB
FILES_MAX = 2 * (SMALL_BYTES + OTHER_BYTES) // FILE_BYTES
REFUSAL_S = 3 + 1 * LENIENT
"""A write that follows others first waits up to 3 s for free-space statistics that include them."""


class Image:
    """A loop-mounted ext4 image."""

    def __init__(self, path: Path, size: int):
        self.path = path
        self.mount = path.with_suffix(".mnt")
        self.mount.mkdir()
        with path.open("wb") as file:
            file.truncate(size)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", path], check=True, timeout=60)
        command = ["mount", "-o", "loop", path, self.mount]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        if done.returncode:
            pytest.skip(f"no loop device is available: {done.stderr.strip()}")

    def fill(self):
        """Allocate all free blocks to a filler file and return its path."""
        filler = self.mount / "filler"
        with filler.open("ab", buffering=0) as file:
            write_until_full(file, MIB, 1 << 20)
            write_until_full(file, 4096, 1 << 20)
        return filler

    def remove(self):
        """Unmount, which detaches the loop device, too."""
        subprocess.run(["umount", "-l", self.mount], check=False, capture_output=True, timeout=60)


def write_until_full(file, size, count_max):
    """Write until ENOSPC and return how many seconds the failing write took."""
    for _ in range(count_max):
        began = time.monotonic()
        try:
            file.write(os.urandom(size))
        except OSError as error:
            assert error.errno == errno.ENOSPC  # noqa: PT017 - it ends a loop
            return time.monotonic() - began
    raise AssertionError(f"{count_max} pieces of {size} bytes fit")


def move(directory, other):
    """Move a directory to another file system, leaving a symbolic link in its place."""
    shutil.copytree(directory, other)
    shutil.rmtree(directory)
    directory.symlink_to(other)


@pytest.fixture(scope="module")
def images():
    """The small disk images that the disk-full tests fill, by node name."""
    return {}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, images):
    """A test cluster with small, easily filled disks on all storage nodes and one metadata node."""
    base = tmp_path_factory.mktemp("full")
    instance = Cluster(base / "state", base / "mnt")
    sizes = {"storage1": SMALL_BYTES, "storage2": OTHER_BYTES, "storage3": OTHER_BYTES}
    try:
        instance.up()
        stop(instance, *sizes, "meta3")
        for name, size in {**sizes, "meta3": META_BYTES}.items():
            images[name] = Image(base / name, size)
            for part in ("wal", "state") if name == "meta3" else ("disk",):
                move(instance.state / name / part, images[name].mount / part)
            if name in sizes:
                configure(instance, name, "storage", reserve_bytes=RESERVE_BYTES)
        instance.up()
        instance.settle()
        yield instance
    finally:
        instance.down()
        for image in images.values():
            image.remove()
        if not os.path.ismount(instance.mount):
            shutil.rmtree(base, ignore_errors=True)


@pytest.fixture(scope="module")
def written():
    """The numbered test files that were written without ENOSPC, as the keys of a dict."""
    return {}


def content_of(number):
    return random.Random(number).randbytes(FILE_BYTES)


def add(cluster, written):
    """Write one more file, syncing every second one; return False on ENOSPC."""
    number = max(written, default=0) + 1
    path = cluster.mount / f"file-{number}"
    content = content_of(number)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        for at in range(0, FILE_BYTES, 128 << 10):
            began = time.monotonic()
            try:
                assert os.write(descriptor, content[at : at + (128 << 10)]) == 128 << 10
            except OSError as error:
                assert error.errno == errno.ENOSPC  # noqa: PT017 - anything else is raised below
                assert time.monotonic() - began < REFUSAL_S
                break
        else:
            if number % 2:
                os.fsync(descriptor)  # space for accepted writes is reserved
            written[number] = None
    finally:
        os.close(descriptor)
    if number not in written:
        path.unlink()
        return False
    return True


def assert_all_there(cluster, written):
    for number in written:
        assert (cluster.mount / f"file-{number}").read_bytes() == content_of(number), number


def test_with_one_disk_full_writes_go_on_and_the_status_warns(cluster, images, written):
    # The status lags by a heartbeat, in which a fast writer would fill the other disks too.
    for _ in range(FILES_MAX):
        if shutil.disk_usage(images["storage1"].mount).free < FULL_BELOW_BYTES:
            break
        assert add(cluster, written), "ENOSPC although all domains have free space"
    for _ in range(3):
        assert add(cluster, written), "ENOSPC although two of three domains have free space"
    until(
        lambda: storage_status(cluster.status(), "storage1")["full"],
        seconds=10 * LENIENT,
        what="the status shows the full disk",
    )
    status = cluster.status()
    assert any("storage1 is full" in problem for problem in status["problems"])
    assert status["health"] == "degraded"
    for _ in range(3):
        assert add(cluster, written)
    os.sync()
    assert_all_there(cluster, written)
    assert not storage_status(cluster.status(), "storage2")["full"]


def test_with_all_disks_full_writes_fail_and_no_accepted_data_is_lost(cluster, written):
    for _ in range(FILES_MAX):
        if not add(cluster, written):
            break
    else:
        pytest.fail(f"{len(written)} files of {FILE_BYTES} bytes fit on small disks")
    # more than once, and in small pieces
    assert not add(cluster, written)
    with (cluster.mount / "more").open("wb", buffering=0) as file:
        assert write_until_full(file, MIB, 64 * FILE_BYTES // MIB) < REFUSAL_S
    (cluster.mount / "more").unlink()
    assert_all_there(cluster, written)
    remount(cluster)
    assert_all_there(cluster, written)
    assert all(runs(cluster, name) for name in cluster.nodes() if name != "admin")


def test_after_deletes_writes_work_again_without_a_restart(cluster, written):
    pids = {name: cluster.pid(name) for name in cluster.nodes("storage")}
    for number in list(written)[::2]:
        (cluster.mount / f"file-{number}").unlink()
        del written[number]
    until(lambda: add(cluster, written), seconds=60 * LENIENT, what="there is space again")
    for _ in range(3):
        until(lambda: add(cluster, written), seconds=60 * LENIENT, what="there is more space")
    remount(cluster)
    assert_all_there(cluster, written)
    assert pids == {name: cluster.pid(name) for name in pids}


@pytest.mark.acceptance
def test_a_metadata_node_with_a_full_disk_steps_down_and_recovers_when_space_is_freed(
    cluster, images
):
    filler = images["meta3"].fill()
    paths = []

    def work():
        """Fill a metadata node's disk again, then create more files to use up any spare space.

        The node's files and ext4 may still have some.
        """
        images["meta3"].fill()
        for number in range(len(paths), len(paths) + full(3000, 200)):
            path = cluster.mount / f"name-{number}"
            path.write_bytes(b"%d" % number)
            paths.append(path)
            if number % 50 == 0:
                descriptor = os.open(cluster.mount, os.O_RDONLY)
                os.fsync(descriptor)
                os.close(descriptor)
        return _reported_full(cluster)

    until(
        work,
        seconds=60 * LENIENT,
        what=lambda: f"the full disk is reported: {cluster.status()['problems']}",
    )
    remount(cluster)
    for number, path in enumerate(paths):
        assert path.read_bytes() == b"%d" % number
    assert runs(cluster, "meta3")
    filler.unlink()
    until(lambda: not _reported_full(cluster), seconds=60 * LENIENT, what="meta3 has free space")
    until(lambda: _is_in(cluster, "meta3"), seconds=60 * LENIENT, what="meta3 has caught up")
    cfs("umount", cluster.mount)
    cluster.kill("meta1")  # the quorum now depends on the node that was full
    cfs("mount", "--dir", cluster.state / "client", cluster.mount)
    for number, path in enumerate(paths):
        assert path.read_bytes() == b"%d" % number


@pytest.mark.acceptance
def test_with_all_metadata_disks_full_writes_are_refused_and_deletions_work(tmp_path):
    instance = Cluster(tmp_path / "state", tmp_path / "mnt")
    options = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1, "--groups", 16)
    image = Image(tmp_path / "meta", META_BYTES)
    accepted = []

    def add_files():
        """Create small files; return how long a write took to fail with ENOSPC, or None."""
        for _ in range(50):
            path, began = instance.mount / f"name-{len(accepted)}", time.monotonic()
            try:
                path.write_bytes(path.name.encode())
            except OSError as error:
                assert error.errno == errno.ENOSPC  # noqa: PT017 - it ends a loop
                return time.monotonic() - began
            accepted.append(path)
        return None

    try:
        instance.up(*options)
        stop(instance, "meta1")
        for part in ("wal", "state"):
            move(instance.state / "meta1" / part, image.mount / part)
        instance.up(*options)
        assert add_files() is None
        filler = image.fill()
        assert until(add_files, seconds=10 * LENIENT, what="a write is refused") < 1 * LENIENT
        until(
            lambda: any("meta1 is full" in problem for problem in instance.status()["problems"]),
            seconds=10 * LENIENT,
            what="the status names the disk",
        )
        for _ in range(25):
            accepted.pop(0).unlink()
            image.fill()  # the other program takes whatever becomes free
        cfs("umount", instance.mount)
        instance.kill("meta1")
        until(lambda: not runs(instance, "meta1"), seconds=30, what="meta1 has ended")
        image.fill()
        instance.up(*options)
        accepted.pop(0).unlink()
        assert not (instance.mount / "name-0").exists()
        assert [path.read_text() for path in accepted] == [path.name for path in accepted]
        filler.unlink()
        until(lambda: add_files() is None, seconds=10 * LENIENT, what="writes work again")
    finally:
        instance.down()
        image.remove()


def _reported_full(cluster):
    """Return whether the status shows node meta3 with a full disk and leading no Raft group."""
    status = cluster.status()
    if not any("disk of metadata node meta3 is full" in p for p in status["problems"]):
        return False
    node = next(n for n in status["nodes"] if n["name"] == "meta3")
    return all(g["role"] != "leader" for g in node["heartbeat"]["groups"])


def _is_in(cluster, name):
    node = next(n for n in cluster.status()["nodes"] if n["name"] == name)
    groups = (node["heartbeat"] or {"groups": ()})["groups"]
    return node["state"] == "in" and groups and all(g["applied"] == g["committed"] for g in groups)
