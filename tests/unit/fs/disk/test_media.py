"""Detection of SSDs and hard disks, on a copy of the layout of sysfs."""

import os

import pytest

from cfs.fs.disk.media import detect


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        ((8, 0), "hdd"),
        ((259, 1), "ssd"),  # a partition
        ((0, 40), "ssd"),  # btrfs on that partition
        ((0, 41), "unknown"),  # tmpfs
    ],
)
def test_the_class_is_that_of_the_underlying_disk(tmp_path, number, expected):
    files = {
        "sys/devices/sda/queue/rotational": "1\n",
        "sys/devices/nvme0n1/queue/rotational": "0\n",
        "sys/devices/nvme0n1/nvme0n1p1/partition": "1\n",
        "proc/self/mountinfo": "30 1 0:40 / /a rw - btrfs /dev/nvme0n1p1 rw\n"
        "31 1 0:41 / /b rw - tmpfs tmpfs rw\n",
    }
    links = {
        "sys/dev/block/8:0": "sda",
        "sys/dev/block/259:1": "nvme0n1/nvme0n1p1",
        "sys/class/block/nvme0n1p1": "nvme0n1/nvme0n1p1",
    }
    for name in (*files, *links):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    for name, target in links.items():
        (tmp_path / name).symlink_to(tmp_path / "sys/devices" / target)
    assert detect(os.makedev(*number), tmp_path) == expected
