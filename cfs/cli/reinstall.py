"""Lets the commands that set up one machine continue after the loss of its system disk.

`cfs node restore-meta` brings back only the metadata node. `cfs setup` and `cfs up` then
create the other members again, as they do after any interruption, and the data disks are adopted.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from cfs.cli.calls import call_admin
from cfs.core.api import admin as api
from cfs.core.errors import Refused
from cfs.fs.display.escaping import quoted
from cfs.fs.meta.mirror.copy_format import files_on
from cfs.fs.store import identity


def require_unused(disks: Iterable[Path], meta: Path) -> None:
    """Raise Refused if a disk for a new cluster holds the data of an earlier one."""
    used = [disk for disk in disks if disk.is_dir() and identity.peek(disk)]
    if used and not any(map(files_on, used)):
        raise Refused(
            f"{quoted(used[0])} holds the data of a cluster, but these disks have no mirror of its "
            "metadata: if the cluster has other machines, run cfs node join with a new --name and "
            "these disks; otherwise add the missing disks, or restore a backup with cfs admin "
            "restore; for a new cluster, empty the disks"
        )
    if used:
        options = " ".join(f"--disk {quoted(disk)}" for disk in used)
        raise Refused(
            f"{quoted(used[0])} holds the data of a cluster: to bring it back, run 'cfs node "
            f"restore-meta --dir {quoted(meta)} --master-key FILE {options}' and repeat this "
            "command; for a new cluster, empty the disks"
        )


def release_name(admin: Path, role: str, name: str) -> None:
    """Revoke the member that had a name before its directory was lost, if there is one."""
    certificates = call_admin(admin, api.CertificateList()).certificates
    if any((each.role, each.name) == (role, name) and not each.revoked for each in certificates):
        call_admin(admin, api.Revoke(name=name, role=role))
