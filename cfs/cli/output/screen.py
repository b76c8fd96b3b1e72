r"""Escapes command output, so that untrusted text cannot control the terminal.

A file name may contain anything but `/` and NUL: brackets that look like rich markup, terminal
escape sequences, line breaks, or invalid UTF-8. All output therefore goes through this module:

* `Console` prints rich tables and lines, with markup disabled. Use `styled` for colours.
* `guard` wraps standard output and error in a `Screen`, for `typer.echo`, `print` and logs.
* `one_line` also escapes line breaks, for a name within a line. `quoted` quotes a path for a
  suggested command.

Escapes follow Python and C: `\x1b`, `\n`, and `\xff` for a non-UTF-8 byte. `--json` prints exact
names.
"""

from __future__ import annotations

import codecs
import contextlib
import re
import shlex
import sys
from typing import Any, TextIO

import rich.console
from rich.file_proxy import FileProxy
from rich.text import Text

_BYTES = "cfs-bytes"
"""Name of the codecs' error handler that shows bytes which are not UTF-8."""
_BIDIRECTIONAL = "\u202a-\u202e\u2066-\u2069"
"""Unicode bidirectional controls, which make a terminal reorder text."""
_CONTROL = re.compile(f"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff{_BIDIRECTIONAL}]")
_BREAKING = re.compile(f"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff{_BIDIRECTIONAL}]")
_NAMED = {"\t": "\\t", "\n": "\\n", "\r": "\\r"}


def escape_controls(text: str) -> str:
    """Escape terminal control characters, except line breaks and tabs."""
    return _CONTROL.sub(_escaped, text)


def one_line(text: object) -> str:
    """Escape terminal control characters and line breaks in a name, path or error."""
    return _BREAKING.sub(_escaped, str(text))


def quoted(path: object) -> str:
    """Quote a path for the shell, for use in a suggested command."""
    text = str(path)
    if one_line(text) == text:
        return shlex.quote(text)
    escaped = one_line(text.replace("\\", "\\\\")).replace("'", "\\'")
    return f"$'{escaped}'"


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


def _escaped(match: re.Match[str]) -> str:
    return _escape_character(match[0])


def _escape_character(character: str) -> str:
    """Return the backslash escape for a character."""
    number = ord(character)
    if 0xDC80 <= number <= 0xDCFF:  # a raw byte, as os.fsdecode represents it
        return f"\\x{number - 0xDC00:02x}"
    return _NAMED.get(character) or (f"\\x{number:02x}" if number < 0x100 else f"\\u{number:04x}")


def _show_bytes(error: UnicodeError) -> tuple[str, int]:
    """Escape the characters that the stream's encoding cannot represent."""
    assert isinstance(error, UnicodeEncodeError)
    return "".join(map(_escape_character, error.object[error.start : error.end])), error.end
