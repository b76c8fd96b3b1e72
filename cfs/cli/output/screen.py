r"""What commands print: the text of users and of the cluster is shown as it is, and steers nothing.

A name may hold anything but `/` and NUL: brackets that rich would take for markup, escape sequences
that a terminal would obey, line breaks, bytes that are not UTF-8. Whatever a command prints goes
through here:

* `Console` prints tables and lines of rich; strings in them are no markup. Colours are given to
  `styled`, never written into a string.
* `guard` puts a `Screen` before standard output and error, for `typer.echo`, `print` and logs.
* `one_line` is for a name within a line: a line break in it is escaped, too. `typed` is for a path
  in a command that is proposed.

Escapes look as in Python and C: `\x1b`, `\n`; a byte that is not UTF-8 is `\xff`. `--json` gives
exact names.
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
"""They make a terminal show text in another order than it has."""
_STEERING = re.compile(f"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff{_BIDIRECTIONAL}]")
_BREAKING = re.compile(f"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff{_BIDIRECTIONAL}]")
_NAMED = {"\t": "\\t", "\n": "\\n", "\r": "\\r"}


def harmless(text: str) -> str:
    """Escape what a terminal would obey; line breaks and tabs stay."""
    return _STEERING.sub(_escaped, text)


def one_line(text: object) -> str:
    """Escape what a terminal would obey and what would end the line; for names, paths, errors."""
    return _BREAKING.sub(_escaped, str(text))


def typed(path: object) -> str:
    """Give a path as a person types it in a shell, for commands that are proposed."""
    text = str(path)
    if one_line(text) == text:
        return shlex.quote(text)
    escaped = one_line(text.replace("\\", "\\\\")).replace("'", "\\'")
    return f"$'{escaped}'"


def styled(text: object, style: str) -> Text:
    """Give text a colour; nothing in it is markup."""
    return Text(harmless(str(text)), style=style)


class Console(rich.console.Console):
    """Prints for people. `wide`: columns where there is no terminal, else cut at 80."""

    def __init__(self, *, wide: int | None = None, width: int | None = None, **more: Any) -> None:
        super().__init__(width=width, markup=False, emoji=False, **more)
        if wide is not None and not self.is_terminal:
            self.width = wide

    def render_str(self, text: str, **options: Any) -> Text:
        """Make a string what is printed, as it is; rich asks for markup by `options`, in vain."""
        return super().render_str(harmless(text), **{**options, "markup": False, "emoji": False})


class Screen(FileProxy):
    """A text stream on which nothing but rich can steer a terminal.

    Rich writes to `rich_proxied_file` instead, and puts no proxy of its own before a `FileProxy`.
    """

    def __init__(self, file: TextIO) -> None:
        super().__init__(rich.console.Console(file=file), file)
        self._file = file

    @property
    def encoding(self) -> str:  # type: ignore[override]
        """See `io.TextIOBase`; typer looks at it."""
        return self._file.encoding

    @property
    def errors(self) -> str | None:  # type: ignore[override]
        """See `io.TextIOBase`; typer looks at it."""
        return self._file.errors

    def write(self, text: str) -> int:
        """Write text, harmless."""
        self._file.write(harmless(text))
        return len(text)

    def flush(self) -> None:
        """Hand over what was written."""
        self._file.flush()

    def writable(self) -> bool:
        """Tell that it can be written to: `io.IOBase` says no."""
        return True


def guard() -> None:
    """Put a `Screen` before standard output and error of this process."""
    codecs.register_error(_BYTES, _show_bytes)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None or isinstance(stream, Screen):
            continue
        with contextlib.suppress(AttributeError):  # a test's own
            stream.reconfigure(errors=_BYTES)
        setattr(sys, name, Screen(stream))


def _escaped(match: re.Match[str]) -> str:
    return _shown(match[0])


def _shown(character: str) -> str:
    """Give the escape of a character."""
    number = ord(character)
    if 0xDC80 <= number <= 0xDCFF:  # os.fsdecode keeps a byte so
        return f"\\x{number - 0xDC00:02x}"
    return _NAMED.get(character) or (f"\\x{number:02x}" if number < 0x100 else f"\\u{number:04x}")


def _show_bytes(error: UnicodeError) -> tuple[str, int]:
    """Show what the encoding of a stream has no bytes for."""
    assert isinstance(error, UnicodeEncodeError)
    return "".join(map(_shown, error.object[error.start : error.end])), error.end
