"""Parses HTTP request headers and writes response headers.

A request in the plainest form is split here, several times faster than by h11. h11 parses all
others, and handles the malformed requests that must not pass: folded lines, spaces before colons,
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
_PLAIN = re.compile(r"([A-Z]++) (/[!-~]*+) HTTP/1\.1\r\n((?:[-0-9A-Za-z]++:[ -~]*+\r\n)++)\r\n")
_PLAIN_LENGTH = re.compile(r"[0-9]{1,18}")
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

    def __init__(self, method: str, target: str, headers: dict[str, str], *, current: bool) -> None:
        """Take the parts of a request; `current` means HTTP/1.1 or later. Raises BadRequest."""
        self.headers = headers
        self.method = method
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
        if self.chunked and not current:
            raise BadRequest(400, "a chunked body needs HTTP/1.1")
        self.length = 0 if self.chunked else int(headers.get("content-length", 0))
        self.current = current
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
    block = data[:size]
    if (head := _parse_plain(block.decode("latin-1")) or _parse_any(bytes(block))) is not None:
        del data[:size]
    return head


def _parse_plain(block: str) -> Head | None:
    """Parse printable headers without repeats and chunks; return None for any others."""
    if (match := _PLAIN.fullmatch(block)) is None:
        return None
    fields = [line.partition(":") for line in match[3].splitlines()]
    headers = {name.lower(): value.strip() for name, _, value in fields}
    if len(headers) < len(fields) or "host" not in headers or "transfer-encoding" in headers:
        return None
    if not _PLAIN_LENGTH.fullmatch(headers.get("content-length", "0")):
        return None
    return Head(match[1], match[2], headers, current=True)


def _parse_any(block: bytes) -> Head | None:
    if _INVALID_IN_HEAD.search(block):
        raise BadRequest(400, "invalid HTTP request: the headers contain a control character")
    reader = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
    reader.receive_data(block)
    try:
        event = reader.next_event()
    except h11.RemoteProtocolError as error:
        raise BadRequest(error.error_status_hint, f"invalid HTTP request: {error}") from None
    if not isinstance(event, h11.Request):
        return None
    headers: dict[str, str] = {}
    for raw_name, raw_value in event.headers:
        name, value = raw_name.decode("ascii"), raw_value.decode("latin-1")
        headers[name] = f"{headers[name]},{value}" if name in headers else value
    method, target = event.method.decode("ascii"), event.target.decode("ascii")
    return Head(method, target, headers, current=event.http_version >= b"1.1")


def compose(status: int, headers: Mapping[str, str]) -> bytes:
    """Encode the status line and headers of an HTTP response."""
    lines = [_status_line(status), f"date: {_date(int(time.time()))}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    assert not _INVALID_IN_VALUE.search("".join(lines)), "a header contains a line break or NUL"
    lines.append("\r\n")
    return "\r\n".join(lines).encode("latin-1", "replace")


@lru_cache(maxsize=64)
def _status_line(status: int) -> str:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"


@lru_cache(maxsize=2)
def _date(second: int) -> str:
    return formatdate(second, usegmt=True)
