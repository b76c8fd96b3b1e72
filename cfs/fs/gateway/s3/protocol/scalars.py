"""Parses numbers and dates from clients, returning None for invalid input.

Python's own parsers raise several different exceptions for such input. The caller decides how to
treat an invalid value.
"""

from __future__ import annotations

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

DIGITS_MAX = 100
"""Maximum digits in a number: more than S3 needs, and below the limit of `int`."""


def read_decimal(text: str) -> int | None:
    """Parse a non-negative integer of ASCII digits; return None if it is invalid."""
    return int(text) if len(text) <= DIGITS_MAX and text.isascii() and text.isdecimal() else None


def read_iso_date(text: str) -> datetime | None:
    """Parse an ISO 8601 date, in UTC by default; return None if it is invalid."""
    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        return None
    return date if date.tzinfo else date.replace(tzinfo=UTC)


def read_http_date(text: str) -> datetime | None:
    """Parse an HTTP date, in UTC by default; return None if it is invalid."""
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, TypeError, OverflowError):
        return None
    return date if date.tzinfo else date.replace(tzinfo=UTC)
