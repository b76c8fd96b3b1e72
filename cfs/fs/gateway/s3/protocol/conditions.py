"""Conditional requests (`If-Match` and others): RFC 9110, 13.2.2, as S3 applies it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from wsgiref.handlers import format_date_time

from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_http_date

FIRST_S, LAST_S = -62_135_596_800, 253_402_300_799
"""The range of representable dates, years 1 to 9999, in Unix seconds."""


def check_read(headers: Mapping[str, str], etag: str, mtime_ns: int, prefix: str = "") -> None:
    """Check the preconditions of an S3 object read. Raises PreconditionFailed, NotModified.

    `prefix` is prepended to the header names, for the source of a copy.
    """
    seconds = mtime_ns // 1_000_000_000
    match, since = headers.get(prefix + "if-match"), headers.get(prefix + "if-unmodified-since")
    if match is not None:
        if not _matches_etag(match, etag):
            raise _failed("If-Match")
    elif since is not None and (timestamp := _seconds(since)) is not None and seconds > timestamp:
        raise _failed("If-Unmodified-Since")
    other, since = headers.get(prefix + "if-none-match"), headers.get(prefix + "if-modified-since")
    if other is not None:
        same = _matches_etag(other, etag, weak=True)
    else:
        timestamp = _seconds(since) if since is not None else None
        same = timestamp is not None and seconds <= timestamp
    if same:
        if prefix:
            raise _failed("If-None-Match" if other is not None else "If-Modified-Since")
        raise S3Error("NotModified", "the object has not been modified")


def if_range_matches(headers: Mapping[str, str], actual: Mapping[str, str]) -> bool:
    """Return whether `If-Range` is absent or matches the S3 object (RFC 9110, 13.1.5)."""
    validator = headers.get("if-range", "").strip()
    return not validator or validator in {actual["etag"], actual["last-modified"]}


def check_write(headers: Mapping[str, str], etag: str | None) -> None:
    """Check the preconditions of a write; `etag` is None for a new key. Raises S3Error."""
    match, other = headers.get("if-match"), headers.get("if-none-match")
    if match is not None:
        if etag is None:
            raise S3Error("NoSuchKey", "If-Match was specified, but the object does not exist")
        if not _matches_etag(match, etag):
            raise _failed("If-Match")
    if other is not None and etag is not None and _matches_etag(other, etag, weak=True):
        raise _failed("If-None-Match")


def check_removal(etag: str, modified: str, size: str, actual: tuple[str, int, int]) -> None:
    """Check a delete's preconditions against the S3 object's ETag, mtime_ns and size.

    An empty precondition is skipped. Raises PreconditionFailed.
    """
    if etag and not _matches_etag(etag, actual[0]):
        raise _failed("If-Match")
    if modified and _parse_time(modified) != actual[1] // 1_000_000_000:
        raise _failed("x-amz-if-match-last-modified-time")
    if size and size != str(actual[2]):
        raise _failed("x-amz-if-match-size")


def _parse_time(text: str) -> float | None:
    """Parse an ISO 8601 or HTTP date into whole Unix seconds."""
    with suppress(ValueError):
        return datetime.fromisoformat(text).timestamp() // 1
    return _seconds(text)


def _matches_etag(header: str, etag: str, *, weak: bool = False) -> bool:
    """Compare entity tags; a weak one matches only in `If-None-Match` (RFC 9110, 8.8.3.2)."""
    tags = [tag.strip().removeprefix("W/" if weak else "").strip('"') for tag in header.split(",")]
    return "*" in tags or etag in tags


def _seconds(date: str) -> float | None:
    """Parse an HTTP date into Unix seconds; None if invalid, which disables the condition."""
    timestamp = read_http_date(date)
    return None if timestamp is None else timestamp.timestamp()


def _failed(condition: str) -> S3Error:
    message = "At least one of the preconditions you specified did not hold"
    return S3Error("PreconditionFailed", message, Condition=condition)


def http_date(mtime_ns: int) -> str:
    """Format a timestamp as an HTTP date."""
    return format_date_time(mtime_ns // 1_000_000_000)


def xml_date(mtime_ns: int, *, exact: bool = False) -> str:
    """Format a timestamp for S3 XML, in whole seconds like the `last-modified` header.

    `exact` keeps the milliseconds, without which an imported object looks older than its original.
    """
    seconds = min(max(mtime_ns // 1_000_000_000, FIRST_S), LAST_S)
    fraction = mtime_ns // 1_000_000 % 1000 if exact else 0
    return f"{_second(seconds)}.{fraction:03}Z"


@lru_cache(maxsize=1024)
def _second(seconds: int) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}"
