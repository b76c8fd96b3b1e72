"""`cfs node own`: transfer a node's directory and disks to its service user.

The systemd units run this as root before each start, so that a node that used to run as root, or in
which root has left files, can run as the user `cfs`. Only files owned by root are changed,
and on an adopted disk those of its former owner, whose uid a reinstallation may have changed.

After the first run the service user can rewrite `cfs.toml`, so that file alone never decides which
paths change owner. A disk is transferred only when root names it: with `--disk`, or in a `cfs.toml`
that only root can have written. Such a disk gets an extended attribute that only root can set, and
later runs enter no other disks. `cfs.cli.node_files` guards against symlinks and races.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import stat
from collections.abc import Collection
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.node_files import Pinned, acting_as, pin, pin_entry
from cfs.cli.output.report import Json, report
from cfs.core.errors import Refused
from cfs.fs.display.escaping import quoted
from cfs.fs.node.configuration import FILE_NAME as CONFIGURATION
from cfs.fs.node.process import configuration_of
from cfs.fs.store.identity import FILE_NAME as IDENTITY
from cfs.fs.store.ledger import FILE_NAME as LEDGER

USER = "cfs"
MARK = "trusted.cfs.owner"
"""Extended attribute of a disk directory: the decimal uid that root transferred it to."""


def own(
    directory: Annotated[Path, typer.Option("--dir", help="The node's directory.")],
    user: Annotated[str, typer.Option(help="The user that the node runs as.")] = USER,
    as_json: Json = False,  # noqa: FBT002
    disk: Annotated[
        list[Path] | None,
        typer.Option(help="A disk that was added after the node's first start; repeatable."),
    ] = None,
) -> None:
    """Transfer a node's directory and disks to its service user.

    The systemd units run this before each start. Disks listed in cfs.toml are only transferred at
    the first start, while root still owns that file. Run it with --disk after adding a disk.
    """
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise Refused(
            f"there is no user {user}: cfs install-system-files creates it where systemd runs, "
            f"useradd --system --no-create-home {user} elsewhere"
        ) from None
    with contextlib.ExitStack() as descriptors:
        if not os.path.lexists(directory / CONFIGURATION):
            configuration_of(directory)  # raises the usual error for a directory without a node
        node = pin(directory, descriptors)
        _admit(node, account)
        named = [pin(path, descriptors) for path in disk or ()]
        if _is_configured_by_root(node):
            # the node's directory comes last, so that an interrupted first run is still the first
            changed = _chown_disks([*named, *_first_disks(node, descriptors)], account)
            changed += _chown_tree(node, account)
        else:
            changed = _chown_disks(named, account) + _chown_tree(node, account)
            changed += sum(
                _chown_tree(marked, account) for marked in _marked_disks(node, account, descriptors)
            )
    message = f"{changed} files and directories of root now belong to {user}" if changed else ""
    report("given", message, as_json=as_json, user=user, entries=changed)


def mark(disk: Pinned, uid: int) -> None:
    """Record the new owner of a disk in an extended attribute, where supported."""
    with contextlib.suppress(OSError):
        os.setxattr(disk.handle, MARK, b"%d" % uid)


def require_safe(place: Pinned, uid: int) -> None:
    """Raise Refused unless root can safely transfer the directory to a user.

    A user with write access to a parent could rename another of root's directories to this path. A
    mount point cannot be renamed.
    """
    if not stat.S_ISDIR(place.status.st_mode):
        raise Refused(f"{place.path} is not a directory; name the directory of a node or disk")
    mounted = place.parent is not None and place.parent.status.st_dev != place.status.st_dev
    if place.status.st_uid != uid and not place.placed_by_root and not mounted:
        raise Refused(
            f"{place.path} is below a directory that other users can change; check "
            f"that it is the right one, then run 'chown {uid} {quoted(place.path)}'"
        )


def _admit(place: Pinned, account: pwd.struct_passwd) -> None:
    """Check that a directory is safe to chown to a user, and let the user traverse its parents."""
    require_safe(place, account.pw_uid)
    ancestor = place.parent
    while ancestor is not None:
        mode, uid, gid = ancestor.status.st_mode, ancestor.status.st_uid, ancestor.status.st_gid
        by_group = gid == account.pw_gid and mode & stat.S_IXGRP
        if not mode & stat.S_IXOTH and uid != account.pw_uid and not by_group:
            at_home = ancestor.path.parts[:2] in {("/", "root"), ("/", "home")}
            if at_home or not ancestor.placed_by_root:
                advice = (
                    "keep nodes outside of home directories"
                    if at_home
                    else "allow search access (chmod o+x)"
                )
                raise Refused(
                    f"{account.pw_name} cannot reach {place.path}: {ancestor.path} is private; "
                    f"{advice}"
                )
            ancestor.handle.chmod(stat.S_IMODE(mode) | stat.S_IXOTH)
        ancestor = ancestor.parent


def _is_configured_by_root(node: Pinned) -> bool:
    if not node.controlled_by_root:
        return False
    with contextlib.ExitStack() as descriptors, contextlib.suppress(Refused, OSError):
        return pin(node.path / CONFIGURATION, descriptors).controlled_by_root
    return False


def _first_disks(node: Pinned, descriptors: contextlib.ExitStack) -> list[Pinned]:
    """Return a node's existing disk directories, creating them if the node has never run."""
    never_ran = not (node.path / LEDGER).exists()
    disks = []
    for name in configuration_of(node.path).storage.disks:
        path = node.path / name
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if never_ran:
                with contextlib.suppress(FileExistsError):
                    (pin(path.parent, descriptors).handle / path.name).mkdir(mode=0o700)
            disks.append(pin(path, descriptors))
    return [disk for disk in disks if stat.S_ISDIR(disk.status.st_mode)]


