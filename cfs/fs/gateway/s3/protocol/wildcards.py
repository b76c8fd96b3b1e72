"""Wildcard patterns of policies and CORS rules: `*` for any string, `?` for one character.

Each piece between two stars is matched at its earliest position, which leaves the most text for the
rest. There is no backtracking, so stars do not multiply the running time as they do in a regular
expression.
"""

from __future__ import annotations

import re
from functools import lru_cache


def matches(pattern: str, text: str, *, marks: bool = True) -> bool:
    """Return whether a whole string matches a pattern with `*` and `?` wildcards.

    Without `marks`, `?` is literal.
    """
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
    """Search like `str.find`, with `?` matching any character."""
    match = _compiled(piece).search(text, start, end)
    return -1 if match is None else match.start()


@lru_cache(maxsize=256)
def _compiled(piece: str) -> re.Pattern[str]:
    return re.compile(".".join(map(re.escape, piece.split("?"))), re.DOTALL)
