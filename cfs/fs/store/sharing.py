"""Assigns a node's disks to devices, also when disks that hold data turn out to share a drive.

That happens when a release detects more, a volume moves, or an administrator declares drives. One
device may then hold several fragments of a segment. It is reported as `Disk.shared` until the
`sorter` has checked it and moved such fragments away. Each start checks again, because a disk may
have been absent or on another drive meanwhile.

A node that is left with too few devices for its stacks could neither move those fragments nor take
writes. Its disks therefore go on counting separately, and stay `shared`. That does not apply to a
*joined* disk: one that shared its device when it was added, or whose device has passed a check.
So neither a new disk nor the loss of one leads to such a layout.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from cfs.core.place.drives import devices
from cfs.fs.store.engine import Disk


class Sharing:
    """The devices of one storage node's open disks."""

    def __init__(self) -> None:
        self.joined: set[bytes] = set()
        """The ids of the disks that never count separately from others on their device."""
        self.unchecked: set[frozenset[Disk]] = set()
        """The disks of each device that counts as one, but may hold a segment twice."""
        self._checked: set[frozenset[Disk]] = set()

    def admit(self, new: Collection[Disk], disks: Iterable[Disk]) -> None:
        """Join those of the `new`, empty disks that share their device with any of `disks`."""
        for members in _by_device(disks).values():
            if len(members) > 1:
                self.joined.update(disk.disk_id for disk in members if disk in new)

    def assign(self, disks: Collection[Disk], working: Collection[Disk], depth: int) -> None:
        """Set `drive` and `shared` on the open disks, for stacks of `depth` fragments."""
        drives = {disk: disk.drives for disk in disks}  # a thread may detect them again
        names = devices(drives.values())
        for disk in disks:
            disk.drive, disk.shared = names[drives[disk]], ""
        groups = {
            device: own
            for device, members in _by_device(disks).items()
            if (own := frozenset(members).intersection(working))
        }
        self._checked = {known & own for known in self._checked for own in groups.values()}
        self.unchecked = set()
        for device, own in groups.items():
            if depth < 2 or len(own) < 2 or own in self._checked:
                continue
            for disk in own:
                disk.shared = device
            apart = [disk for disk in own if disk.disk_id not in self.joined]
            if len(groups) < depth and len(apart) > 1:
                first = min(disk.disk_id for disk in apart)
                for disk in own:
                    disk.drive = f"{device} {(disk.disk_id if disk in apart else first).hex()}"
            else:
                self.unchecked.add(own)

    def confirm(self, disks: frozenset[Disk]) -> None:
        """Record that no segment has two fragments on the disks of an `unchecked` device."""
        if disks in self.unchecked:
            self.unchecked.remove(disks)
            self._checked.add(disks)
            self.joined.update(disk.disk_id for disk in disks)
            for disk in disks:
                disk.shared = ""


def _by_device(disks: Iterable[Disk]) -> dict[str, list[Disk]]:
    """Group the disks that can be measured by their drives, or else by their file systems."""
    drives = {disk: disk.drives for disk in disks}
    names = devices(drives.values())
    groups: dict[str, list[Disk]] = {}
    for disk, own in drives.items():
        if not isinstance(measured := disk.measured, OSError):
            groups.setdefault(names[own] or measured.device, []).append(disk)
    return groups
