"""The drives under a directory, on copies of the layout of sysfs and on real file systems.

`tests/guests/test_kernel_drives.py` checks the other kinds of block devices in a real kernel.
"""

import itertools
import os
import random

import pytest

from cfs.core.place.drives import devices
from cfs.fs.disk import media
from cfs.fs.disk.media import FileSystem

BLOCKS = {
    "sda": "8:0",
    "sda/sda1": "8:1",
    "sdb": "8:16",
    "sdb/sdb1": "8:17",
    "sdc": "8:32",
    "md0": "9:0",
    "dm-0": "253:0",
    "zd0": "230:0",
    "nvme0/nvme0n1": "259:0",
    "nvme0/nvme0n1/nvme0n1p1": "259:1",
    "nvme-subsys1/nvme1n2": "259:2",
    "nvme2/nvme2n2": "259:3",
    "nvme3/nvme3n2": "259:4",
}
FILES = {
    "sys/devices/nvme0/transport": "pcie",
    "sys/devices/nvme-subsys1/nvme1/transport": "pcie",
    "sys/devices/nvme2/transport": "pcie",
    "sys/devices/nvme2/model": "nvme_card-pd",
    "sys/devices/nvme3/transport": "tcp",
    "run/udev/data/b8:17": "E:ID_FS_TYPE=zfs_member\nE:ID_FS_LABEL=tank",
    "run/udev/data/b259:1": "E:ID_FS_TYPE=zfs_member\nE:ID_FS_LABEL=tank",
    "run/udev/data/b8:32": "E:ID_FS_TYPE=ext4\nE:ID_FS_LABEL=tank",
    "run/udev/data/b230:0": "S:zvol/tank/volume",
    "proc/self/mountinfo": "30 1 0:40 / /a rw shared:1 - zfs tank/a rw\n"
    "31 1 0:41 / /b rw - zfs tank/b/c rw\n"
    "32 1 0:42 / /c rw - zfs hidden/a rw\n"
    "33 1 0:43 / /d rw - nfs4 server:/export rw\n"
    "34 1 0:44 / /e rw - tmpfs  rw",
}
LINKS = {
    "sys/devices/md0/slaves/sda1": "sda/sda1",
    "sys/devices/md0/slaves/sdc": "sdc",
    "sys/devices/dm-0/slaves/md0": "md0",
    "sys/fs/btrfs/uuid/devices/dm-0": "dm-0",
    "sys/fs/btrfs/uuid/devices/nvme0n1p1": "nvme0/nvme0n1/nvme0n1p1",
}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root, files, links = tmp_path_factory.mktemp("root"), dict(FILES), dict(LINKS)
    for block, number in BLOCKS.items():
        parent = block.rpartition("/")[0]
        files[f"sys/devices/{block}/dev"], links[f"sys/dev/block/{number}"] = number, block
        if parent in BLOCKS:
            files[f"sys/devices/{block}/partition"] = "1"
        else:
            files[f"sys/devices/{block}/queue/rotational"] = str(int("nvme" not in block))
            links[f"sys/devices/{block}/device"] = parent
    for name in (*files, *links):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (root / name).write_text(f"{text}\n")
    for name, target in links.items():
        (root / name).symlink_to(root / "sys/devices" / target)
    return root


@pytest.mark.parametrize(
    ("number", "disk_class", "drives"),
    [
        pytest.param((8, 1), "hdd", "sda", id="partition"),
        pytest.param((253, 0), "hdd", "sda sdc", id="volume on an array"),
        pytest.param((259, 1), "ssd", "nvme0", id="partition of a namespace"),
        pytest.param((259, 2), "ssd", "nvme1", id="namespace of a subsystem"),
        pytest.param((259, 3), "ssd", "nvme2n2", id="cloud disk"),
        pytest.param((259, 4), "ssd", "nvme3n2", id="namespace of a fabric"),
        pytest.param((0, 40), "hdd", "nvme0 sdb", id="ZFS dataset"),
        pytest.param((230, 0), "hdd", "nvme0 sdb", id="ZFS volume"),
        pytest.param((0, 42), "unknown", "", id="ZFS without udev"),
        pytest.param((0, 43), "unknown", "", id="NFS"),
        pytest.param((0, 44), "unknown", "tmpfs-0:44", id="tmpfs"),
        pytest.param((8, 99), "unknown", "", id="hidden by a container"),
    ],
)
def test_the_class_and_the_drives_are_those_below_all_layers(root, number, disk_class, drives):
    found = media.mounted(os.makedev(*number), root)
    assert media.detect_class(found, root) == disk_class
    assert media.detect_drives(found, root) == set(drives.split())


def test_a_pool_is_one_file_system_on_all_its_drives(root):
    first, second, other = (media.mounted(os.makedev(0, minor), root) for minor in (40, 41, 42))
    assert first == second != other
    assert media.detect_drives(FileSystem("btrfs", "uuid"), root) == {"sda", "sdc", "nvme0"}


def test_a_declaration_replaces_the_detected_drives(tmp_path):
    paths = [tmp_path / name for name in "abc"]
    for path in paths:
        path.mkdir()
    assert media.count_devices(paths) == 1
    for path, text in zip(paths, ("left\n", "left shelf/2\n", "right"), strict=True):
        (path / media.DECLARATION).write_text(text)
    assert media.hardware_of(paths[1]).drives == {"left", "shelf/2"}
    assert media.count_devices(paths) == 2


@pytest.mark.parametrize("content", [b"", b"a+b", b"a,b", b"\xff", b"x" * 65, b"a " * 65, None])
def test_an_unusable_declaration_is_reported_and_not_used(tmp_path, content):
    detected, path = media.hardware_of(tmp_path).drives, tmp_path / media.DECLARATION
    path.mkdir() if content is None else path.write_bytes(content)
    assert media.hardware_of(tmp_path).drives == detected
    directory = os.open(tmp_path, os.O_RDONLY)
    try:
        assert media.drives_of(directory, FileSystem("nfs", "0:1")).warning
    finally:
        os.close(directory)


def test_disks_are_one_device_exactly_if_a_chain_of_shared_drives_joins_them():
    rng = random.Random(1)
    for _ in range(200):
        disks = [frozenset(rng.sample("abcdefghij", rng.randint(1, 2))) for _ in range(6)]
        joined = {(a, b) for a in disks for b in disks if a & b}
        for via, a, b in itertools.product(disks, repeat=3):
            if (a, via) in joined and (via, b) in joined:
                joined.add((a, b))
        names = devices(disks)
        assert {(a, b) for a in disks for b in disks if names[a] == names[b]} == joined
