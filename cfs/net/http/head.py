"""Parses HTTP request headers with h11 and writes response headers.

h11 handles the malformed requests that must not pass: folded lines, spaces before colons,
conflicting lengths. It parses one header block at a time and never sees a body, which would cost
three copies.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from urllib.parse import urlsplit

import h11

from cfs.net.http.message import BadRequest

HEAD_BYTES_MAX = 32 << 10
"""Size limit for the HTTP request line and headers.

A 1,024-byte key takes 3 KiB, its metadata 2 KiB and a signature 1 KiB; each may appear twice.
"""
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"

_END = re.compile(rb"\n\r?\n")
_INVALID_IN_HEAD = re.compile(rb"[\0\v\f]|\r[^\n]")
"""The control characters that are invalid in HTTP request headers.

h11 also rejects them, but takes quadratic time after spaces.
"""
_INVALID_IN_VALUE = re.compile(r"[\0\r\n]")


class Head:
    """The parsed request line and headers."""

    __slots__ = (
        "chunked",
        "close",
        "current",
        "expects",
        "headers",
        "length",
        "method",
        "path",
        "query",
    )

    def __init__(self, event: h11.Request) -> None:
        """Take an HTTP request's line and headers from the h11 parser's event.

        Raises BadRequest.
        """
        headers: dict[str, str] = {}
        for raw_name, raw_value in event.headers:
            name, value = raw_name.decode("ascii"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        self.headers = headers
        self.method = event.method.decode("ascii")
        target = event.target.decode("ascii")
        if not target.startswith("/") and "://" in target:  # absolute form, as sent to a proxy
            try:
                parts = urlsplit(target)
            except ValueError:
                raise BadRequest(400, f"{target!r} is not a valid URL") from None
            target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self.path, _, self.query = target.partition("?")
        self.chunked = "transfer-encoding" in headers
        if self.chunked and "content-length" in headers:
            raise BadRequest(400, "a request cannot have both Content-Length and Transfer-Encoding")
        if self.chunked and event.http_version < b"1.1":
            raise BadRequest(400, "a chunked body needs HTTP/1.1")
        self.length = 0 if self.chunked else int(headers.get("content-length", 0))
        self.current = event.http_version >= b"1.1"
        words = headers.get("connection", "").lower()
        self.close = not self.current or "close" in words
        self.expects = self.current and headers.get("expect", "").lower() == "100-continue"


def parse(data: bytearray) -> Head | None:
    """Parse and remove the HTTP request headers at a buffer's start; None if incomplete.

    Raises BadRequest.
    """
    while data[:2] == b"\r\n":  # some clients send CRLF after a body
        del data[:2]
    terminator = _END.search(data)
    size = terminator.end() if terminator else len(data)
    if size > HEAD_BYTES_MAX:
        raise BadRequest(431, f"the request headers exceed {HEAD_BYTES_MAX} bytes")
    if not terminator and (not data or data[:1].isalpha()):
        return None
    if _INVALID_IN_HEAD.search(data, 0, size):
        raise BadRequest(400, "invalid HTTP request: the headers contain a control character")
    reader = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
    reader.receive_data(bytes(data[:size]))
    try:
        event = reader.next_event()
    except h11.RemoteProtocolError as error:
        raise BadRequest(error.error_status_hint, f"invalid HTTP request: {error}") from None
    if not isinstance(event, h11.Request):
        return None
    del data[:size]
    return Head(event)


def compose(status: int, headers: Mapping[str, str]) -> bytes:
    """Encode the status line and headers of an HTTP response."""
    lines = [_status_line(status), f"date: {_date(int(time.time()))}"]
    for name, value in headers.items():
        assert not _INVALID_IN_VALUE.search(name + value), (
            f"header {name!r} contains a line break or NUL"
        )
        lines.append(f"{name}: {value}")
    lines.append("\r\n")
    return "\r\n".join(lines).encode("latin-1", "replace")


@lru_cache(maxsize=64)
def _status_line(status: int) -> str:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"


@lru_cache(maxsize=2)
def _date(second: int) -> str:
    return formatdate(second, usegmt=True)
