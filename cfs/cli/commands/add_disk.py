"""`cfs node add-disk`: give a storage node another disk, on its machine and without a restart.

The path is appended to `storage.disks`, and to a note that the running node polls. A path that was
only written into `cfs.toml` waits for a restart, because its disk may not be mounted yet.

The path of a drained disk is released in the node's list of disks. That of a missing disk is left
to `cfs node replace-disk`, because it means giving up data.
"""

from __future__ import annotations

import json
import os
import re
import time
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import unit_disks, units
from cfs.cli.commands.replace_disk import chown_new_disk, disk_at
from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.report import Json, report
from cfs.core.api.cluster import Role
from cfs.core.errors import NotFound, Refused
from cfs.fs.disk.media import mount_point, mounted
from cfs.fs.disk.whole import write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse import mount_table
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.ports import ADDED_DISKS, DEFAULT_DISK, SystemPorts
from cfs.fs.node.saved_text import encoding_of
from cfs.fs.store import identity
from cfs.fs.store.disk_list import FILE_NAME as DISK_LIST
from cfs.fs.store.disk_list import DiskList, OwnedDisk
from cfs.fs.store.index_files import IndexFiles
from cfs.fs.store.layout import INDEX

OPEN_S = 15.0
REPORTED_S = 1.0
"""The time for two heartbeats."""
_DISKS = re.compile(
    r"""^([ \t]*disks[ \t]*=[ \t]*)\[(?:"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\#[^\n]*\n|[\s,])*\]""",
    re.MULTILINE,
)
_STORAGE_HEADER = re.compile(r"^[ \t]*\[storage\].*$", re.MULTILINE)


def add_disk(
    directory: Annotated[Path, typer.Option("--dir", help="The storage node's directory.")],
    disk: Annotated[Path, typer.Option(help="The directory at which the new disk is mounted.")],
    as_json: Json = False,  # noqa: FBT002
    unmounted: Annotated[  # noqa: FBT002
        bool, typer.Option("--unmounted", help="Use the path although nothing is mounted there.")
    ] = False,
) -> None:
    """Add a disk to a storage node.

    Mount the disk, then run this on the node's machine. The node keeps running, and its weight
    follows unless you have set it.
    """
    disk = disk.absolute()
    with acting_as_owner(directory):
        ports = SystemPorts(directory)
        member, cluster_map = ports.node_directory.membership(), ports.node_directory.load_map()
        present = [Path(place.path) for place in ports.disks()]
        disk_list = DiskList(ports.note(DISK_LIST), str(directory))
        listed = next((entry for entry in disk_list.read() or () if entry.path == str(disk)), None)
    if member.role != Role.STORAGE:
        raise Refused(f"{directory} is a {member.role} node; specify a storage node with --dir")
    is_new = disk not in present or bool(listed and listed.removed)
    if listed and listed.disk_id and not (listed.removed or listed.given_up):
        _check_not_missing(listed, directory)
    if is_new:
        _check_new(disk, [path for path in present if path != disk], directory, unmounted=unmounted)
        if units.may_run(Role.STORAGE, directory):
            unit_disks.require_visible(disk)
        if not disk_at(str(disk), member.cluster_id, member.node_id, cluster_map):
            IndexFiles(disk / INDEX).require_unused()
        chown_new_disk(disk, directory.stat())
        with acting_as_owner(directory):
            if disk not in present:
                note = ports.note(ADDED_DISKS)
                note.write((note.read() or b"") + bytes(disk) + b"\0")
                configured = ports.configuration.storage.disks or (DEFAULT_DISK,)
                _configure(directory / FILE_NAME, [*configured, str(disk)])
            if listed and listed.removed:
                disk_list.write(entry for entry in disk_list.read() or () if entry != listed)
    outcome = f"has the disk {quoted(disk)} already; see cfs node disks"
    if is_new:
        outcome = _await_opening(disk_list, directory, disk)
    report("added", f"{member.name} {outcome}", as_json=as_json, name=member.name, disk=str(disk))


def _await_opening(disk_list: DiskList, directory: Path, disk: Path) -> str:
    """Wait until a running node lists a disk and has told the cluster, and describe the result."""
    if processes.running(directory) is None:
        return f"will use {quoted(disk)} when it starts"
    deadline = time.monotonic() + OPEN_S
    while time.monotonic() < deadline:
        with acting_as_owner(directory):
            listed = disk_list.read() or ()
        if any(
            entry.path == str(disk) and entry.disk_id and not entry.given_up for entry in listed
        ):
            time.sleep(REPORTED_S)
            return f"now uses {quoted(disk)}"
        time.sleep(0.2)
    return f"has not opened {quoted(disk)} yet; see cfs status"


def _check_not_missing(listed: OwnedDisk, directory: Path) -> None:
    """Raise Refused if an empty directory has taken the place of one of the node's disks."""
    if not any(os.path.lexists(Path(listed.path) / name) for name in identity.NAMES):
        raise Refused(
            f"the disk {quoted(listed.path)} of this node is missing: mount it, or if it is lost, "
            f"run cfs node replace-disk --dir {quoted(directory)} --disk {quoted(listed.path)}"
        )


def _check_new(disk: Path, present: Sequence[Path], directory: Path, *, unmounted: bool) -> None:
    if not disk.is_dir():
        raise NotFound(f"{quoted(disk)} is no directory: mount the disk there first")
    if mounted(disk.stat().st_dev).kind == mount_table.KIND:
        raise Refused(f"{quoted(disk)} is on a CFS mount: choose a local disk")
    if os.statvfs(disk).f_flag & os.ST_RDONLY:
        raise Refused(f"{quoted(disk)} is read-only: mount it for writing")
    for other in present:
        if disk.resolve().is_relative_to(other.resolve()):
            raise Refused(
                f"{quoted(disk)} is a part of the disk {quoted(other)}: choose another path"
            )
    where, used = mount_point(disk), {"/", mount_point(directory)}
    for other in present:
        with suppress(OSError):  # a dead XFS fails even this, so the new disk is not on it
            used.add(mount_point(other))
    if not unmounted and where in used:
        raise Refused(
            f"{quoted(disk)} is on the file system at {quoted(where)}, which is in use: mount the "
            "disk there, or add --unmounted to use that file system",
            reason="unmounted",
        )


def _configure(file: Path, disks: list[str]) -> None:
    """Set `disks` in a configuration file, and keep its other lines."""
    data, value = file.read_bytes(), json.dumps(disks, ensure_ascii=False)
    text, count = _DISKS.subn(lambda line: f"{line[1]}{value}", data.decode(encoding_of(data)))
    if not count:
        text, count = _STORAGE_HEADER.subn(lambda line: f"{line[0]}\ndisks = {value}", text)
    if not count:
        text += f"\n[storage]\ndisks = {value}\n"
    try:
        is_valid = tomllib.loads(text)["storage"]["disks"] == disks
    except (tomllib.TOMLDecodeError, KeyError):
        is_valid = False
    if not is_valid:
        raise Refused(
            f"{quoted(file)} has an unusual layout: append the disk to storage.disks there"
        )
    write_whole(file, text.encode(), mode=0o644)
