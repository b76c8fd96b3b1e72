"""The persistent list of a storage node's disks, and the rules for replacing them.

An unmounted disk leaves an empty directory on another file system. Treating that as a new disk
would hide the loss of all the old disk's data. So the node lists its disks in `disks.json` in its
own directory:

    format   1
    disks    array of: disk_id (hexadecimal), path, given_up (the operator replaced the disk, or its
             path is no longer configured; removed from the list once the loss is recorded),
             removed (only if true: the disk was drained, from feature level 7),
             mount_point (of the disk's file system; from feature level 8),
             joined (only if true: see `sharing`; from feature level 12),
             size (of the file system in bytes, when the disk was opened; from feature level 13),
             group (the same for the members of a group: see `sharing`; from feature level 13)
    check    in later formats: see `formats.check_of`

`check_disks` compares the list with the configured paths before anything is created there:

* A disk is identified by its id, wherever it is mounted. A missing disk whose path another has
  taken is expected at the path that this one has left (`follow_moves`).
* Nothing else is accepted at a listed disk's path until `cfs node replace-disk` allows it.
* The replacement of a disk that had a file system of its own must be mounted too.
* An empty directory automatically becomes a disk if it cannot be a listed disk's mount point.
* A drained disk's path stays out of use until `cfs node replace-disk`, or until it is unconfigured.

A node from an earlier release has no list. Its disks are those with its identity file (`identity`).
If the cluster map shows that it has served before, an empty directory is not a new disk.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import PurePath

import msgspec
from msgspec.structs import replace

from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE, Format, read_json
from cfs.fs.disk.whole import StateFile

FILE_NAME = "disks.json"
_FORMAT = Format("the list of disks", "the storage node does not start")
FORMAT = _FORMAT.version


class OwnedDisk(msgspec.Struct, frozen=True, kw_only=True):
    """A disk of this node."""

    disk_id: str
    """The storage disk's id in hexadecimal, or empty if it was never recorded.

    An earlier release used such a disk without listing it.
    """
    path: str
    """The absolute path of the disk's directory."""
    given_up: bool = False
    removed: bool | msgspec.UnsetType = msgspec.UNSET
    mount_point: str | msgspec.UnsetType = msgspec.UNSET
    joined: bool | msgspec.UnsetType = msgspec.UNSET
    size: int | msgspec.UnsetType = msgspec.UNSET
    group: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def binary_id(self) -> bytes:
        """The disk's id as the cluster knows it; empty if it is unknown or damaged."""
        try:
            return bytes.fromhex(self.disk_id)
        except ValueError:
            return b""

    def unmounted_text(self, mount_point: str) -> str:
        """Describe the fault if the disk's path is now on a file system further up; else ""."""
        former = self.mount_point
        if not (former and mount_point) or PurePath(mount_point) not in PurePath(former).parents:
            return ""
        return (
            f"nothing is mounted at {former}, so the data of disk {self.path} would fill the file "
            f"system at {mount_point}: mount the new disk; if that file system is really meant, "
            "run cfs node replace-disk with --unmounted"
        )


class _List(msgspec.Struct, frozen=True, kw_only=True):
    format: int
    disks: tuple[OwnedDisk, ...]


class DiskProbe(msgspec.Struct, frozen=True, kw_only=True):
    """The result of probing a configured disk path."""

    path: str
    disk_id: str = ""
    """The id of this node's disk found at the probed path, or "" if there is none."""
    what: str = "nothing"
    """A description of a missing disk's path for messages, such as "an empty directory"."""
    unusable: str = ""
    """Why the disk path is unusable, such as I/O errors or belonging to another node."""
    mount_point: str = ""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of comparing a node's recorded disks with its configured disk paths."""

    refused: dict[str, str]
    """The configured disk paths that must not be used, each with the reason."""
    lost: tuple[OwnedDisk, ...]
    """The disks given up as lost, whose fragments must be rebuilt."""


class DiskList:
    """A node's disk list; `directory` is the node's directory, used in messages."""

    def __init__(self, file: StateFile, directory: str) -> None:
        self._file = file
        self.directory = directory

    def read(self) -> tuple[OwnedDisk, ...] | None:
        """Return the disk list, or None if there is none. Raises Corrupt, Newer, OSError."""
        data = self._file.read()
        if data is None:
            return None
        try:
            return read_json(data, _List, _FORMAT, f"{self.directory}/{FILE_NAME}").disks
        except UNREADABLE as error:
            raise Corrupt(
                f"{self.directory}/{FILE_NAME} cannot be read ({error}): check that all "
                "disks of this node are mounted, then remove that file"
            ) from error

    def write(self, disks: Iterable[OwnedDisk]) -> None:
        """Replace the disk list durably. Raises OSError."""
        content = _List(
            format=FORMAT, disks=tuple(sorted(disks, key=lambda d: (d.path, d.disk_id)))
        )
        self._file.write(msgspec.json.format(msgspec.json.encode(content)) + b"\n")


