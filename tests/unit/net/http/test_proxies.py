"""Forwarding headers count only from trusted proxies, and HTTP chunks end only with CRLF."""

from ipaddress import ip_network
from typing import Any

import pytest
import trio

from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import BadRequest, Request
from cfs.net.http.proxies import TrustedProxies

PROXIES = TrustedProxies([ip_network("10.0.0.0/24")])
UNUSED: Any = None


def resolved(peer: str, addresses: str, protocols: str) -> tuple[str, bool]:
    headers = {"x-forwarded-for": addresses, "x-forwarded-proto": protocols}
    request = Request(
        id="1",
        method="GET",
        path="/",
        query="",
        headers=headers,
        body=UNUSED,
        peer=peer,
        secure=False,
    )
    client = PROXIES.resolve(request)
    return client.peer, client.secure


@pytest.mark.parametrize(
    ("peer", "addresses", "protocols", "client"),
    [
        ("192.0.2.1", "10.0.0.5", "https", ("192.0.2.1", False)),
        ("10.0.0.1", "", "", ("10.0.0.1", False)),
        ("10.0.0.1", "192.0.2.1", "https", ("192.0.2.1", True)),
        ("10.0.0.1", "forged, 10.0.0.7, 192.0.2.1, 10.0.0.2", "https,http", ("192.0.2.1", False)),
        ("10.0.0.1", "192.0.2.1:4711", "HTTPS", ("192.0.2.1", True)),
        ("10.0.0.1", "[2001:db8::1]:4711", "http", ("2001:db8::1", False)),
        ("10.0.0.1", "::ffff:192.0.2.1", "", ("192.0.2.1", False)),
    ],
)
def test_the_client_is_the_last_untrusted_address(peer, addresses, protocols, client) -> None:
    assert resolved(peer, addresses, protocols) == client


def test_an_unreadable_address_is_not_taken_for_the_proxy() -> None:
    with pytest.raises(BadRequest, match="unknown"):
        resolved("10.0.0.1", "unknown", "")


@pytest.mark.parametrize(
    "chunks",
    [
        b"2\nab\r\n0\r\n\r\n",
        b"2;x\nab\r\n0\r\n\r\n",
        b"2\r\nab\n0\r\n\r\n",
        b"2\r\nab\r\n0\n\r\n",
        b"2\r\nab\r\n0\r\n\n",
        b"2\r\nab\r\n0\r\na: b\n\r\n",
        b"2\r\nab\r\n0\r\na: b\rc\r\n\r\n",
    ],
)
def test_chunk_lines_end_with_crlf(chunks: bytes) -> None:
    request_head = head.parse(
        bytearray(b"PUT / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n")
    )
    assert request_head is not None
    with pytest.raises(BadRequest, match="CRLF"):
        trio.run(StreamBody(request_head, UNUSED, bytearray(chunks)).read, 100)
