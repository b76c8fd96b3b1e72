"""Substitutes variables in the resources and condition values of a bucket policy.

    ${aws:username}   ${aws:username, 'guest'}   ${*}   ${?}   ${$}

A substituted value is never a wildcard. A string with an unset variable matches nothing, as in AWS
("IAM policy elements: Variables and tags"). Other variables are refused in a new policy, and are
unset in a stored one. As in AWS, a policy of any other `Version` than `LANGUAGE`, or of none, has
no variables. MinIO substitutes them there too, so such a policy is accepted with a warning.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable

from cfs.fs.gateway.s3.protocol.errors import S3Error

LANGUAGE = "2012-10-17"
"""The bucket policy language `Version` that supports policy variables."""
USER = "aws:username"
_VARIABLE = re.compile(
    rf"\$\{{(?:(?P<sign>[*?$])\}}|(?P<user>{USER})(?:, *'(?P<default>[^']*)')?\}})?", re.IGNORECASE
)


def fill(template: str, user: str | None, quote: Callable[[str], str] = str) -> str | None:
    """Substitute policy variables, passing each value through `quote`; None if one is unset."""
    pieces, at = [], 0
    for match in _VARIABLE.finditer(template):
        value = (user or match["default"]) if match["user"] else match["sign"]
        if value is None:
            return None
        pieces += [template[at : match.start()], quote(value)]
        at = match.end()
    return "".join([*pieces, template[at:]])


def literal(text: str) -> str:
    """Replace `*` and `?` with non-wildcard placeholders that no key or header contains.

    Apply this both to values substituted into a pattern and to the string matched against it.
    """
    return text.replace("*", "\ud800").replace("?", "\ud801")


def escaped(text: str) -> str:
    """Escape a string so that no part of it is read as a policy variable."""
    return text.replace("${", "${$}{")


def version_warnings(text: str | None) -> tuple[str, ...]:
    """Return a warning if an accepted policy has variables that its `Version` makes plain text."""
    if not text or "${" not in text or json.loads(text).get("Version") == LANGUAGE:
        return ()
    warning = (
        f'without "Version": "{LANGUAGE}", variables such as ${{{USER}}} are plain text in this '
        "policy, so a Deny that relies on one has no effect; add that Version, and set it again"
    )
    return (warning,)


def check_variables(template: str) -> None:
    """Refuse bucket policy variables that never have a value. Raises MalformedPolicy."""
    if fill(template, "user") is None:
        raise S3Error("MalformedPolicy", f"{template} has a variable other than ${{{USER}}}")
