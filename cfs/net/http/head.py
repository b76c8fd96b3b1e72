"""The lines before a body: read by h11, written here.

h11 knows what else is sent as a request and must not pass: folded lines, blanks before colons, two
lengths. It reads one head at a time and never sees a body, which would cost three copies.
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
"""A key of 1,024 bytes takes 3 KiB, its metadata 2 KiB, a signature 1 KiB; each may come twice."""
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"

_END = re.compile(rb"\n\r?\n")
_NO_HEAD = re.compile(rb"[\0\v\f]|\r[^\n]")
"""h11 refuses these, too, but in a time that grows with the square of the blanks before them."""
_NO_VALUE = re.compile(r"[\0\r\n]")


class Head:
    """A request's first lines."""

    __slots__ = (
        "chunked", "close", "current", "expects", "headers", "length", "method", "path", "query",
    )  # fmt: skip

    def __init__(self, event: h11.Request) -> None:
        """Take over what h11 has read. Raises BadRequest."""
        headers: dict[str, str] = {}
        for raw_name, raw_value in event.headers:
            name, value = raw_name.decode("ascii"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        self.headers = headers
        self.method = event.method.decode("ascii")
        target = event.target.decode("ascii")
        if not target.startswith("/") and "://" in target:  # as to a proxy
            try:
                parts = urlsplit(target)
            except ValueError:
                raise BadRequest(400, f"{target!r} is no address") from None
            target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self.path, _, self.query = target.partition("?")
        self.chunked = "transfer-encoding" in headers
        if self.chunked and "content-length" in headers:
            raise BadRequest(400, "a body has a length or comes in chunks, not both")
        if self.chunked and event.http_version < b"1.1":
            raise BadRequest(400, "a body in chunks needs HTTP/1.1")
        self.length = 0 if self.chunked else int(headers.get("content-length", 0))
        self.current = event.http_version >= b"1.1"
        words = headers.get("connection", "").lower()
        self.close = not self.current or "close" in words
        self.expects = self.current and headers.get("expect", "").lower() == "100-continue"


def parse(data: bytearray) -> Head | None:
    """Take a head off the beginning of `data`; None when more is to come. Raises BadRequest."""
    while data[:2] == b"\r\n":  # some end a body so
        del data[:2]
    found = _END.search(data)
    size = found.end() if found else len(data)
    if size > HEAD_BYTES_MAX:
        raise BadRequest(431, f"the head of a request has at most {HEAD_BYTES_MAX} bytes")
    if not found and (not data or data[:1].isalpha()):
        return None
    if _NO_HEAD.search(data, 0, size):
        raise BadRequest(400, "this is no HTTP request: its head has a control character")
    reader = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
    reader.receive_data(bytes(data[:size]))
    try:
        event = reader.next_event()
    except h11.RemoteProtocolError as error:
        raise BadRequest(error.error_status_hint, f"this is no HTTP request: {error}") from None
    if not isinstance(event, h11.Request):
        return None
    del data[:size]
    return Head(event)


def compose(status: int, headers: Mapping[str, str]) -> bytes:
    """Give the first lines of an answer."""
    lines = [_first_line(status), f"date: {_date(int(time.time()))}"]
    for name, value in headers.items():
        assert not _NO_VALUE.search(name + value), f"{name!r} would end the line"
        lines.append(f"{name}: {value}")
    lines.append("\r\n")
    return "\r\n".join(lines).encode("latin-1", "replace")


@lru_cache(maxsize=64)
def _first_line(status: int) -> str:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"


@lru_cache(maxsize=2)
def _date(second: int) -> str:
    return formatdate(second, usegmt=True)
