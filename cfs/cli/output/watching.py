"""Shows an answer again and again until ^C: a picture for people, a line of JSON for programs."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any, TypeVar

import typer
from rich.console import RenderableType
from rich.live import Live

from cfs.cli.ask import until_interrupted
from cfs.cli.output.screen import Console, styled
from cfs.core.errors import CfsError

_T = TypeVar("_T")


def watch(
    ask: Callable[[], _T], picture: Callable[[_T], RenderableType], plain: Callable[[_T], Any],
    *, every_s: float, as_json: bool,
) -> None:  # fmt: skip
    """Ask every `every_s` seconds; while nobody answers, say so and ask again."""
    with until_interrupted():
        if as_json:
            while True:
                try:
                    said = plain(ask())
                except CfsError as error:
                    said = {"error": str(error)}
                typer.echo(json.dumps(said))
                time.sleep(every_s)
        with Live(console=Console(), refresh_per_second=4) as live:
            while True:
                try:
                    live.update(picture(ask()))
                except CfsError as error:
                    live.update(styled(f"no answer: {error}", "red"))
                time.sleep(every_s)
