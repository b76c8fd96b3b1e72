"""Escapes command output, so that untrusted text cannot control the terminal.

A file name may contain anything but `/` and NUL: brackets that look like rich markup, terminal
escape sequences, line breaks, or invalid UTF-8. All output therefore goes through this module:

* `Console` prints rich tables and lines, with markup disabled. Use `styled` for colours.
* `guard` wraps standard output and error in a `Screen`, for `typer.echo`, `print` and logs.

`cfs.fs.display.escaping` defines the escapes. `--json` prints exact names.
"""

from __future__ import annotations

import codecs
import contextlib
import sys
from typing import Any, TextIO

import rich.console
from rich.file_proxy import FileProxy
from rich.text import Text

from cfs.fs.display.escaping import escape_character, escape_controls

_BYTES = "cfs-bytes"
"""Name of the codecs' error handler that shows bytes which are not UTF-8."""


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


class Screen(FileProxy):
    """A text stream that escapes control characters in all output except rich's own.

    Rich writes to `rich_proxied_file` instead, and puts no proxy of its own before a `FileProxy`.
    """

    def __init__(self, file: TextIO) -> None:
        super().__init__(rich.console.Console(file=file), file)
        self._file = file

    @property
    def encoding(self) -> str:  # type: ignore[override]
        """The text encoding of the underlying output stream, which the Typer library reads."""
        return self._file.encoding

    @property
    def errors(self) -> str | None:  # type: ignore[override]
        """The encoding error handler of the wrapped stream, which typer inspects."""
        return self._file.errors

    def write(self, text: str) -> int:
        """Write text with control characters escaped."""
        self._file.write(escape_controls(text))
        return len(text)

    def flush(self) -> None:
        """Flush the underlying standard output or error stream."""
        self._file.flush()

    def writable(self) -> bool:
        """Report the stream as writable, unlike the `io.IOBase` default."""
        return True


def guard() -> None:
    """Wrap standard output and error so that control characters are escaped."""
    codecs.register_error(_BYTES, _show_bytes)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None or isinstance(stream, Screen):
            continue
        with contextlib.suppress(AttributeError):  # a test's replacement stream
            stream.reconfigure(errors=_BYTES)
        setattr(sys, name, Screen(stream))


def _show_bytes(error: UnicodeError) -> tuple[str, int]:
    """Escape the characters that the stream's encoding cannot represent."""
    assert isinstance(error, UnicodeEncodeError)
    return "".join(map(escape_character, error.object[error.start : error.end])), error.end
