"""Asks the root leader one thing, as whoever lives in a node directory."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import typer

from cfs.core.errors import Malformed, Refused

if TYPE_CHECKING:
    from cfs.core.api import admin

_T = TypeVar("_T")

ASK_S = 20.0
_UNKNOWN = ("there is no command", " takes no ")
"""What a root leader of any version says to a command or argument that came after it."""


def label_of(path: str) -> str:
    r"""Write a path as the cluster keeps it: bytes that are not UTF-8 as `\xff`."""
    return os.fsencode(path).decode(errors="backslashreplace")


def ask_root(directory: Path, method: str, request: Any, *, timeout_s: float = ASK_S) -> Any:
    """Connect, ask, give the reply. Raises the error tree."""
    try:
        msgspec.msgpack.encode(request)
    except UnicodeEncodeError as error:
        raise Refused(
            f"{error.object}: the cluster is asked in UTF-8, which this name is not; "
            "name its directory, or rename it"
        ) from None
    # half a second of reading modules: a completion and a page of help do without
    from cfs.cli import unanswered  # noqa: PLC0415
    from cfs.fs.node.process import Process  # noqa: PLC0415
    from cfs.net.tasks import open_tasks  # noqa: PLC0415

    async def run() -> Any:
        process = Process(directory)
        async with open_tasks() as nursery:
            await nursery.start(process.pool.run)
            try:
                reply = await unanswered.ask(process, method, request, timeout_s=timeout_s)
            except Refused as error:
                if method == "root.admin" and "may not call" in str(error):
                    raise Refused(
                        f"{directory} belongs to the {process.member.role} {process.member.name}, "
                        "who may not do this; name an administrator's directory with --dir"
                    ) from error
                raise
            except Malformed as error:
                if method == "root.admin" and any(said in str(error) for said in _UNKNOWN):
                    raise Refused(
                        "the metadata node that leads runs older software, which cannot do this: "
                        "upgrade the metadata nodes first (cfs status names them)"
                    ) from error
                raise
            await process.view.settle()
            nursery.cancel_scope.cancel()
            return reply

    return run_once(run)


def ask_admin(
    directory: Path, command: admin.Request[admin.A], *, timeout_s: float = ASK_S
) -> admin.A:
    """Give a command to the root leader; give its answer."""
    from cfs.core.api import admin  # noqa: PLC0415 - `cfs status` does without its 100 classes

    reply = ask_root(directory, "root.admin", admin.pack(command), timeout_s=timeout_s)
    return admin.unpack(command, reply)


def run_once(main: Callable[..., Awaitable[_T]], *arguments: Any) -> _T:
    """Run a trio program; ^C is one KeyboardInterrupt, in whatever nurseries it arrives."""
    import trio  # noqa: PLC0415 - as above

    try:
        return trio.run(main, *arguments)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt) is None:
            raise
        raise KeyboardInterrupt from None


@contextmanager
def until_interrupted() -> Iterator[None]:
    """Let ^C be the end of a command that goes on until then."""
    try:
        yield
    except KeyboardInterrupt:
        raise typer.Exit(0) from None
