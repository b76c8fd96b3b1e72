"""A disk on each supported file system returns deleted space, also when it is completely full."""

import errno
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from cfs.fs.disk.real import RealDirectory
from cfs.fs.store.engine import FILES_EVERY
from cfs.fs.store.tidying import SPARE_FILES, Compactor, HolePuncher
from tests.system.cluster import run, until
from tests.unit.fs.store.rig import delete, make_put, read, store
from tests.unit.fs.store.test_dedupe import ref
from tests.unit.fs.store.test_large_disks import noise, open_real
from tests.unit.seeds import rare

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="loop devices need root")

BYTES = 600_000
COUNT = 60
FILE_BYTES = 10 * (BYTES + 4096)
DOOMED = [number for number in range(COUNT) if number % 4]


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def top(request, tmp_path):
    if not shutil.which(f"mkfs.{request.param}"):
        pytest.skip(f"mkfs.{request.param} is not installed")
    image, top = tmp_path / "image", tmp_path / request.param
    with image.open("wb") as file:
        file.truncate(320 << 20)
    top.mkdir()
    run(f"mkfs.{request.param}", "-q", image)
    if "unknown filesystem" in run("mount", "-o", "loop", image, top, check=False).stderr:
        pytest.skip(f"the kernel lacks {request.param}")
    try:
        yield top
    finally:
        run("umount", top)
        image.unlink()


def free(top):
    run("sync", "--file-system", top)
    space = os.statvfs(top)
    return space.f_bfree * space.f_frsize


def tidy(disk):
    """Run a disk's upkeep; return how many fragments it has written again."""
    disk.log.file_bytes_max = FILE_BYTES
    puncher, compactor, moved = HolePuncher(disk), Compactor(disk), 0
    for _ in range(COUNT):
        puncher.step()
        store(disk, *(moves := compactor.next_moves() or ()))
        moved += len(moves)
    disk.checkpoint()
    return moved


def fill(disk):
    disk.log.file_bytes_max = FILE_BYTES
    for first in range(0, COUNT, 10):
        store(disk, *(make_put(n, noise(n, BYTES)) for n in range(first, first + 10)))
    store(disk, make_put(COUNT + 1, noise(0, BYTES)))  # begins the next file


def assert_returned(top, before):
    wanted = before + 0.95 * len(DOOMED) * BYTES
    until(lambda: free(top) >= wanted, seconds=30, what="the space has returned")


def assert_intact(disk):
    assert all(read(disk, n) == noise(n, BYTES) for n in range(0, COUNT, 4))
    for _ in range(FILES_EVERY):
        disk.measure()
    assert not disk.current_warnings()


@pytest.mark.parametrize("options", ["-aX", *rare("-a")])
def test_deleted_space_returns_also_on_a_copy(top, options):
    with closing(open_real(top / "disk", 9)) as disk:
        fill(disk)
        before = free(top)
        delete(disk, *DOOMED)
        disk.checkpoint()
        assert_returned(top, before)
    with closing(open_real(top / "disk", 9)) as disk:
        assert tidy(disk) == 0
    run("rsync", options, f"{top}/disk/", top / "copy")
    before = free(top)
    with closing(open_real(top / "copy", 9)) as disk:
        assert tidy(disk) == (COUNT - len(DOOMED) if top.name == "btrfs" else 0)
        assert_returned(top, before)
        assert_intact(disk)


@pytest.mark.acceptance
def test_files_index_and_space_follow_the_data_after_twenty_fills(top):
    count, index_bytes, before = 400, [], free(top)
    for first in range(0, 20 * count, count):
        with closing(open_real(top / "disk", 9)) as disk:
            disk.log.file_bytes_max = FILE_BYTES
            for start in range(first, first + count, 100):  # a file each
                store(disk, *(make_put(n, noise(n, 50_000)) for n in range(start, start + 100)))
            disk.dedupe.publish([ref(n, n) for n in range(first, first + count)])
            disk.dedupe.flush(urgently=True)
            disk.checkpoint()
            delete(disk, *(n for n in range(first, first + count) if n % 100))
            tidy(disk)
        index_bytes.append(sum(file.stat().st_size for file in top.glob("disk/index/*")))
    kept = range(0, 20 * count, 100)
    assert len(list(top.glob("disk/*.volume"))) <= SPARE_FILES + 4 < len(kept)
    assert index_bytes[-1] <= 2 * index_bytes[0]
    wanted = before - 2 * len(kept) * 50_000
    until(lambda: free(top) >= wanted, seconds=30, what="the space has returned")
    with closing(open_real(top / "disk", 9)) as disk:
        assert all(read(disk, n) == noise(n, 50_000) for n in kept)


def test_a_disk_that_another_program_has_filled_opens_and_deletes(top):
    with closing(open_real(top / "disk", 9)) as disk:
        fill(disk)
    with (top / "ballast").open("wb") as file:
        for size in (1 << shift for shift in range(28, 11, -1) for _ in range(3)):
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    before = free(top)
    assert shutil.disk_usage(top).free < 2 << 20
    with closing(open_real(top / "disk", 9)) as disk:
        delete(disk, *DOOMED)
        disk.checkpoint()
        assert_returned(top, before)
        store(disk, make_put(COUNT, b"new"))
        disk.checkpoint()
        assert_intact(disk)


def test_the_directories_and_subvolumes_of_a_file_system_are_on_its_drive(top):
    loop = Path(run("findmnt", "-no", "SOURCE", top).stdout.strip()).name
    create = ("btrfs", "subvolume", "create") if top.name == "btrfs" else ("mkdir",)
    found = set()
    for name in "ab":
        run(*create, top / name)
        with closing(RealDirectory(top / name)) as disk:
            found.add((disk.device(), disk.drives().names, disk.disk_class()))
    ((device, drives, disk_class),) = found
    rotational = Path(f"/sys/block/{loop}/queue/rotational").read_text().strip()
    assert (drives, disk_class) == ({loop}, "hdd" if rotational == "1" else "ssd")
    assert device.startswith(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
