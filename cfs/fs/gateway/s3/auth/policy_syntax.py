"""Says where and why the text of a policy is not JSON."""

from __future__ import annotations

import json
from contextlib import suppress


def syntax_fault(text: str) -> str:
    """Return the line and the cause of the first syntax error, or "" if none can be named."""
    with suppress(ValueError, RecursionError):
        try:
            json.loads(text)
        except json.JSONDecodeError as error:
            at, cause = _cause(text, error)
            line, column = text.count("\n", 0, at) + 1, at - text.rfind("\n", 0, at)
            return f"the policy is not JSON: line {line}, column {column} {cause}"
    return ""


def _cause(text: str, error: json.JSONDecodeError) -> tuple[int, str]:
    at = error.pos
    before, rest = text[:at].rstrip(), text[at:]
    trailing = "has a trailing comma; remove it"
    if rest.startswith(("//", "/*", "#")):
        return at, "has a comment; remove it"
    if before.endswith(",") and rest.startswith(("]", "}")):
        return len(before) - 1, trailing
    if rest.startswith(",") and rest[1:].lstrip().startswith(("]", "}")):  # from Python 3.13
        return at, trailing
    if rest.startswith(("'", "\u201c", "\u201d")):
        return at, 'has another quotation mark than "; replace it'
    if not rest.strip():
        return len(before), "is its end, but the document is incomplete; complete it"
    return at, f"is wrong ({error.msg.removesuffix(' at').lower()}); correct it"
