"""Detects where a directory's file system is mounted, and on which physical drives it is.

A disk is known by the *set* of its drives, because a volume or a pool fails with any of them, as
far as CFS can tell. Disks whose sets overlap are not independent. The names are the kernel's, so
they hold only until the next boot, and are never stored.

Only /sys, /proc and udev's database are read: a service has neither root nor the device files.
Virtual disks, loop devices and the volumes of RAID controllers pass as drives, and often report the
wrong kind. So an operator can label the kind, and list the drives in a disk's file `cfs-drives`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cfs.core.place.drives import devices

UNKNOWN = "unknown"
DECLARATION = "cfs-drives"
_DECLARED = re.compile(rb"\s*(?:[\w.:/-]{1,64}(?:\s+|\Z)){1,64}")
_LAYERS_MAX = 8
_ROOT = Path("/")
_BTRFS_IOC_FS_INFO = 0x8400941F
"""Fills 1024 bytes, with the file system's UUID at offset 16. It needs no privilege."""
_IN_MEMORY = ("tmpfs", "ramfs")
_NAMESPACE = re.compile(r"(nvme\d+)n\d+")
_VIRTUAL_NVME = re.compile(r"nvme_card|MSFT NVMe|Virtual|VBOX")
"""The controllers of Google, Azure, VMware and VirtualBox, whose namespaces are separate disks."""


class FileSystem(NamedTuple):
    """A file system or, for Btrfs and ZFS, the pool whose space its subvolumes share."""

    kind: str
    """`block` for one on a single block device, or else the type in the mount table."""
    name: str
    """A UUID for Btrfs, the pool's name for ZFS, and otherwise `major:minor`."""


class Drives(NamedTuple):
    """The drives under a directory."""

    names: frozenset[str] = frozenset()
    """Empty if they are unknown."""
    warning: str = ""
    """Why the directory's declaration is not used."""


def file_system_of(directory: int) -> FileSystem:
    """Return the file system of an open directory. Raises OSError."""
    found = mounted(os.fstat(directory).st_dev)
    if found.kind in ("btrfs", UNKNOWN):  # each subvolume has a number that is in no table
        with contextlib.suppress(OSError):
            info = fcntl.ioctl(directory, _BTRFS_IOC_FS_INFO, bytes(1024))
            return FileSystem("btrfs", str(uuid.UUID(bytes=info[16:32])))
    return found


def mounted(device: int, root: Path = _ROOT) -> FileSystem:
    """Look up the `st_dev` of a file in the mount table. `root` has /sys, /proc and /run."""
    number = f"{os.major(device)}:{os.minor(device)}"
    if os.major(device):
        return FileSystem("block", number)
    for line in _text(root / "proc/self/mountinfo").splitlines():
        mount, _, tail = line.partition(" - ")
        if mount.split(" ")[2:3] == [number]:
            kind, source = f"{tail} ".split(" ")[:2]
            return FileSystem(kind, source.partition("/")[0] if kind == "zfs" else number)
    return FileSystem(UNKNOWN, number)


def detect_class(file_system: FileSystem, root: Path = _ROOT) -> str:
    """Return `ssd`, `hdd` or `unknown`. A pool is as slow as its slowest member."""
    kinds = {_text(_whole(block) / "queue/rotational") for block in _members(file_system, root)}
    return "hdd" if "1" in kinds else "ssd" if kinds == {"0"} else UNKNOWN


def detect_drives(file_system: FileSystem, root: Path = _ROOT) -> frozenset[str]:
    """Return the names of the drives under a file system; none if they are unknown."""
    if file_system.kind in _IN_MEMORY:
        return frozenset({f"{file_system.kind}-{file_system.name}"})
    return frozenset(
        name for block in _members(file_system, root) for name in _drives_under(block, root)
    )


