"""`cfs node own`: transfer a node's directory and disks to its service user.

The systemd units run this as root before each start, so that a node that used to run as root, or in
whose directory root has left files, can run as the user `cfs`. `cfs.cli.handover` decides which
files change owner.

After the first run the service user can rewrite `cfs.toml` and rename the files on its disks. So a
disk is transferred only when root names it: with `--disk`, or in a `cfs.toml` that only root can
have written. Other runs do not access the disks at all.

A disk's fault must not keep the node from starting. Each disk therefore has a process of its own,
which is abandoned if it hangs, and only a disk named with `--disk` can fail the command.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import signal
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from multiprocessing import Pipe
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import handover, units
from cfs.cli.handover import Outcome, Transfer
from cfs.cli.node_files import Pinned, acting_as, pin
from cfs.cli.output.report import Json, report
from cfs.core.api.cluster import Role
from cfs.core.errors import CfsError, Refused
from cfs.fs.disk.advice import plain
from cfs.fs.display.escaping import quoted
from cfs.fs.node.configuration import FILE_NAME as CONFIGURATION
from cfs.fs.node.ports import DEFAULT_DISK
from cfs.fs.node.process import configuration_of
from cfs.fs.store.disk_list import FILE_NAME as DISK_LIST

SILENCE_S = 30.0
"""A disk counts as hung if one file takes this long."""


def own(
    directory: Annotated[Path, typer.Option("--dir", help="The node's directory.")],
    user: Annotated[str, typer.Option(help="The user that the node runs as.")] = handover.USER,
    as_json: Json = False,  # noqa: FBT002
    disk: Annotated[
        list[Path] | None,
        typer.Option(help="A disk to transfer after the node's first start; repeatable."),
    ] = None,
) -> None:
    """Transfer a node's directory and disks to its service user.

    The systemd units run this before each start. Disks listed in cfs.toml are only transferred at
    the first start, while root still owns that file. Run it with --disk for a disk that the node
    may not open. On a disk, only the top directory and CFS's own files change owner.
    """
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise Refused(
            f"there is no user {user}: cfs install-system-files creates it where systemd runs, "
            f"useradd --system --no-create-home {user} elsewhere"
        ) from None
    named = [path.absolute() for path in disk or ()]
    with contextlib.ExitStack() as descriptors:
        if not os.path.lexists(directory / CONFIGURATION):
            configuration_of(directory)  # raises the usual error for a directory without a node
        node, transfer, changed = pin(directory, descriptors), Transfer(account), 0
        handover.require_safe(node, account.pw_uid)
        is_first = _is_configured_by_root(node)
        first = _configured_disks(node) if is_first else []
        places = [node.path, *named, *first]
        handover.open_parents(node, account, places)
        never_ran, failed = not (node.path / DISK_LIST).exists(), []
        for path in dict.fromkeys([*named, *first]):
            create = never_ran and path in first
            work = partial(_transfer_disk, path, account, places, create=create)
            count, fault = _tally(_isolated(work))
            changed += count
            if fault and path in named:
                failed.append(_advice(node, path, user, fault))
            elif fault:
                typer.echo(f"! {_advice(node, path, user, fault)}", err=True)
        # The configuration comes after the disks, so an interrupted first run is still the first.
        changed += _tally(transfer.configuration(node))[0]
        with acting_as(account.pw_uid, account.pw_gid):  # the user may have made it a link
            configured = _configured_disks(node)
        count, fault = _tally(transfer.node(node, {*configured, *named}))
        changed += count
    if fault:
        typer.echo(f"! a file was not given to {user} ({fault})", err=True)
    if failed:
        raise Refused("; ".join(failed))
    message = f"{changed} files and directories of root now belong to {user}" if changed else ""
    report("given", message, as_json=as_json, user=user, entries=changed)


def _is_configured_by_root(node: Pinned) -> bool:
    # The SMB unit gives the gateway's files to root, although the user may have written them.
    if not node.controlled_by_root or node.path == (units.BASE_DIRECTORY / Role.GATEWAY).resolve():
        return False
    with contextlib.ExitStack() as descriptors, contextlib.suppress(Refused, OSError):
        return pin(node.path / CONFIGURATION, descriptors).controlled_by_root
    return False


def _configured_disks(node: Pinned) -> list[Path]:
    """Return the paths of a node's disks, without accessing them."""
    names = configuration_of(node.path).storage.disks
    if not names and DEFAULT_DISK in os.listdir(node.path):  # noqa: PTH208 only names
        names = (DEFAULT_DISK,)
    return [node.path / name for name in names]


def _advice(node: Pinned, disk: Path, user: str, fault: str) -> str:
    return (
        f"disk {quoted(disk)} was not given to {user} completely ({fault}); correct that, and "
        f"run: cfs node own --dir {quoted(node.path)} --disk {quoted(disk)}"
    )


def _transfer_disk(
    path: Path, account: pwd.struct_passwd, places: Collection[Path], *, create: bool
) -> Iterator[Outcome]:
    with contextlib.ExitStack() as descriptors:
        if create:
            with contextlib.suppress(FileExistsError):
                (pin(path.parent, descriptors).handle / path.name).mkdir(mode=0o700)
        disk = pin(path, descriptors)
        handover.require_safe_disk(disk, account.pw_uid)
        handover.open_parents(disk, account, places)
        yield from Transfer(account, handover.former_owners(disk)).disk(disk)


def _isolated(work: Callable[[], Iterable[Outcome]]) -> Iterator[Outcome]:
    """Run the work on a disk in a child process, and yield its errors as outcomes too.

    A thread would not do: a process cannot exit while one of its threads waits for a disk.
    """
    receiver, sender = Pipe(duplex=False)
    if not (child := os.fork()):
        try:
            os.closerange(0, 3)  # a reader of this command's output must not wait for the child
            try:
                for outcome in work():
                    sender.send(outcome)
            except (CfsError, OSError) as error:
                sender.send(plain(error) if isinstance(error, OSError) else str(error))
            sender.send(None)
        finally:
            os._exit(0)
    sender.close()
    with receiver:
        while receiver.poll(SILENCE_S):
            try:
                received: Outcome | None = receiver.recv()
            except EOFError:
                yield "the transfer has crashed"
                received = None
            if received is None:
                os.waitpid(child, 0)
                return
            yield received
    os.kill(child, signal.SIGKILL)
    yield f"no answer within {SILENCE_S:g} s"


def _tally(outcomes: Iterable[Outcome]) -> tuple[int, str]:
    """Return the number of changed files, and the first fault or ""."""
    changed, fault = 0, ""
    for outcome in outcomes:
        if isinstance(outcome, str):
            fault = fault or outcome
        else:
            changed += outcome
    return changed, fault
