"""Validates the versions and locations by which operators and agents name a release."""

from __future__ import annotations

import re

from cfs.core.errors import Refused

SOURCE_MAX = 1024
_NUMBER = "(0|[1-9][0-9]{0,8})"


def check_version(version: str) -> str:
    """Return a release version, which is safe to use as a file name. Raises Refused."""
    if not re.fullmatch(rf"{_NUMBER}\.{_NUMBER}\.{_NUMBER}", version):
        raise Refused(f"{version!r} is not a release version; use three numbers, such as 1.4.0")
    return version


def is_older(version: str, other: str) -> bool:
    """Return whether `version` precedes `other`. Raises Refused unless both are X.Y.Z."""
    first, second = ([*map(int, check_version(v).split("."))] for v in (version, other))
    return first < second


def check_source(source: str) -> None:
    """Raise Refused unless the source is an absolute path or an HTTP(S) URL."""
    known = source.startswith(("/", "http://", "https://"))
    if not known or not source.isprintable() or len(source) > SOURCE_MAX:
        raise Refused(
            f"{source[:80]!r} is not a release's location; use an absolute path or an HTTP(S) URL"
        )
