"""Assigns a node's disks to devices, also when disks that hold data turn out to share a drive.

That happens when a release detects more, a volume moves, or an administrator declares drives. One
device may then hold several fragments of a segment. It is reported as `Disk.shared` until the
`sorter` has checked it and moved such fragments away. Each start checks again, because a disk may
have been absent or on another drive meanwhile.

A node that is left with too few devices for its stacks could neither move those fragments nor take
writes. Its disks therefore go on counting separately, and stay `shared`. That does not apply to a
*joined* disk: one that shared its device when it was added, or whose device has passed a check.
So neither a new disk nor the loss of one leads to such a layout.

The disks of a device that has passed a check form a *group*, which holds at most one fragment of a
segment. A group outlasts its device, so that the status counts the loss of that device once. It
splits when one member stores a fragment without regard to another.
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
        self.groups: dict[bytes, frozenset[bytes]] = {}
        """The group of each disk that has one, by their ids."""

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
            self.form_group(disk.disk_id for disk in disks)

    def form_group(self, disk_ids: Iterable[bytes]) -> None:
        """Make some disks a group, and take them out of their former ones."""
        group = frozenset(disk_ids)
        groups = {former - group for former in self.groups.values()} | {group}
        self.groups = {member: each for each in groups if len(each) > 1 for member in each}

    def note_write(self, disk_id: bytes, beside: Iterable[bytes]) -> None:
        """Record that a disk has stored a fragment, which was kept apart from those `beside` it."""
        if (group := self.groups.get(disk_id)) and (kept := group.intersection(beside)) != group:
            self.form_group(kept | {disk_id})


def _by_device(disks: Iterable[Disk]) -> dict[str, list[Disk]]:
    """Group the disks that can be measured by their drives, or else by their file systems."""
    drives = {disk: disk.drives for disk in disks}
    names = devices(drives.values())
    groups: dict[str, list[Disk]] = {}
    for disk, own in drives.items():
        if not isinstance(measured := disk.measured, OSError):
            groups.setdefault(names[own] or measured.device, []).append(disk)
    return groups
