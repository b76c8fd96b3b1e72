"""The data disks of `cfs up` and `cfs setup`: which node gets each, and what they allow."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from pathlib import Path

import typer

from cfs.cli.commands.add_disk import add_disk
from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.root import Status
from cfs.core.errors import CfsError, Refused
from cfs.core.place.replicas import mirror_copies, mirror_copies_wanted
from cfs.fs.disk import media
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse.mount_table import resolved
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import ConfigurationError, profile_for

Dealt = Mapping[str, tuple[Path, ...]]
"""The disks of each storage node, by its name."""


def deal(state: Path, disks: Sequence[Path], storages: int) -> Dealt:
    """Assign the disks to the storage nodes in turn. Raises ConfigurationError."""
    if not disks or storages < 1:
        return {}
    if len(disks) < storages:
        raise ConfigurationError(
            f"{storages} storage nodes need a disk each: repeat --disk, or lower --storage"
        )
    _require_distinct(disks)
    names = (f"storage{at + 1}" for at in range(storages))
    return {name: checked(disks[at::storages], state / name) for at, name in enumerate(names)}


def remember(state: Path, dealt: Dealt) -> None:
    """Note the disks of the nodes that have yet to join, in case this run is interrupted."""
    for name, disks in dealt.items():
        if not (directory := NodeDirectory(state / name)).exists():
            directory.write_disks(list(disks))


def remembered(storage: Path) -> tuple[Path, ...]:
    """Return the disks that an earlier run has noted for a node. Raises ConfigurationError."""
    return checked(NodeDirectory(storage).disks(), storage)


def awaits_mirror(state: Path, status: Status) -> bool:
    """Return whether a lone metadata node lacks copies of its mirror that its disks can hold."""
    copies = min(mirror_copies(status.map, status.nodes).values(), default=None)
    if copies is None or status.map.level < levels.META_MIRROR:
        return False
    beats = (node.heartbeat for node in status.nodes if node.name == "storage1")
    disks = (disk for beat in beats if beat and beat.store for disk in beat.store.disks)
    paths = [Path(disk.name) for disk in disks if disk.usable and not disk.hung]
    try:
        is_wanted = configuration_of(state / "meta1").meta.mirror
        possible = media.count_devices([state / "meta1", *paths]) - 1
    except (OSError, CfsError):  # the status reports a failed disk or node
        return False
    return is_wanted and copies < min(possible, mirror_copies_wanted(status.map))


def checked(disks: Sequence[Path], storage: Path) -> tuple[Path, ...]:
    """Return the absolute paths of one node's disks. Raises ConfigurationError.

    A disk of an existing node may have failed, which the node reports.
    """
    paths = tuple(disk.absolute() for disk in disks)
    if (storage / FILE_NAME).exists():
        if new := _unconfigured(paths, storage):
            raise ConfigurationError(
                f"{storage.name} exists with other disks: omit --disk {new[0]}, or add it with "
                f"cfs node add-disk --dir {storage} --disk {new[0]}"
            )
        return paths
    for path in paths:
        _require_usable(path)
    _require_distinct(paths)
    return paths


def found_in(parent: Path, storage: Path, mountpoint: Path | None = None) -> list[Path]:
    """Return the subdirectories of `--disks-in`, and add the new ones to an existing node.

    The state directory, its members and the mount point are no disks.
    """
    if not parent.is_dir():
        raise ConfigurationError(f"--disks-in {parent} is no directory: create it")
    members = (file.parent for file in storage.parent.glob(f"*/{FILE_NAME}"))
    own = {resolved(path) for path in (storage.parent, storage, *members, mountpoint) if path}
    with os.scandir(parent.absolute()) as entries:
        others = (e for e in entries if e.name != "lost+found" and resolved(e.path) not in own)
        disks = sorted(Path(e) for e in others if e.is_dir())
    if not disks and parent.is_mount():
        raise ConfigurationError(
            f"{parent} is a mount point without directories: mount each disk below it instead"
        )
    if (storage / FILE_NAME).exists():
        for disk in _unconfigured(disks, storage):
            _require_usable(disk)
            if not _add(storage, disk):
                disks.remove(disk)
    return disks


def require_apart(state: Path, disks: Sequence[Path]) -> None:
    """Raise Refused if the master key would be on one of several disks, and fail with it."""
    for disk in disks if len(disks) > 1 else ():
        if Path(resolved(state)).is_relative_to(resolved(disk)):
            raise Refused(
                f"{state} would hold the master key on the data disk {disk}: choose a --state on "
                "the system disk"
            )


def require_outside(mountpoint: Path, paths: Sequence[Path]) -> None:
    """Raise Refused if the mount would hide the state directory or a disk."""
    for path in paths:
        if Path(resolved(path)).is_relative_to(resolved(mountpoint)):
            raise Refused(f"a mount at {mountpoint} would hide {path}; choose another --mount")


def _add(storage: Path, disk: Path) -> bool:
    """Add a disk to a node. Warn and return False if it is only a directory on a used one."""
    try:
        with redirect_stdout(sys.stderr):  # the output may be JSON
            add_disk(storage, disk)
    except Refused as error:
        if error.detail.get("reason") != "unmounted":
            raise
        typer.echo(
            f"! {quoted(disk)} is not used, because no further disk is mounted there: mount one, "
            f"or run cfs node add-disk --dir {quoted(storage)} --disk {quoted(disk)} --unmounted",
            err=True,
        )
        return False
    return True


def _unconfigured(disks: Sequence[Path], storage: Path) -> list[Path]:
    configured = configuration_of(storage).storage.disks
    return [disk for disk in disks if str(disk) not in configured]


def _require_usable(disk: Path) -> None:
    if not disk.is_dir():
        raise ConfigurationError(f"--disk {disk} is no directory: create it, or mount the disk")
    if not os.access(disk, os.R_OK | os.W_OK | os.X_OK):
        raise ConfigurationError(
            f"user {os.geteuid()} cannot write to the disk {disk}: change its owner (chown), and "
            "check that it is not mounted read-only"
        )


def _require_distinct(disks: Sequence[Path]) -> None:
    present = [disk for disk in disks if os.path.isdir(disk)]  # noqa: PTH112 - EIO is no error here
    for at, disk in enumerate(present):
        if any(disk.samefile(other) for other in present[:at]):
            raise ConfigurationError(f"--disk {disk.absolute()} is given twice: omit one of them")


def count_devices(dealt: Dealt) -> int:
    """Return how many fragments of a segment the nodes can hold; 0 without disks."""
    return sum(map(media.count_devices, dealt.values()))


def check_profile(dealt: Dealt, profile: Profile, level: int | None) -> None:
    """Raise ConfigurationError unless a new cluster with these disks can have a profile."""
    if not dealt or profile.total <= len(dealt):
        return
    name, count = f"{profile.data}+{profile.parity}", count_devices(dealt)
    if count < profile.total:
        best = profile_for(count)
        raise ConfigurationError(
            f"the profile {name} needs {profile.total} disks on separate devices, and there are "
            f"{count}: add --disk, or write --profile {best.data}+{best.parity}"
        )
    if level is not None and level < levels.STACKS:
        raise ConfigurationError(
            f"{name} on fewer storage nodes needs feature level {levels.STACKS}: omit --level"
        )
