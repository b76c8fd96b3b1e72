"""Numbers and dates in what clients send: read, or said to be none.

Python's own readers raise more than one kind of error for such texts. What it means that a text is
no number or no date is left to the caller.
"""

from __future__ import annotations

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

DIGITS_MAX = 100
"""More than any number here needs, and fewer than `int` refuses."""


def read_decimal(text: str) -> int | None:
    """Read a number from 0 on, in ASCII digits alone; None: it is none."""
    return int(text) if len(text) <= DIGITS_MAX and text.isascii() and text.isdecimal() else None


def read_http_date(text: str) -> datetime | None:
    """Read a date as headers have it, in UTC unless it names a zone; None: it is none."""
    try:
        moment = parsedate_to_datetime(text)
    except (ValueError, TypeError, OverflowError):
        return None
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