def _marked_disks(
    node: Pinned, account: pwd.struct_passwd, descriptors: contextlib.ExitStack
) -> list[Pinned]:
    """Return the disks already chowned to the service user; warn about root-owned ones."""
    with acting_as(account.pw_uid, account.pw_gid):
        configured = configuration_of(node.path).storage.disks
    marked = []
    for name in configured:
        try:
            disk = pin(node.path / name, descriptors)
        except (Refused, OSError, ValueError):
            continue  # the node reports a disk that it cannot use
        if disk.status.st_uid == account.pw_uid:
            with contextlib.suppress(OSError):
                if os.getxattr(disk.handle, MARK) == b"%d" % account.pw_uid:
                    marked.append(disk)
        elif disk.status.st_uid == 0:
            typer.echo(
                f"! {quoted(disk.path)} was not given to {account.pw_name}, who can edit "
                f"{CONFIGURATION}; if its disk has failed or is not mounted, see cfs status; "
                "if you added this disk, run: cfs node own --dir "
                f"{quoted(node.path)} --disk {quoted(disk.path)}",
                err=True,
            )
    return marked


def _chown_disks(disks: list[Pinned], account: pwd.struct_passwd) -> int:
    for disk in disks:
        _admit(disk, account)
    for disk in disks:
        mark(disk, account.pw_uid)
    return sum(
        _chown_tree(disk, account, {0, _former_owner(disk)} - {account.pw_uid}) for disk in disks
    )


def _former_owner(disk: Pinned) -> int:
    """Return the owner of a directory that holds a node's data, and 0 for any other."""
    return disk.status.st_uid if os.path.lexists(disk.handle / IDENTITY) else 0


def _chown_tree(
    directory: Pinned, account: pwd.struct_passwd, owners: Collection[int] = (0,)
) -> int:
    """Chown the files of some owners in a tree, the top directory last, and return their number."""
    changed = 0
    for name in os.listdir(directory.handle):  # noqa: PTH208 names, to open by the descriptor
        with contextlib.ExitStack() as descriptors, contextlib.suppress(FileNotFoundError):
            entry = pin_entry(directory, name, descriptors)
            status = entry.status
            if stat.S_ISDIR(status.st_mode) and status.st_uid in {*owners, account.pw_uid}:
                changed += _chown_tree(entry, account, owners)
            elif stat.S_ISREG(status.st_mode) and status.st_uid in owners and _has_one_link(entry):
                entry.chown(account.pw_uid, account.pw_gid)
                changed += 1
    if os.fstat(directory.descriptor).st_uid in owners:
        directory.chown(account.pw_uid, account.pw_gid)
        changed += 1
    return changed


def _has_one_link(file: Pinned) -> bool:
    """Return whether a file has a single hard link, guarding against a racing unlink."""
    assert file.parent is not None
    again = os.stat(file.path.name, dir_fd=file.parent.descriptor, follow_symlinks=False)
    return (
        os.path.samestat(file.status, again)
        and file.status.st_nlink == again.st_nlink == 1
        and file.status.st_ctime_ns == again.st_ctime_ns
    )
