"""Posts JSON to a webhook, without following redirects or reading the response body.

The URL's path, query and password are usually its credentials, so no error contains them.
"""

from __future__ import annotations

import base64
import re
import ssl
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

import h11
import trio

from cfs.core.errors import Malformed, Refused

TIMEOUT_S = 10.0
_PORTS = {"http": 80, "https": 443}


def parse(url: str) -> SplitResult:
    """Split a webhook's URL. Raises Malformed."""
    try:
        parts = urlsplit(url)
        reachable = parts.scheme in _PORTS and parts.port != 0
        if (
            reachable
            and (parts.hostname or "").encode("idna")
            and re.fullmatch("[!-~]{,2048}", url)
        ):
            return parts
    except ValueError:
        pass
    raise Malformed("the webhook is not a valid URL; write https://HOST/PATH, in ASCII")


def origin(url: str) -> str:
    """Return the scheme, host and port of a URL."""
    parts = parse(url)
    return f"{parts.scheme}://{_authority(parts)}"


async def post(url: str, body: bytes) -> None:
    """Send one request. Raises Refused unless the response has a 2xx status."""
    reason = f"no response within {TIMEOUT_S:g} s"
    with trio.move_on_after(TIMEOUT_S):
        try:
            status = await _exchange(parse(url), body)
        except (OSError, ValueError, trio.BrokenResourceError) as error:
            reason = str(error) or str(error.__cause__)
        except h11.ProtocolError:
            reason = "no valid HTTP response"
        else:
            if 200 <= status < 300:
                return
            reason = f"HTTP status {status}"
    raise Refused(f"the webhook at {origin(url)} failed ({reason}); check its URL and its server")


async def _exchange(url: SplitResult, body: bytes) -> int:
    assert url.hostname
    headers = [
        ("Host", _authority(url)),
        ("User-Agent", "cfs"),
        ("Connection", "close"),
        ("Content-Type", "application/json"),
        ("Content-Length", str(len(body))),
    ]
    if url.username is not None:
        login = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers.append(("Authorization", f"Basic {base64.b64encode(login).decode()}"))
    target = (url.path or "/") + (f"?{url.query}" if url.query else "")
    http = h11.Connection(h11.CLIENT)
    head = http.send(h11.Request(method="POST", target=target, headers=headers))
    async with await trio.open_tcp_stream(url.hostname, url.port or _PORTS[url.scheme]) as tcp:
        stream: trio.abc.Stream = tcp
        if url.scheme == "https":
            context = await trio.to_thread.run_sync(ssl.create_default_context)
            stream = trio.SSLStream(
                tcp, context, server_hostname=url.hostname, https_compatible=True
            )
        await stream.send_all(head + body)
        while not isinstance(event := http.next_event(), h11.Response):
            if not isinstance(event, h11.InformationalResponse):
                http.receive_data(bytes(await stream.receive_some()))
        return event.status_code


def _authority(url: SplitResult) -> str:
    return url.netloc.rpartition("@")[2]