def check_disks(
    owned: Sequence[OwnedDisk] | None, probes: Sequence[DiskProbe], *, served: bool, directory: str
) -> Verdict:
    """Compare a node's recorded disks with the disks found at its configured paths.

    `served` means that the node had disks before.
    """
    if owned is None:
        owned = unlisted(probes) if served else ()
    owned = [disk for disk in owned if not disk.removed]
    refused = {probe.path: probe.unusable for probe in probes if probe.unusable}
    refused |= _duplicates(probes)
    present = {probe.disk_id for probe in probes if probe.disk_id}
    configured = {probe.path for probe in probes}
    kept = [disk for disk in owned if not disk.given_up]
    replaced = {disk.path for disk in owned if disk.given_up}
    absent = [disk for disk in kept if disk.disk_id not in present]
    unconfigured = [disk for disk in absent if disk.path not in configured]
    listed = {disk.disk_id for disk in kept}
    for probe in probes:
        if probe.path in refused or probe.path in replaced or probe.disk_id in listed - {""}:
            continue
        expected = next((disk for disk in absent if disk.path == probe.path), None)
        if expected is not None and not (probe.disk_id and not expected.disk_id):
            refused[probe.path] = _missing_text(probe, expected.disk_id, directory)
        elif expected is None and unconfigured and not probe.disk_id:
            refused[probe.path] = _moved_text(probe, unconfigured[0], directory)
    given_up = [disk for disk in owned if disk.given_up]
    refused = _unmounted(given_up, probes) | refused
    given_up = [disk for disk in given_up if not _unmounted([disk], probes)]
    return Verdict(refused=refused, lost=(*given_up, *(() if refused else unconfigured)))


def follow_moves(owned: Sequence[OwnedDisk], probes: Sequence[DiskProbe]) -> list[OwnedDisk]:
    """Return the list with the paths at which the disks are now, or are now expected.

    A path that a disk has left stays listed, so that its bare mount point becomes no new disk.
    """
    found = {probe.disk_id: probe for probe in reversed(probes) if probe.disk_id}
    at = {probe.path: probe for probe in probes}
    in_use = [disk for disk in owned if not (disk.given_up or disk.removed)]
    moved = [
        disk
        for disk in in_use
        if disk.disk_id in found and (disk.path not in at or at[disk.path].disk_id != disk.disk_id)
    ]
    taken = {found[disk.disk_id].path for disk in moved}
    displaced = [d for d in in_use if d.disk_id and d.disk_id not in found and d.path in taken]
    result = [disk for disk in owned if disk not in (*moved, *displaced)]
    for disk in moved:
        if (probe := at.get(disk.path)) and not probe.disk_id:
            if displaced:
                result.append(
                    replace(displaced.pop(), path=disk.path, mount_point=disk.mount_point)
                )
            elif disk.unmounted_text(probe.mount_point):
                result.append(
                    OwnedDisk(
                        disk_id="", path=disk.path, given_up=True, mount_point=disk.mount_point
                    )
                )
        result.append(replace(disk, path=found[disk.disk_id].path, mount_point=msgspec.UNSET))
    return result + displaced


def unlisted(probes: Iterable[DiskProbe]) -> tuple[OwnedDisk, ...]:
    """Build a storage node's disk list by assuming that each configured path holds a disk."""
    return tuple(OwnedDisk(disk_id=probe.disk_id, path=probe.path) for probe in probes)


def _unmounted(given_up: Iterable[OwnedDisk], probes: Sequence[DiskProbe]) -> dict[str, str]:
    """Return the reason for each path at which a replacement is expected, but not mounted."""
    empty = {probe.path: probe.mount_point for probe in probes if not probe.disk_id}
    return {d.path: text for d in given_up if (text := d.unmounted_text(empty.get(d.path, "")))}


def _duplicates(probes: Sequence[DiskProbe]) -> dict[str, str]:
    duplicates: dict[str, str] = {}
    first: dict[str, str] = {}
    for probe in probes:
        if probe.disk_id and first.setdefault(probe.disk_id, probe.path) != probe.path:
            duplicates[probe.path] = (
                f"disk {probe.path} is a copy of {first[probe.disk_id]} (both are disk "
                f"{probe.disk_id}): remove one of them from storage.disks"
            )
    return duplicates


def _missing_text(probe: DiskProbe, disk_id: str, directory: str) -> str:
    id_text = f" (id {disk_id})" if disk_id else ""
    actual = f"disk {probe.disk_id}" if probe.disk_id else probe.what
    return (
        f"disk {probe.path}{id_text} of this node is missing, {actual} is in its place: "
        f"mount the disk; if it is permanently lost: {_command(directory, probe.path)}"
    )


def _moved_text(probe: DiskProbe, disk: OwnedDisk, directory: str) -> str:
    return (
        f"disk {disk.disk_id} of this node, last at {disk.path}, is missing and "
        f"{probe.what} is at {probe.path}: mount the disk there; if it is permanently "
        f"lost: {_command(directory, disk.path)}"
    )


def _command(directory: str, path: str) -> str:
    return f"cfs node replace-disk --dir {directory} --disk {path}"
