"""`If-Match` and its like: RFC 9110, 13.2.2, as S3 reads it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import formatdate

from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_http_date

FIRST_S, LAST_S = -62_135_596_800, 253_402_300_799
"""The years 1 to 9999: what a date can say."""


def check_read(headers: Mapping[str, str], etag: str, mtime_ns: int, prefix: str = "") -> None:
    """Let a reader have an object. Raises PreconditionFailed, NotModified.

    `prefix`: of the headers' names, for the source of a copy.
    """
    seconds = mtime_ns // 1_000_000_000
    match, since = headers.get(prefix + "if-match"), headers.get(prefix + "if-unmodified-since")
    if match is not None:
        if not _names(match, etag):
            raise _failed("If-Match")
    elif since is not None and (moment := _seconds(since)) is not None and seconds > moment:
        raise _failed("If-Unmodified-Since")
    other, since = headers.get(prefix + "if-none-match"), headers.get(prefix + "if-modified-since")
    if other is not None:
        same = _names(other, etag, weak=True)
    else:
        moment = _seconds(since) if since is not None else None
        same = moment is not None and seconds <= moment
    if same:
        if prefix:
            raise _failed("If-None-Match" if other is not None else "If-Modified-Since")
        raise S3Error("NotModified", "the object is as before")


def is_as_known(headers: Mapping[str, str], there: Mapping[str, str]) -> bool:
    """Tell whether an object is the one of which `If-Range` wants the rest (RFC 9110, 13.1.5)."""
    known = headers.get("if-range", "").strip()
    return not known or known in {there["etag"], there["last-modified"]}


def check_write(headers: Mapping[str, str], etag: str | None) -> None:
    """Let a writer replace an object, by its ETag; None: there is none. Raises S3Error."""
    match, other = headers.get("if-match"), headers.get("if-none-match")
    if match is not None:
        if etag is None:
            raise S3Error("NoSuchKey", "there is no object that If-Match could mean")
        if not _names(match, etag):
            raise _failed("If-Match")
    if other is not None and etag is not None and _names(other, etag, weak=True):
        raise _failed("If-None-Match")


def check_removal(etag: str, modified: str, size: str, there: tuple[str, int, int]) -> None:
    """Let an object go if it is (ETag, mtime_ns, size) what is said; `""`: nothing is said.

    Raises PreconditionFailed.
    """
    if etag and not _names(etag, there[0]):
        raise _failed("If-Match")
    if modified and _moment(modified) != there[1] // 1_000_000_000:
        raise _failed("x-amz-if-match-last-modified-time")
    if size and size != str(there[2]):
        raise _failed("x-amz-if-match-size")


def _moment(text: str) -> float | None:
    """Read a time in either form, in whole seconds."""
    with suppress(ValueError):
        return datetime.fromisoformat(text).timestamp() // 1
    return _seconds(text)


def _names(header: str, etag: str, *, weak: bool = False) -> bool:
    """Compare entity tags; a weak one matches only in `If-None-Match` (RFC 9110, 8.8.3.2)."""
    tags = [tag.strip().removeprefix("W/" if weak else "").strip('"') for tag in header.split(",")]
    return "*" in tags or etag in tags


def _seconds(date: str) -> float | None:
    """Read a date; None: it is none, and the condition does not count."""
    moment = read_http_date(date)
    return None if moment is None else moment.timestamp()


def _failed(condition: str) -> S3Error:
    message = "At least one of the preconditions you specified did not hold"
    return S3Error("PreconditionFailed", message, Condition=condition)


def http_date(mtime_ns: int) -> str:
    """Give a time as HTTP headers have it."""
    return formatdate(mtime_ns // 1_000_000_000, usegmt=True)


def xml_date(mtime_ns: int) -> str:
    """Give a time as S3's documents have it: in whole seconds, as the header `last-modified`."""
    seconds = min(max(mtime_ns // 1_000_000_000, FIRST_S), LAST_S)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.000Z"
