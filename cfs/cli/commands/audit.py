"""`cfs admin audit`: list and verify the audit log."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.report import Events, report
from cfs.core.api import admin
from cfs.core.api.audit import Entry
from cfs.fs.display.audit_log import PAGE, Verifier, as_csv, completed, time_of
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import ConfigurationError

LIMIT = 100
NUMBER_MAX = 1 << 62


def audit(
    directory: Administrator = ADMIN,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit", "-n", min=1, help=f"Entries to read. Default: {LIMIT}, or all with --after."
        ),
    ] = None,
    after: Annotated[
        int | None,
        typer.Option(min=0, max=NUMBER_MAX, help="Start after this entry; 0 is the beginning."),
    ] = None,
    verify: Annotated[  # noqa: FBT002
        bool, typer.Option("--verify", help="Check the hash chain of the whole log.")
    ] = False,
    anchor: Annotated[
        str, typer.Option(help="With --verify: require the NUMBER:DIGEST of an earlier check.")
    ] = "",
    csv: Annotated[bool, typer.Option("--csv", help="Print CSV.")] = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Show or verify the audit log.

    The log records administrative actions and refused sign-ins from the command line, the admin API
    and the console. The setting audit_days limits its age.
    """
    if verify and (csv or limit or after is not None):
        raise ConfigurationError("--verify checks the whole log; omit --limit, --after and --csv")
    if anchor and not (verify and re.fullmatch(r"[1-9][0-9]{0,17}:[0-9a-f]{64}", anchor)):
        raise ConfigurationError("--anchor is not usable; add --verify, and copy the whole anchor")
    if csv and as_json:
        raise ConfigurationError("--csv and --json exclude each other; omit one")
    if verify:
        _verify(directory, anchor, as_json=as_json)
    elif csv:
        typer.echo(as_csv(_entries(directory, after, limit)), nl=False)
    elif as_json:
        for entry in _entries(directory, after, limit):
            typer.echo(json.dumps(admin.plain(entry)))
    else:
        for entry in completed(list(_entries(directory, after, limit))):
            typer.echo(_line(entry))


def _entries(directory: Path, after: int | None, limit: int | None) -> Iterator[Entry]:
    last = call_admin(directory, admin.AuditList(limit=0)).last
    position = max(0, last - (limit or LIMIT)) if after is None else after
    left = limit or last - position
    while left > 0 and position < last:
        page = call_admin(directory, admin.AuditList(after=position, limit=min(left, PAGE)))
        if not page.entries:
            return
        yield from page.entries
        position, left = page.entries[-1].number, left - len(page.entries)


def _verify(directory: Path, anchor: str, *, as_json: bool) -> None:
    verifier = Verifier(anchor)
    while not verifier.done:
        verifier.add(call_admin(directory, verifier.request))
    message = f"the audit log is intact: {verifier.count} entries"
    if verifier.anchor:
        message += f"\nanchor: {verifier.anchor}"
    report("verified", message, as_json=as_json, entries=verifier.count, anchor=verifier.anchor)


def _line(entry: Entry) -> str:
    origin = ", ".join(filter(None, (entry.via, entry.address, f"as {entry.identity}")))
    actor = f"{entry.user or 'unknown'} ({origin})" if entry.via or entry.user else entry.identity
    arguments = "" if entry.arguments == "{}" else f" {entry.arguments}"
    detail = f": {entry.detail}" if entry.detail else ""
    return one_line(
        f"{entry.number:>5}  {time_of(entry)}  {entry.outcome:<8}{actor}  "
        f"{entry.action}{arguments}{detail}"
    )
