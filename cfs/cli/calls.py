"""Sends one RPC to the root Raft group's leader, with the credentials in a node directory."""

from __future__ import annotations

import os
import pwd
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import typer

from cfs.core.api.audit import Actor
from cfs.core.api.methods import ROOT_ADMIN, Method, ReplyT, RequestT
from cfs.core.errors import Malformed, Refused
from cfs.fs.display.escaping import stored_path

if TYPE_CHECKING:
    from cfs.core.api import admin

_T = TypeVar("_T")

CALL_TIMEOUT_S = 20.0
_UNKNOWN = ("there is no command", " takes no ")
"""Error texts with which an older cluster rejects an admin command or argument unknown to it."""


def call_root(
    directory: Path,
    method: Method[RequestT, ReplyT],
    request: RequestT,
    *,
    timeout_s: float = CALL_TIMEOUT_S,
) -> ReplyT:
    """Send one RPC to the root Raft group's leader and return the reply. Raises CfsError."""
    try:
        msgspec.msgpack.encode(request)
    except UnicodeEncodeError as error:
        raise Refused(
            f"{error.object}: this name is not valid UTF-8, which cluster requests "
            "require; specify its parent directory, or rename it"
        ) from None
    # These imports take half a second, and shell completion and --help do not need them.
    from cfs.cli import quorum_probe  # noqa: PLC0415
    from cfs.fs.node.process import Process  # noqa: PLC0415
    from cfs.net.tasks import open_tasks  # noqa: PLC0415

    async def run() -> ReplyT:
        process = Process(directory)
        async with open_tasks() as nursery:
            await nursery.start(process.pool.run)
            try:
                reply = await quorum_probe.call_leader(
                    process, method, request, timeout_s=timeout_s
                )
            except Refused as error:
                if method == "root.admin" and "may not call" in str(error):
                    raise Refused(
                        f"{directory} belongs to the {process.member.role} "
                        f"{process.member.name}, which may not do this; specify an "
                        "administrator's directory with --dir"
                    ) from error
                raise
            except Malformed as error:
                if method == "root.admin" and any(fragment in str(error) for fragment in _UNKNOWN):
                    raise Refused(
                        "the root leader runs older software that does not support "
                        "this command: upgrade the metadata nodes first (cfs status "
                        "lists them)"
                    ) from error
                raise
            await process.view.settle()
            nursery.cancel_scope.cancel()
            return reply

    return run_once(run)


def call_admin(
    directory: Path, command: admin.Request[admin.A], *, timeout_s: float = CALL_TIMEOUT_S
) -> admin.A:
    """Send an admin command to the root Raft group's leader and return the typed reply."""
    from cfs.core.api import admin  # noqa: PLC0415 - slow, and `cfs status` does not need it

    reply = call_root(directory, ROOT_ADMIN, admin.pack(command, actor()), timeout_s=timeout_s)
    return admin.unpack(command, reply)


def actor() -> Actor:
    """Return the user who runs this command and the host's name, for the audit log."""
    try:
        user = os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        user = str(os.getuid())
    return Actor(user=stored_path(user), via="cli", address=stored_path(os.uname().nodename))


def run_once(main: Callable[..., Awaitable[_T]], *arguments: Any) -> _T:
    """Run a trio program; raise Ctrl-C as a plain KeyboardInterrupt, not an exception group."""
    import trio  # noqa: PLC0415 - slow import

    try:
        return trio.run(main, *arguments)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt) is None:
            raise
        raise KeyboardInterrupt from None


@contextmanager
def until_interrupted() -> Iterator[None]:
    """Treat Ctrl-C as a successful exit, for commands that run until interrupted."""
    try:
        yield
    except KeyboardInterrupt:
        raise typer.Exit(0) from None
