r"""Escapes untrusted text for a terminal or a shell.

Escapes follow Python and C: `\x1b`, `\n`, and `\xff` for a non-UTF-8 byte.
"""

from __future__ import annotations

import os
import re
import shlex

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


def _escaped(match: re.Match[str]) -> str:
    return escape_character(match[0])


def stored_path(path: str) -> str:
    r"""Return a path as the cluster stores it, with non-UTF-8 bytes escaped as `\xff`."""
    return os.fsencode(path).decode(errors="backslashreplace")


def escape_character(character: str) -> str:
    """Return the backslash escape for a character."""
    number = ord(character)
    if 0xDC80 <= number <= 0xDCFF:  # a raw byte, as os.fsdecode represents it
        return f"\\x{number - 0xDC00:02x}"
    return _NAMED.get(character) or (f"\\x{number:02x}" if number < 0x100 else f"\\u{number:04x}")
