"""Variables in the resources of a policy and in what its conditions compare with.

    ${aws:username}   ${aws:username, 'guest'}   ${*}   ${?}   ${$}

What is filled in is never a wildcard. A text with a variable that has no value fits nothing, as in
AWS ("IAM policy elements: Variables and tags"). Other variables are refused when a policy is put;
in one that is stored they have no value.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from cfs.fs.gateway.s3.protocol.errors import S3Error

LANGUAGE = "2012-10-17"
"""The `Version` of the policies that have variables."""
USER = "aws:username"
_VARIABLE = re.compile(
    rf"\$\{{(?:(?P<sign>[*?$])\}}|(?P<user>{USER})(?:, *'(?P<default>[^']*)')?\}})?", re.IGNORECASE
)


def fill(said: str, user: str | None, quote: Callable[[str], str] = str) -> str | None:
    """Give a text with its variables replaced, each through `quote`; None: one has no value."""
    pieces, at = [], 0
    for found in _VARIABLE.finditer(said):
        value = (user or found["default"]) if found["user"] else found["sign"]
        if value is None:
            return None
        pieces += [said[at : found.start()], quote(value)]
        at = found.end()
    return "".join([*pieces, said[at:]])


def literal(text: str) -> str:
    """Give `*` and `?` as characters that are no wildcards, and that no key or header has.

    For what is filled into a pattern, and for the text that is held against it.
    """
    return text.replace("*", "\ud800").replace("?", "\ud801")


def escaped(text: str) -> str:
    """Give a text in which nothing is a variable."""
    return text.replace("${", "${$}{")


def check_variables(said: str) -> None:
    """Refuse variables that never have a value. Raises MalformedPolicy."""
    if fill(said, "somebody") is None:
        raise S3Error("MalformedPolicy", f"{said} has a variable other than ${{{USER}}}")
