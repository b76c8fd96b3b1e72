"""The data disks of `cfs up --disk`: which storage node gets each, and what they allow."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.fs.disk import media
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import ConfigurationError, profile_for

Dealt = Mapping[str, tuple[Path, ...]]
"""The disks of each storage node, by its name."""


def deal(state: Path, disks: Sequence[Path], storages: int) -> Dealt:
    """Assign the disks to the storage nodes in turn. Raises ConfigurationError."""
    paths = [disk.absolute() for disk in disks]
    if not paths or storages < 1:
        return {}
    if len(paths) < storages:
        raise ConfigurationError(
            f"{storages} storage nodes need a disk each: repeat --disk, or lower --storage"
        )
    for at, path in enumerate(paths):
        if not path.is_dir():
            raise ConfigurationError(f"--disk {path} is no directory: create it, or mount the disk")
        if any(path.samefile(other) for other in paths[:at]):
            raise ConfigurationError(f"--disk {path} is given twice: omit one of them")
    dealt = {f"storage{at + 1}": tuple(paths[at::storages]) for at in range(storages)}
    for name, wanted in dealt.items():
        if (state / name / FILE_NAME).exists():
            configured = configuration_of(state / name).storage.disks
            if set(map(str, wanted)) - set(configured):
                raise ConfigurationError(
                    f"{name} exists with other disks: omit --disk, or add a disk to it with "
                    f"cfs node add-disk --dir {state / name} --disk PATH"
                )
    return dealt


def count_devices(dealt: Dealt) -> int:
    """Return how many fragments of a segment the nodes can hold; 0 without disks."""
    devices = ([disk.stat().st_dev for disk in disks] for disks in dealt.values())
    return sum(len({media.drive(device) or device for device in of_node}) for of_node in devices)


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