def drives_of(directory: int, file_system: FileSystem) -> Drives:
    """Return the drives that an open directory declares, or else the detected ones.

    Raises OSError for an I/O error, which leaves unknown whether there is a declaration.
    """
    try:
        descriptor = os.open(DECLARATION, os.O_RDONLY | os.O_NONBLOCK, dir_fd=directory)
        try:
            content = os.read(descriptor, 1 << 16)
        finally:
            os.close(descriptor)
    except FileNotFoundError:
        return Drives(detect_drives(file_system))
    except OSError as error:
        if error.errno == errno.EIO:
            raise
        return Drives(detect_drives(file_system), error.strerror or str(error))
    if not _DECLARED.fullmatch(content):
        return Drives(detect_drives(file_system), "it must list names of letters and digits")
    return Drives(frozenset(content.decode().split()))


class Hardware(NamedTuple):
    """The hardware under a directory, for a process that does not have it open as a disk."""

    drives: frozenset[str]
    """Never empty: a file system on unknown drives stands for them."""
    disk_class: str


def hardware_of(path: Path) -> Hardware:
    """Return the drives and the disk class of a directory. Raises OSError."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        file_system = file_system_of(directory)
        names = drives_of(directory, file_system).names
    finally:
        os.close(directory)
    return Hardware(names or frozenset({" ".join(file_system)}), detect_class(file_system))


def count_devices(paths: Iterable[Path]) -> int:
    """Return on how many separate devices some directories are. Raises OSError."""
    return len(set(devices(hardware_of(path).drives for path in paths).values()))


def mount_point(path: Path) -> str:
    """Return the topmost directory that is on the same file system as a path, existing or not.

    Bind mounts within one file system, such as a service's sandbox has, make no difference.
    """
    path = path.resolve()
    top, *parents = (each for each in (path, *path.parents) if each.exists())
    device = top.stat().st_dev
    for parent in parents:
        if parent.stat().st_dev != device:
            break
        top = parent
    return str(top)


def _members(file_system: FileSystem, root: Path) -> list[Path]:
    """Return the block devices that a file system uses directly, as directories in sysfs."""
    match file_system.kind:
        case "block":
            blocks = [root / "sys/dev/block" / file_system.name]
        case "btrfs":
            blocks = _entries(root / "sys/fs/btrfs" / file_system.name / "devices")
        case "zfs":  # ZFS has no list in sysfs, but udev has read each member's label
            label = {"E:ID_FS_TYPE=zfs_member", f"E:ID_FS_LABEL={file_system.name}"}
            blocks = [b for b in _entries(root / "sys/dev/block") if label <= _udev(b, root)]
        case _:
            blocks = []
    return [block for block in blocks if os.path.exists(block)]  # noqa: PTH110 - never raises


def _drives_under(block: Path, root: Path, layer: int = 0) -> Iterator[str]:
    """Yield the drives below partitions, device-mapper and md devices, and ZFS volumes."""
    disk = _whole(block)
    below = _entries(disk / "slaves")
    if disk.name.startswith("zd"):
        pools = {line.split("/")[1] for line in _udev(disk, root) if line.startswith("S:zvol/")}
        below = [member for pool in pools for member in _members(FileSystem("zfs", pool), root)]
    if below and layer < _LAYERS_MAX:
        for each in below:
            yield from _drives_under(each, root, layer + 1)
    elif (namespace := _NAMESPACE.fullmatch(disk.name)) and _is_one_drive(disk / "device"):
        yield namespace[1]
    else:
        yield disk.name


def _is_one_drive(device: Path) -> bool:
    """Return whether an NVMe controller, or a subsystem of several, is a drive in this machine."""
    transports = {_text(each / "transport") for each in (device, *_entries(device))}
    return "pcie" in transports and not _VIRTUAL_NVME.search(_text(device / "model"))


def _whole(block: Path) -> Path:
    block = block.resolve()
    return block.parent if _text(block / "partition") else block


def _udev(block: Path, root: Path) -> set[str]:
    return set(_text(root / f"run/udev/data/b{_text(block / 'dev')}").splitlines())


def _entries(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except OSError:
        return []


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
