"""What a command tells of what it did: a sentence for people, an event for programs.

With `--json` an event is a JSON object, one a line: `event` says what was done, and the others to
what, named as in the lists of `cfs`. Jobs are followed by the same (`cfs.cli.commands.jobs`). A failure is
an object, too, the last line of standard error: `error` is what people read, `exit_code` how the
command ends.
"""

from __future__ import annotations

import json
import sys
from itertools import takewhile
from typing import Annotated, Any

import typer

from cfs.cli.output.screen import one_line

Json = Annotated[bool, typer.Option("--json", help="For programs.")]
Events = Annotated[bool, typer.Option("--json", help="For programs: events, one a line.")]


def report(event: str, sentence: str, *, as_json: bool, **about: Any) -> None:
    """Say what was done; an empty sentence is for commands that are silent when all is well."""
    if as_json:
        typer.echo(json.dumps({"event": event, **about}, default=str))
    elif sentence:
        typer.echo(sentence)


def report_failure(error: object, exit_code: int, *, as_json: bool) -> None:
    """Say why the command ends."""
    said = json.dumps({"error": str(error), "exit_code": exit_code})
    typer.echo(said if as_json else f"cfs: {one_line(error)}", err=True)


def for_programs() -> bool:
    """Tell whether this process was started with `--json`."""
    return "--json" in takewhile(lambda word: word != "--", sys.argv[1:])
