"""Decodes user-saved text files: tokens, invitations, key shares and configuration.

Notepad adds a byte order mark, PowerShell writes UTF-16, and mail or chat programs put no-break
spaces and invisible characters into what is copied from them.
"""

from __future__ import annotations

import codecs
import unicodedata


def encoding_of(data: bytes) -> str:
    """Return the Unicode encoding of a text that begins with a byte order mark or with ASCII."""
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if b"\0" in data[:2]:
        return "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
    return "utf-8-sig"


def read_secret(data: bytes) -> str:
    """Decode an ASCII token or key from a saved text file, leaving any damage to its parser."""
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError:
        text = data.decode("cp1252" if encoding == "utf-8-sig" else encoding, errors="replace")
    return without_typography(text)


def without_typography(text: str) -> str:
    """Remove invisible characters from text, and normalise its spaces and line endings."""
    kinds = {character: unicodedata.category(character) for character in set(text)}
    plain = {
        ord(c): " " if kind == "Zs" else "" for c, kind in kinds.items() if kind in {"Zs", "Cf"}
    }
    return text.translate(plain).replace("\r\n", "\n").replace("\r", "\n")
