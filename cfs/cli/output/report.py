"""Prints a CLI command's result as a sentence, or with `--json` as a one-line JSON event.

An event is a JSON object on one line. `event` names the action, and the other fields use the same
names as the listings of `cfs`. Job progress has the same form (`cfs.cli.commands.jobs`). A failure
is an object on the last line of standard error, with the message in `error`, and `exit_code`.
"""

from __future__ import annotations

import json
import sys
from itertools import takewhile
from typing import Annotated, Any

import typer

from cfs.fs.display.escaping import one_line

Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Events = Annotated[bool, typer.Option("--json", help="Print JSON events, one per line.")]


def report(event: str, sentence: str, *, as_json: bool, **fields: Any) -> None:
    """Print a command's result as text or as a JSON event; an empty sentence prints no text."""
    if as_json:
        typer.echo(json.dumps({"event": event, **fields}, default=str))
    elif sentence:
        typer.echo(sentence)


def report_failure(error: object, exit_code: int, *, as_json: bool) -> None:
    """Print a command's error to standard error, as text or JSON."""
    encoded = json.dumps({"error": str(error), "exit_code": exit_code})
    typer.echo(encoded if as_json else f"cfs: {one_line(error)}", err=True)


def json_requested() -> bool:
    """Return whether this process was started with `--json`."""
    return "--json" in takewhile(lambda word: word != "--", sys.argv[1:])
