"""Checks that the systemd units can use a data disk, before and after it is configured.

Root's own access proves nothing: the nodes run as the user `cfs`, and in a sandbox. A disk below
/tmp is the worst case, since the node would store data in a directory that ends with the unit.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Collection, Iterable
from pathlib import Path

from cfs.cli import handover, units
from cfs.cli.node_files import acting_as, pin
from cfs.core.api.cluster import Role
from cfs.core.api.store import StoreStat
from cfs.core.errors import Refused
from cfs.fs.disk.advice import one_line, plain
from cfs.fs.display.escaping import quoted
from cfs.fs.store import layout

SANDBOX = {
    "ProtectHome": ("may not write to", ("/home", "/root", "/run/user")),
    "ProtectSystem": ("may not write to", ("/usr", "/boot", "/efi", "/etc")),
    "PrivateTmp": ("has its own, temporary", ("/tmp", "/var/tmp")),  # noqa: S108
}
"""For each setting of the nodes' units, its effect and the directories; see systemd.exec(5)."""
_NOBODY = 65534


def require_usable(disks: Collection[Path], roles: Iterable[Role] = (Role.STORAGE,)) -> None:
    """Raise Refused, with the cause, unless the units of some roles could use new disks."""
    for role in roles:
        for disk in disks:
            require_visible(disk, units.UNITS[role])
    for disk in filter(Path.is_dir, disks):  # the first start creates the others
        try:
            _require_transferable(disk, disks)
            layout.check_new(disk)
        except OSError as error:
            cause = one_line(error) or plain(error)
            raise Refused(f"--disk {quoted(disk)} cannot be used: {cause}") from None


def require_visible(disk: Path, unit: str = units.UNITS[Role.STORAGE]) -> None:
    """Raise Refused if a unit's sandbox hides a disk, or makes it read-only."""
    target = disk.resolve()
    for setting, (effect, tops) in SANDBOX.items():
        is_hidden = setting == "PrivateTmp"  # then a link from there fails too
        paths = (target, disk.absolute()) if is_hidden else (target,)
        top = next((top for top in tops for path in paths if path.is_relative_to(top)), "")
        if not top or units.property_of(unit, setting) == "no":
            continue
        if not _is_exempt(target, unit, is_hidden=is_hidden):
            raise Refused(
                f"the unit {unit} cannot use the disk {quoted(disk)}, because it {effect} {top} "
                f"({setting}): mount the disk elsewhere, such as below /srv"
            )


def require_open(disks: Iterable[Path], stat: StoreStat) -> None:
    """Raise Refused, with the node's own reason, if a running node does not use a disk."""
    usable = {disk.name for disk in stat.disks if disk.usable}
    causes = {code.disk: text for text, code in stat.coded_warnings}
    for disk in disks:
        if str(disk) not in usable and (cause := causes.get(str(disk))):
            raise Refused(
                f"the cluster runs, but the unit {units.UNITS[Role.STORAGE]} cannot use --disk "
                f"{quoted(disk)}: {cause}"
            )


def _is_exempt(disk: Path, unit: str, *, is_hidden: bool) -> bool:
    """Return whether a drop-in lets a unit write to a path."""
    names = ("BindPaths",) if is_hidden else ("BindPaths", "ReadWritePaths")
    listed = " ".join(units.property_of(unit, name) for name in names)
    return any(disk.is_relative_to(word.lstrip("-+").partition(":")[0]) for word in listed.split())


def _require_transferable(path: Path, disks: Collection[Path]) -> None:
    try:
        account = pwd.getpwnam(handover.USER)
    except KeyError:  # it will have no more rights than this
        account = pwd.struct_passwd((handover.USER, "", _NOBODY, _NOBODY, "", "", ""))
    with contextlib.ExitStack() as descriptors:
        disk = pin(path, descriptors)
        handover.require_safe_disk(disk, account.pw_uid)
        handover.closed_parents(disk, account, disks)
        if disk.status.st_uid in handover.former_owners(disk):
            return
        with acting_as(account.pw_uid, account.pw_gid):
            rights = os.R_OK | os.W_OK | os.X_OK
            is_open = os.access(".", rights, dir_fd=disk.descriptor, effective_ids=True)
        if not is_open:
            raise Refused(
                f"--disk {quoted(path)} belongs to user {disk.status.st_uid}, so the user "
                f"{account.pw_name} cannot write to it: run 'chown root {quoted(path)}', or name "
                "another directory"
            )
