"""`cfs node own`: give a node's directory and disks to the user that serves them.

The systemd units run it before each start, as root: a node that was served by root until now, or
where root has left files since, goes on as the user `cfs`. Only what root owns changes hands.

After the first run that user can rewrite `cfs.toml`, so the file alone never decides what is given
away. A disk is given when root names it: with `--disk`, or in a `cfs.toml` that only root can have
written. Such a disk gets an extended attribute that only root can set, and later runs enter no
other disks. `cfs.cli.node_files` keeps links and races from leading anywhere else.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import stat
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.node_files import Pinned, acting_as, pin, pin_entry
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import typed
from cfs.core.errors import Refused
from cfs.fs.node.configuration import FILE_NAME as CONFIGURATION
from cfs.fs.node.process import configuration_of
from cfs.fs.store.ledger import FILE_NAME as LEDGER

USER = "cfs"
MARK = "trusted.cfs.owner"
"""On a disk's directory: the uid, in decimal, to which root has given the disk."""


def own(
    directory: Annotated[Path, typer.Option("--dir", help="The node's directory.")],
    user: Annotated[str, typer.Option(help="Who serves it.")] = USER,
    as_json: Json = False,  # noqa: FBT002
    disk: Annotated[
        list[Path] | None,
        typer.Option(help="A disk that was added after the node's first start; repeatable."),
    ] = None,
) -> None:
    """Give a node's directory and disks to the user that its systemd unit runs as.

    The disks in cfs.toml are given only while that file is still root's, at the first start.
    """
    try:
        who = pwd.getpwnam(user)
    except KeyError:
        raise Refused(
            f"there is no user {user}: cfs install-system-files makes it where systemd runs, "
            f"useradd --system --no-create-home {user} elsewhere"
        ) from None
    with contextlib.ExitStack() as descriptors:
        if not os.path.lexists(directory / CONFIGURATION):
            configuration_of(directory)  # raises the usual error for a directory without a node
        node = pin(directory, descriptors)
        _admit(node, who)
        named = [pin(path, descriptors) for path in disk or ()]
        if _is_configured_by_root(node):
            # the node's directory comes last, so that an interrupted first run is still the first
            given = _give_disks([*named, *_first_disks(node, descriptors)], who)
            given += _give_tree(node, who)
        else:
            given = _give_disks(named, who) + _give_tree(node, who)
            given += sum(_give_tree(one, who) for one in _marked_disks(node, who, descriptors))
    said = f"{given} files and directories of root are {user}'s now" if given else ""
    report("given", said, as_json=as_json, user=user, entries=given)


def mark(disk: Pinned, uid: int) -> None:
    """Record that root has given a disk to a user, where the file system can keep that."""
    with contextlib.suppress(OSError):
        os.setxattr(disk.handle, MARK, b"%d" % uid)


def require_safe(place: Pinned, uid: int) -> None:
    """Raise Refused unless `place` is a directory that root may give to a user.

    Whoever can write to a parent can rename another of root's directories to the path. A mount
    point cannot be renamed.
    """
    if not stat.S_ISDIR(place.status.st_mode):
        raise Refused(f"{place.path} is not a directory; name the directory of a node or disk")
    mounted = place.parent is not None and place.parent.status.st_dev != place.status.st_dev
    if place.status.st_uid != uid and not place.placed_by_root and not mounted:
        raise Refused(
            f"{place.path} lies below a directory that other users than root can change; check "
            f"that it is the right one, then run 'chown {uid} {typed(place.path)}'"
        )


def _admit(place: Pinned, who: pwd.struct_passwd) -> None:
    """Check a directory that root has named, and let the user pass through its parents."""
    require_safe(place, who.pw_uid)
    above = place.parent
    while above is not None:
        mode, uid, gid = above.status.st_mode, above.status.st_uid, above.status.st_gid
        by_group = gid == who.pw_gid and mode & stat.S_IXGRP
        if not mode & stat.S_IXOTH and uid != who.pw_uid and not by_group:
            at_home = above.path.parts[:2] in {("/", "root"), ("/", "home")}
            if at_home or not above.placed_by_root:
                advice = "keep nodes outside of home directories" if at_home else "open it"
                raise Refused(
                    f"{who.pw_name} cannot reach {place.path}: {above.path} is closed to others; "
                    f"{advice}"
                )
            above.handle.chmod(stat.S_IMODE(mode) | stat.S_IXOTH)
        above = above.parent


def _is_configured_by_root(node: Pinned) -> bool:
    if not node.controlled_by_root:
        return False
    with contextlib.ExitStack() as descriptors, contextlib.suppress(Refused, OSError):
        return pin(node.path / CONFIGURATION, descriptors).controlled_by_root
    return False


def _first_disks(node: Pinned, descriptors: contextlib.ExitStack) -> list[Pinned]:
    """Return the configured disks that exist; those of a node that never ran are created."""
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
    node: Pinned, who: pwd.struct_passwd, descriptors: contextlib.ExitStack
) -> list[Pinned]:
    """Return the configured disks that root has given before; warn of those that are root's."""
    with acting_as(who.pw_uid, who.pw_gid):
        configured = configuration_of(node.path).storage.disks
    marked = []
    for name in configured:
        try:
            disk = pin(node.path / name, descriptors)
        except (Refused, OSError, ValueError):
            continue  # the node reports a disk that it cannot use
        if disk.status.st_uid == who.pw_uid:
            with contextlib.suppress(OSError):
                if os.getxattr(disk.handle, MARK) == b"%d" % who.pw_uid:
                    marked.append(disk)
        elif disk.status.st_uid == 0:
            typer.echo(
                f"! {typed(disk.path)} was not given to {who.pw_name}, because that user can edit "
                f"{CONFIGURATION}; if you added this disk, run: cfs node own --dir "
                f"{typed(node.path)} --disk {typed(disk.path)}", err=True,
            )  # fmt: skip
    return marked


def _give_disks(disks: list[Pinned], who: pwd.struct_passwd) -> int:
    for disk in disks:
        _admit(disk, who)
    for disk in disks:
        mark(disk, who.pw_uid)
    return sum(_give_tree(disk, who) for disk in disks)


def _give_tree(directory: Pinned, who: pwd.struct_passwd) -> int:
    """Give away root's files and directories in a tree, the top last; return their number."""
    given = 0
    for name in os.listdir(directory.handle):  # noqa: PTH208 names, to open by the descriptor
        with contextlib.ExitStack() as descriptors, contextlib.suppress(FileNotFoundError):
            entry = pin_entry(directory, name, descriptors)
            status = entry.status
            if stat.S_ISDIR(status.st_mode) and status.st_uid in {0, who.pw_uid}:
                given += _give_tree(entry, who)
            elif stat.S_ISREG(status.st_mode) and status.st_uid == 0 and _has_one_name(entry):
                entry.chown(who.pw_uid, who.pw_gid)
                given += 1
    if os.fstat(directory.descriptor).st_uid == 0:
        directory.chown(who.pw_uid, who.pw_gid)
        given += 1
    return given


def _has_one_name(file: Pinned) -> bool:
    """Tell whether a file lies only here: a link that is removed again also leaves one name."""
    assert file.parent is not None
    again = os.stat(file.path.name, dir_fd=file.parent.descriptor, follow_symlinks=False)
    return (
        os.path.samestat(file.status, again)
        and file.status.st_nlink == again.st_nlink == 1
        and file.status.st_ctime_ns == again.st_ctime_ns
    )
