"""Fuzzes the HTTP parsers: any input is parsed or refused quickly."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from hypothesis import example, given
from hypothesis import strategies as st

from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import BadRequest
from tests.unit.damage import DIGITS, quickly, seeded, spliced

BEGIN = b"PUT /a?b HTTP/1.1\r\nhost: h\r\n"
CHUNKED = BEGIN + b"transfer-encoding: chunked\r\n\r\n"
CHUNKS = b"3;x=y\r\none\r\n4\r\n\ntwo\r\n0\r\nafter: all\r\n\r\n"


class Sent:
    """A fake stream that returns fixed data in pieces of one size."""

    def __init__(self, data: bytes, step: int) -> None:
        self._rest, self._step = memoryview(data), step

    async def receive_into(self, buffer: memoryview) -> int:
        count = min(len(buffer), len(self._rest), self._step)
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        return count


@seeded
@given(
    spliced(BEGIN + b"content-length: 3\r\nexpect: 100-continue\r\n\r\n")
    | spliced(b"GET http://h:80/a?b HTTP/1.0\r\nx: a\r\n b\r\n\r\n")
    | st.binary()
)
@example(BEGIN + f"content-length: {DIGITS}\r\n\r\n".encode())
@example(b"GET http://[/ HTTP/1.0\r\n\r\n")
def test_fuzzed_headers_parse_or_raise_bad_request(data: bytes) -> None:
    with suppress(BadRequest):
        head.parse(bytearray(data))


def fields_of(parsed: head.Head) -> dict[str, object]:
    return {name: getattr(parsed, name) for name in head.Head.__slots__}


LINES = st.builds(
    "{}:{}\r\n".format,
    st.sampled_from(["Host", "host", "Content-Length", "transfer-encoding", "Expect", "x a"]),
    st.sampled_from(["", " 3", "03 ", " 3, 3", "-1", "9" * 30, " chunked", "100-continue", "a: b"]),
)


@seeded
@given(
    spliced(BEGIN + b"Content-Length:  3 \r\nconnection: close\r\nx:\r\n\r\n")
    | st.lists(LINES, max_size=4).map(lambda lines: BEGIN + "".join([*lines, "\r\n"]).encode())
)
@example(b"GET / HTTP/1.1\r\nx: no host\r\n\r\n")
def test_the_short_parser_accepts_only_what_h11_reads_the_same(data: bytes) -> None:
    if (plain := head._parse_plain(data.decode("latin-1"))) is not None:
        assert fields_of(plain) == fields_of(head._parse_any(data))


def test_the_short_parser_takes_an_ordinary_request() -> None:
    assert head._parse_plain((BEGIN + b"Content-Length: 3\r\n\r\n").decode()).length == 3


@pytest.mark.parametrize("end", [b"\0", b"\v", b"\f", b"\r", b"\rx", b"x", b""])
@pytest.mark.parametrize("run", [b" ", b"\t", b"a ", b"\r\n ", b"\r\nx:"])
def test_long_headers_parse_quickly(run: bytes, end: bytes) -> None:
    data = BEGIN + b"x:" + run * (30_000 // len(run)) + end + b"\r\n\r\n"
    with quickly(), suppress(BadRequest):
        head.parse(bytearray(data))


@seeded
@given(spliced(CHUNKS), st.sampled_from([1, 7, 9999]))
@example(CHUNKS, 1)
@example(b"f" * 15 + b"\r\nshort", 7)
@example(b"1" + b" " * 100_000, 9999)
@example(b"0\r\n" + b"a: b\r\n" * 1000, 9999)
def test_fuzzed_chunked_bodies_parse_or_raise_bad_request(data: bytes, step: int) -> None:
    async def read() -> bytes | None:
        body = StreamBody(head.parse(bytearray(CHUNKED)), Sent(data, step), bytearray())
        with suppress(BadRequest):
            return await body.line(100) + await body.read(1000)
        return None

    with quickly():
        content = trio.run(read)
    assert content == b"one\ntwo" if data == CHUNKS else len(content or b"") < len(data) + 1
