"""`cfs node replace-disk`: a disk of a storage node is lost for good; another may take its place.

Run on the node's own machine, whether the node runs or not. It only notes the operator's word in
the node's list of disks (`cfs.fs.store.ledger`). A node that runs sees it within seconds, a stopped
one at its next start: what lies at the path then becomes a disk, and the cluster makes anew what
the lost one held.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cfs.cli.commands.own import mark, require_safe
from cfs.cli.node_files import acting_as_owner, pin
from cfs.cli.output.report import Json, report
from cfs.core.api.cluster import Role
from cfs.core.errors import NotFound, Refused
from cfs.fs.disk.real import RealDirectory
from cfs.fs.node import processes
from cfs.fs.node.ports import SystemPorts
from cfs.fs.store.identity import look_at
from cfs.fs.store.ledger import FILE_NAME, Ledger, OwnedDisk


def replace_disk(
    directory: Annotated[Path, typer.Option("--dir", help="The storage node's directory.")],
    disk: Annotated[Path, typer.Option(help="Where the lost disk was, as the node names it.")],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Give a storage node's disk up for lost and take what lies in its place as a new one."""
    with acting_as_owner(directory):
        ports = SystemPorts(directory)
        member = ports.home.membership()
        if member.role != Role.STORAGE:
            raise Refused(f"{directory} is a {member.role} node; name a storage node's with --dir")
        ledger = Ledger(ports.note(FILE_NAME), str(directory))
        owned, lost = _find_lost(ports, ledger, directory, disk)
    _give_replacement(Path(lost.path), directory.stat())
    with acting_as_owner(directory):
        ledger.write(
            msgspec.structs.replace(known, given_up=True) if known is lost else known
            for known in owned
        )
    following = (
        f"{member.name} runs and takes it within seconds"
        if processes.running(directory) is not None
        else f"next: cfs serve storage --dir {directory}"
    )
    report(
        "given up",
        f"disk {lost.path} is given up; what lies there becomes a new disk, and the cluster makes "
        f"anew what the lost one held\n{following}; see 'cfs status' and 'cfs admin jobs'",
        as_json=as_json, name=member.name, disk=lost.path, disk_id=lost.disk_id,
    )  # fmt: skip


def _find_lost(
    ports: SystemPorts, ledger: Ledger, directory: Path, disk: Path
) -> tuple[tuple[OwnedDisk, ...], OwnedDisk]:
    """Return all of the node's disks, and the lost one. Raises NotFound, Refused."""
    member = ports.home.membership()
    configured = [place.path for place in ports.disks()]

    def there(path: str) -> str:
        try:
            return disk_at(path, member.cluster_id, member.node_id)
        except PermissionError:
            return ""  # a new file system that is still closed to the node's user

    owned = ledger.read()
    if owned is None:
        owned = tuple(OwnedDisk(disk_id=there(path), path=path) for path in configured)
    meant = {str(disk.absolute()), str((directory / disk).absolute())}
    lost = next((known for known in owned if known.path in meant), None)
    if lost is None:
        named = ", ".join(sorted({known.path for known in owned}))
        raise NotFound(f"{member.name} has no disk {disk}; it has {named or 'none'}")
    if lost.disk_id and lost.path in configured and there(lost.path) == lost.disk_id:
        raise Refused(
            f"disk {lost.path} (id {lost.disk_id}) is there: to take it out of use, drain the node "
            "(cfs admin node drain) or unmount the disk first"
        )
    return owned, lost


def _give_replacement(path: Path, node: os.stat_result) -> None:
    """Give the top of a new file system, which is root's, to the node's user. Raises Refused."""
    if os.geteuid() != 0 or node.st_uid == 0 or not path.is_dir():
        return
    with contextlib.ExitStack() as descriptors:
        disk = pin(path, descriptors)
        require_safe(disk, node.st_uid)
        disk.chown(node.st_uid, node.st_gid)
        mark(disk, node.st_uid)


def disk_at(path: str, cluster_id: bytes, node_id: int) -> str:
    """Give the id of the disk at a path; empty: there is none. Raises Refused (another's)."""
    try:
        directory = RealDirectory(path, make=False)
    except FileNotFoundError:
        return ""
    except Refused:
        raise Refused(f"disk {path} is there and in use: it cannot be given up") from None
    try:
        return look_at(directory, name=path, cluster_id=cluster_id, node_id=node_id)
    finally:
        directory.close()
