"""Patterns of policies and CORS rules: `*` stands for any characters, `?` may stand for one.

What lies between two stars is taken at the first place where it fits, which leaves most room for
the rest. So no choice is taken back, and stars do not multiply the time as they do in a regular
expression.
"""

from __future__ import annotations

import re
from functools import lru_cache


def fits(pattern: str, text: str, *, marks: bool = True) -> bool:
    """Tell whether a whole text fits a pattern; without `marks`, `?` stands for itself."""
    find = _find_marked if marks and "?" in pattern else str.find
    first, *pieces = pattern.split("*")
    if find(text, first, 0, len(first)) < 0:
        return False
    if not pieces:
        return len(text) == len(first)
    last = pieces.pop()
    at, end = len(first), len(text) - len(last)
    if end < at or find(text, last, end, len(text)) < 0:
        return False
    for piece in pieces:
        at = find(text, piece, at, end)
        if at < 0:
            return False
        at += len(piece)
    return True


def _find_marked(text: str, piece: str, start: int, end: int, /) -> int:
    """Do as `str.find`, with `?` for any character."""
    found = _compiled(piece).search(text, start, end)
    return -1 if found is None else found.start()


@lru_cache(maxsize=256)
def _compiled(piece: str) -> re.Pattern[str]:
    return re.compile(".".join(map(re.escape, piece.split("?"))), re.DOTALL)
