"""Opens the HTTP client's connections, directly or through the proxy that the environment names.

`http_proxy`, `https_proxy` and `no_proxy` apply, and their upper-case forms if they are unset.
Loopback is always reached directly.

Webhook receivers and MinIO are usually on the local network, and missing from `no_proxy`. With
`direct_first`, the proxy is therefore only tried when a direct connection fails or is slow, and
only as a tunnel, so that the proxy's own answer is never taken for the server's.
"""

from __future__ import annotations

import base64
import math
import os
import re
import socket
import ssl
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

import trio

from cfs.net import tls
from cfs.net.http.stream import Gone, Stream
from cfs.net.resolver import Resolver

DIRECT_S = 2.0
"""The head start of a direct connection over a tunnel, with `direct_first`."""
PORTS = {"http": 80, "https": 443}
_TUNNEL_REPLY_BYTES = 16 << 10


class Origin(NamedTuple):
    """The scheme, host and port of a URL."""

    scheme: str
    host: str
    port: int

    @classmethod
    def of(cls, url: str) -> Origin:
        """Return the origin of a URL. Raises ValueError, whose text may quote the URL."""
        parts = urlsplit(url)
        host = (parts.hostname or "").encode("idna").decode()
        if parts.scheme not in PORTS or parts.port == 0 or not re.fullmatch("[!-~]+", host):
            raise ValueError("not an HTTP URL")
        return cls(parts.scheme, host, parts.port or PORTS[parts.scheme])

    @property
    def address(self) -> str:
        """The host with its port."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def authority(self) -> str:
        """The host, with its port unless that is the default."""
        return self.address.removesuffix(f":{PORTS[self.scheme]}")


class Proxy(NamedTuple):
    """A proxy, and the headers that authenticate a request to it."""

    origin: Origin
    headers: tuple[tuple[str, str], ...]


class Router:
    """Connects one client to its servers. Every method raises OSError."""

    def __init__(self, ca: str, *, direct_first: bool) -> None:
        self._ca, self._direct_first = ca, direct_first
        self._context: ssl.SSLContext | None = None
        self._resolver = Resolver()
        """Its own, so that a name server that hangs takes no threads from other work."""

    def forwarder(self, origin: Origin) -> Proxy | None:
        """Return the proxy that gets the requests themselves instead of a tunnel, if any."""
        return None if self._direct_first or origin.scheme == "https" else proxy_for(origin)

    async def look_up(self, origin: Origin) -> None:
        """Resolve the name of the first host on the way to a server."""
        proxy = None if self._direct_first else proxy_for(origin)
        first = proxy.origin if proxy else origin
        await self._resolver.resolve(first.host, first.port)

    async def connect(self, origin: Origin) -> Stream:
        """Return a connection for the requests to a server."""
        if self._direct_first:
            return await self._secured(await self._reach_either_way(origin), origin)
        if proxy := self.forwarder(origin):
            return await self._secured(await self._reach_proxy(proxy), proxy.origin)
        proxy = proxy_for(origin)
        sock = await (self._tunnel(proxy, origin) if proxy else self._reach(origin))
        return await self._secured(sock, origin)

    async def _reach(self, origin: Origin) -> socket.socket:
        addresses = await self._resolver.resolve(origin.host, origin.port)
        attempts = [partial(tls.connected, *one, limit_s=math.inf) for one in addresses]
        return await tls.first_connected(attempts, tls.ATTEMPT_DELAY_S)

    async def _reach_proxy(self, proxy: Proxy) -> socket.socket:
        try:
            return await self._reach(proxy.origin)
        except OSError as error:
            raise OSError(f"proxy {proxy.origin.address}: {error.strerror or error}") from None

    async def _reach_either_way(self, origin: Origin) -> socket.socket:
        try:
            proxy = proxy_for(origin)
        except OSError:  # a proxy of another kind, such as SOCKS, may be meant for other programs
            proxy = None
        if proxy is None:
            return await self._reach(origin)
        refusals: list[OSError] = []

        async def tunnel() -> socket.socket:
            try:
                return await self._tunnel(proxy, origin)
            except OSError as error:
                refusals.append(error)
                raise

        try:
            return await tls.first_connected([partial(self._reach, origin), tunnel], DIRECT_S)
        except OSError as first:
            if first in refusals:
                raise OSError(f"no direct connection; {first}") from None
            raise OSError(f"{first.strerror or first}; {refusals[0]}") from None

    async def _tunnel(self, proxy: Proxy, origin: Origin) -> socket.socket:
        if proxy.origin.scheme == "https" and proxy.headers:  # a tunnel begins without TLS
            raise OSError(
                f"proxy {proxy.origin.address}: TLS to a proxy is not supported; write http:// if "
                "its password may be sent in clear"
            )
        headers = (("Host", origin.address), *proxy.headers)
        lines = [f"CONNECT {origin.address} HTTP/1.1", *map(": ".join, headers), "", ""]
        sock = await self._reach_proxy(proxy)
        try:
            reply = await _ask(Stream(sock), "\r\n".join(lines).encode())
            status = re.match(rb"HTTP/1\.[01] (\d{3})\b", reply)
            if not (status and status[1].startswith(b"2")):
                answer = f"HTTP status {int(status[1])}" if status else "no valid HTTP response"
                raise OSError(f"proxy {proxy.origin.address}: {answer}")  # noqa: TRY301 - closes the socket
        except BaseException:
            sock.close()
            raise
        return sock

    async def _secured(self, sock: socket.socket, origin: Origin) -> Stream:
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if origin.scheme == "https":
                if self._context is None:
                    self._context = await trio.to_thread.run_sync(
                        trusting, self._ca, abandon_on_cancel=True
                    )
                sock = self._context.wrap_socket(
                    sock, server_hostname=origin.host, do_handshake_on_connect=False
                )
                await tls.handshake(sock)
        except BaseException:
            sock.close()
            raise
        return Stream(sock)


def trusting(ca: str) -> ssl.SSLContext:
    """Return the TLS settings that trust given certificates, or else the system's. Blocks."""
    return ssl.create_default_context(cadata=ca or None)


