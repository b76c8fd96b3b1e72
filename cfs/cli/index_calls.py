"""Options and calls shared by the commands that query the file index."""

from __future__ import annotations

import grp
import pwd
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer

from cfs.cli.calls import call_admin
from cfs.cli.mounted import path_inside
from cfs.cli.output.report import json_requested
from cfs.core.api import admin
from cfs.core.api.reports import BUILDING, QUERY_S_MAX, ROWS_MAX, Consumers, Rows
from cfs.core.api.volumes import check_name, path_of
from cfs.core.errors import Refused
from cfs.fs.display.escaping import stored_path
from cfs.fs.node.quantity import ConfigurationError, parse_age, parse_duration

OVERHEAD_S = 30
"""Time for finding the leader and updating the index, on top of a query's own timeout."""
BUILD_S_MAX = 6 * 3600
RETRY_S = 0.5
STALE_S = 60
NUMBER_MAX = (1 << 63) - 1

ROOT = Path("/")
Tree = Annotated[
    Path, typer.Argument(help="A directory: on a mount, or from the root of CFS.", readable=False)
]
Limit = Annotated[int, typer.Option(min=1, max=ROWS_MAX, help="The number of rows.")]
Timeout = Annotated[str, typer.Option(help="Stop the query after this time, up to 1h.")]


def ask(directory: Path, request: admin.IndexRequest[admin.A]) -> admin.A:
    """Send a query, waiting while the index is being built, and warn if the index is stale."""
    deadline = time.monotonic() + BUILD_S_MAX
    while True:
        try:
            reply = call_admin(directory, request, timeout_s=request.timeout_s + OVERHEAD_S)
        except Refused as error:
            if not str(error).startswith(BUILDING) or time.monotonic() > deadline:
                raise
            _note(str(error))
            time.sleep(RETRY_S)
            continue
        if isinstance(reply, Rows | Consumers) and reply.age_s > STALE_S:
            _note(f"! the index is {reply.age_s:.0f} s behind; see cfs admin index")
        return reply


def pages(directory: Path, first: Rows) -> Iterator[tuple[tuple[Any, ...], ...]]:
    """Yield the rows of a result, a page at a time."""
    yield first.rows
    for page in range(1, first.pages):
        yield call_admin(directory, admin.QueryPage(result_id=first.result_id, page=page)).rows


def tree_path(path: Path, volume: str | None = None) -> str:
    """Return a directory argument as the index spells it. With a volume, `/` is its root."""
    if volume is not None and path == ROOT:
        return path_of(check_name(volume))
    return stored_path(path_inside(path))


def timeout_s(text: str) -> int:
    """Parse `--timeout`. Raises ConfigurationError."""
    seconds = parse_duration(text)
    if not 1 <= seconds <= QUERY_S_MAX:
        raise ConfigurationError(f"--timeout {text} is out of range; give 1s to 1h")
    return seconds


def age_s(text: str | None) -> int | None:
    """Parse an age filter, and warn of an `m` that may mean months. Raises ConfigurationError."""
    if text is not None and (match := re.fullmatch(r"(\d+) ?m", text)):
        _note(f"! {text} means minutes; write {match[1]}mo for months")
    return None if text is None else min(parse_age(text), NUMBER_MAX)


def account_id(name: str | None, *, group: bool = False) -> int | None:
    """Return the id of a user or group of this machine, or a numeric id as it is."""
    if name is None:
        return None
    try:
        if name.isdecimal() and int(name) < 1 << 32:
            return int(name)
        return grp.getgrnam(name).gr_gid if group else pwd.getpwnam(name).pw_uid
    except (KeyError, ValueError):
        raise ConfigurationError(
            f"there is no {'group' if group else 'user'} {name} on this machine; use the numeric id"
        ) from None


def _note(text: str) -> None:
    if not json_requested():
        typer.echo(text, err=True)
