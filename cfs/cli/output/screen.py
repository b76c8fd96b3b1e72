"""Escapes command output, so that untrusted text cannot control the terminal.

A file name may contain anything but `/` and NUL: brackets that look like rich markup, terminal
escape sequences, line breaks, or invalid UTF-8. All output is therefore escaped:

* `Console` prints rich tables and lines, with markup disabled. Use `styled` for colours.
* `streams.guard` wraps standard output and error, for `typer.echo`, `print` and logs.

`cfs.fs.display.escaping` defines the escapes. `--json` prints exact names.
"""

from __future__ import annotations

from typing import Any

import rich.console
from rich.file_proxy import FileProxy
from rich.text import Text

from cfs.cli.output.streams import Screen
from cfs.fs.display.escaping import escape_controls

FileProxy.register(Screen)  # a progress bar puts no proxy of its own before such a stream


def styled(text: object, style: str) -> Text:
    """Return escaped text with a rich style, without interpreting markup."""
    return Text(escape_controls(str(text)), style=style)


class Console(rich.console.Console):
    """A rich console without markup; `wide` replaces the width of 80 for redirected output."""

    def __init__(self, *, wide: int | None = None, width: int | None = None, **more: Any) -> None:
        super().__init__(width=width, markup=False, emoji=False, **more)
        if wide is not None and not self.is_terminal:
            self.width = wide

    def render_str(self, text: str, **options: Any) -> Text:
        """Render a string literally, even if `options` request markup."""
        return super().render_str(
            escape_controls(text), **{**options, "markup": False, "emoji": False}
        )
