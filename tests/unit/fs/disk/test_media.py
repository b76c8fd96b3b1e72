"""Detection of SSDs and hard disks, on a copy of the layout of sysfs."""

import os

import pytest

from cfs.fs.disk.media import detect, drive


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        ((8, 0), ("hdd", "sda")),
        ((259, 1), ("ssd", "nvme0n1")),  # a partition
        ((0, 40), ("ssd", "nvme0n1")),  # btrfs on that partition
        ((253, 0), ("ssd", "nvme0n1")),  # LVM on it
        ((0, 41), ("unknown", "")),  # tmpfs
    ],
)
def test_the_class_and_the_drive_are_those_of_the_underlying_disk(tmp_path, number, expected):
    files = {
        "sys/devices/sda/queue/rotational": "1\n",
        "sys/devices/nvme0n1/queue/rotational": "0\n",
        "sys/devices/nvme0n1/nvme0n1p1/partition": "1\n",
        "sys/devices/dm-0/queue/rotational": "0\n",
        "proc/self/mountinfo": "30 1 0:40 / /a rw - btrfs /dev/nvme0n1p1 rw\n"
        "31 1 0:41 / /b rw - tmpfs tmpfs rw\n",
    }
    links = {
        "sys/dev/block/8:0": "sda",
        "sys/dev/block/259:1": "nvme0n1/nvme0n1p1",
        "sys/dev/block/253:0": "dm-0",
        "sys/devices/dm-0/slaves/nvme0n1p1": "nvme0n1/nvme0n1p1",
        "sys/class/block/nvme0n1p1": "nvme0n1/nvme0n1p1",
    }
    for name in (*files, *links):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    for name, target in links.items():
        (tmp_path / name).symlink_to(tmp_path / "sys/devices" / target)
    device = os.makedev(*number)
    assert (detect(device, tmp_path), drive(device, tmp_path)) == expected
