"""Implements `--watch`: repeats a query until Ctrl-C, as a live display or JSON lines."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any, TypeVar

import typer
from rich.console import RenderableType
from rich.live import Live

from cfs.cli.calls import until_interrupted
from cfs.cli.output.screen import Console, styled
from cfs.core.errors import CfsError

_T = TypeVar("_T")


def watch(
    query: Callable[[], _T],
    render: Callable[[_T], RenderableType],
    plain: Callable[[_T], Any],
    *,
    every_s: float,
    as_json: bool,
) -> None:
    """Run and display a query every `every_s` seconds, showing errors and continuing."""
    with until_interrupted():
        if as_json:
            while True:
                try:
                    value = plain(query())
                except CfsError as error:
                    value = {"error": str(error)}
                typer.echo(json.dumps(value))
                time.sleep(every_s)
        with Live(console=Console(), refresh_per_second=4) as live:
            while True:
                try:
                    live.update(render(query()))
                except CfsError as error:
                    live.update(styled(f"no response: {error}", "red"))
                time.sleep(every_s)
