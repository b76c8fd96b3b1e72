"""Escapes control characters on standard output and error; `screen` explains why.

Every process uses this module, so it does not import rich, which only tables and progress need.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import sys
from typing import Any, TextIO

from cfs.fs.display.escaping import escape_character, escape_controls

_BYTES = "cfs-bytes"
"""Name of the codecs' error handler that shows bytes which are not UTF-8."""


class Screen(io.TextIOBase):
    """A text stream that escapes control characters in all output except rich's own.

    Rich writes to `rich_proxied_file` instead.
    """

    def __init__(self, file: TextIO) -> None:
        self._file = self.rich_proxied_file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def fileno(self) -> int:
        return self._file.fileno()

    def isatty(self) -> bool:
        return self._file.isatty()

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
