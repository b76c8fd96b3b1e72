"""`cfs node replace-disk`: declare a storage disk lost, so that a new one can replace it.

Runs on the node's machine, whether or not the node is running. It only records the decision in the
node's disk list (`cfs.fs.store.disk_list`). A running node notices within seconds, and a stopped
node at its next start. The directory at the path then becomes a new disk, and the cluster rebuilds
the lost data.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cfs.cli.handover import group_after_transfer, require_safe_disk
from cfs.cli.node_files import acting_as_owner, pin
from cfs.cli.output.report import Json, report
from cfs.cli.output.totals import size
from cfs.cli.units import start_command
from cfs.core.api.cluster import ClusterMap, Role
from cfs.core.errors import NotFound, Refused
from cfs.fs.disk.media import mount_point
from cfs.fs.disk.real import RealDirectory
from cfs.fs.node import processes
from cfs.fs.node.ports import SystemPorts
from cfs.fs.store.disk_list import FILE_NAME, DiskList, OwnedDisk
from cfs.fs.store.identity import read_disk_id

SAME_SIZE_SHARE = 0.95
"""A replacement counts as smaller below this share. File systems differ in their overhead."""


def replace_disk(
    directory: Annotated[Path, typer.Option("--dir", help="The storage node's directory.")],
    disk: Annotated[Path, typer.Option(help="The configured path of the lost disk.")],
    as_json: Json = False,  # noqa: FBT002
    unmounted: Annotated[  # noqa: FBT002
        bool, typer.Option("--unmounted", help="Use the path although nothing is mounted there.")
    ] = False,
) -> None:
    """Replace a failed or drained disk of a storage node.

    Mount the new disk at the old path, then run this on the node's machine. The node may keep
    running. The cluster rebuilds the lost data from the other nodes.
    """
    with acting_as_owner(directory):
        ports = SystemPorts(directory)
        member = ports.node_directory.membership()
        if member.role != Role.STORAGE:
            raise Refused(f"{directory} is a {member.role} node; specify a storage node with --dir")
        disk_list = DiskList(ports.note(FILE_NAME), str(directory))
        owned, lost = _find_lost(ports, disk_list, directory, disk)
    with _advising(lost.path):
        warning = "" if unmounted else _check_mounted(ports, lost)
    warning += _check_size(lost)
    given_up = msgspec.structs.replace(
        lost, given_up=True, mount_point=msgspec.UNSET if unmounted else lost.mount_point
    )
    with _advising(lost.path):
        chown_new_disk(Path(lost.path), directory.stat())
    with acting_as_owner(directory):
        disk_list.write(
            given_up if entry is lost else entry
            for entry in owned
            if not (entry is lost and lost.removed)
        )
    next_step = (
        f"{member.name} is running and will use it within seconds"
        if processes.running(directory) is not None
        else f"next: {start_command(Role.STORAGE, directory)}"
    )
    outcome = (
        "was drained; that path becomes a new disk"
        if lost.removed
        else "is marked as lost; that path becomes a new disk, and the cluster rebuilds the "
        "lost data\ndo not erase the old disk until the health is ok: it may have the last copies"
    )
    report(
        "given up",
        f"disk {lost.path} {outcome}\n{warning}{next_step}; see 'cfs status' and 'cfs admin jobs'",
        as_json=as_json,
        name=member.name,
        disk=lost.path,
        disk_id=lost.disk_id,
    )


@contextlib.contextmanager
def _advising(path: str) -> Iterator[None]:
    """Turn the I/O error of a dead file system that is still mounted into advice."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise Refused(
            f"disk {path} is still present, but cannot be read ({error.strerror}): unmount it "
            "(umount -l), and mount the new disk there first"
        ) from None


def _check_mounted(ports: SystemPorts, lost: OwnedDisk) -> str:
    """Raise Refused if the new disk is not mounted. Return a warning if that is only possible."""
    if all(place.path != lost.path for place in ports.disks()):
        return ""
    current = mount_point(Path(lost.path))
    if text := lost.unmounted_text(current):
        raise Refused(text)
    if lost.mount_point or current not in ("/", mount_point(ports.directory)):
        return ""
    return f"that path is on the file system at {current}: if it needs a disk, mount that now\n"


def _check_size(lost: OwnedDisk) -> str:
    """Return a warning if the new disk is smaller than the one whose data it has to take."""
    if lost.removed or not lost.size:
        return ""
    try:
        usage = shutil.disk_usage(lost.path)
    except OSError:
        return ""  # the node reports that
    if (total := usage.used + usage.free) >= SAME_SIZE_SHARE * lost.size:
        return ""
    return (
        f"the new disk has {size(total)}, and the old one had {size(lost.size)}: if the lost data "
        "does not fit, add another disk (cfs node add-disk)\n"
    )


def _find_lost(
    ports: SystemPorts, disk_list: DiskList, directory: Path, disk: Path
) -> tuple[tuple[OwnedDisk, ...], OwnedDisk]:
    """Return a storage node's disks, and the failed one to replace. Raises NotFound, Refused."""
    member = ports.node_directory.membership()
    configured = [place.path for place in ports.disks()]
    cluster_map = ports.node_directory.load_map()

    def id_at(path: str) -> str:
        try:
            with _advising(path):
                return disk_at(path, member.cluster_id, member.node_id, cluster_map)
        except PermissionError:
            return ""  # a new file system that is still closed to the node's user

    owned = disk_list.read()
    if owned is None:
        owned = tuple(OwnedDisk(disk_id=id_at(path), path=path) for path in configured)
    candidates = {str(disk.absolute()), str((directory / disk).absolute())}
    lost = next((entry for entry in owned if entry.path in candidates), None)
    if lost is None:
        named = ", ".join(sorted({entry.path for entry in owned}))
        raise NotFound(
            f"{member.name} has no disk {disk}; it has {named or 'none'}. If that disk was left "
            f"out when the others were adopted, add its path to storage.disks in {directory}/"
            "cfs.toml and restart the node; if it is lost, its data is rebuilt automatically"
        )
    is_listed = lost.disk_id and lost.path in configured and not lost.removed
    if is_listed and id_at(lost.path) == lost.disk_id:
        raise Refused(
            f"disk {lost.path} (id {lost.disk_id}) is still present: to retire it, "
            "drain it (cfs node drain --disk) or unmount it first"
        )
    return owned, lost


def chown_new_disk(path: Path, node: os.stat_result) -> None:
    """Chown the root directory of a new disk to the node's user. Raises Refused."""
    if os.geteuid() != 0 or node.st_uid == 0 or not path.is_dir():
        return
    with contextlib.ExitStack() as descriptors:
        disk = pin(path, descriptors)
        require_safe_disk(disk, node.st_uid)
        disk.chown(node.st_uid, group_after_transfer(disk.status, node.st_gid))


def disk_at(path: str, cluster_id: bytes, node_id: int, cluster_map: ClusterMap | None) -> str:
    """Return the id of the disk at a path, or "". Raises Refused for a foreign or busy disk."""
    try:
        directory = RealDirectory(path, make=False)
    except FileNotFoundError:
        return ""
    except Refused:
        raise Refused(f"disk {path} is present and in use: it cannot be replaced") from None
    try:
        return read_disk_id(
            directory, name=path, cluster_id=cluster_id, node_id=node_id, cluster_map=cluster_map
        )
    finally:
        directory.close()