def is_loopback(host: str) -> bool:
    """Return whether a host is this machine by its name or address alone."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def basic_login(authority: str) -> str:
    """Return the Basic authorization for the user and password in a URL's authority."""
    user, _, password = authority.rpartition("@")[0].partition(":")
    return f"Basic {base64.b64encode(unquote_to_bytes(f'{user}:{password}')).decode()}"


def proxy_for(origin: Origin) -> Proxy | None:
    """Return the proxy that the environment names for a server. Raises OSError if it is invalid."""
    name = f"{origin.scheme}_proxy"
    if not (url := _variable(name)) or is_loopback(origin.host) or _is_exempt(origin):
        return None
    scheme, authority = url.split("://", 1) if "://" in url else ("http", url)
    try:
        at = Origin.of(f"{scheme}://{authority.rpartition('@')[2]}")
    except ValueError:
        raise OSError(f"the variable {name} is not like http://HOST:PORT") from None
    return Proxy(at, (("Proxy-Authorization", basic_login(authority)),) * ("@" in authority))


def _variable(name: str) -> str:
    return os.environ.get(name, os.environ.get(name.upper(), ""))


def _is_exempt(origin: Origin) -> bool:
    """Return whether `no_proxy` lists a host or its domain, with or without the port."""
    names = origin.host, origin.address, origin.address.rpartition(":")[0]
    listed = [entry.strip().lstrip(".").lower() for entry in _variable("no_proxy").split(",")]
    return listed == ["*"] or any(
        f".{name}".endswith(f".{entry}") for entry in listed if entry for name in names
    )


async def _ask(stream: Stream, request: bytes) -> bytes:
    """Send a request for a tunnel; return the head of the reply, or nothing if it is incomplete."""
    reply, filled = bytearray(_TUNNEL_REPLY_BYTES), 0
    with suppress(Gone):
        await stream.send(request)
        while filled < len(reply) and (
            count := await stream.receive_into(memoryview(reply)[filled:])
        ):
            filled += count
            if re.search(rb"\n\r?\n", reply):
                return bytes(reply[:filled])
    return b""
