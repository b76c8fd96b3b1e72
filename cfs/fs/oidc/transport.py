"""Sends HTTP requests to a provider, and decodes its JSON.

Redirects are not followed, because they could lead the client secret elsewhere. Each request has a
connection of its own, so that a code is never sent twice.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import closing
from typing import Any
from urllib.parse import urlencode, urlsplit

import trio

from cfs.fs.oidc.errors import ProviderFailure
from cfs.net.http import routes
from cfs.net.http.client import Client, RequestFailure

TIMEOUT_S = 5.0
LOOKUP_S = 12.0
"""The time for the first lookup of a name. Each dead name server takes 5 s (resolv.conf(5))."""
REPLY_BYTES_MAX = 256 << 10
REQUESTS_AT_ONCE = 4
_ACCEPT = "application/json, application/jwk-set+json"
"""Kubernetes serves its keys only as the second type (RFC 7517, 8.5)."""
_URL = re.compile(r"https?://[!-~]{1,2000}")
_ERROR_CODE = re.compile(r"\w{1,64}", re.ASCII)


def is_safe(url: object, issuer: str) -> bool:
    """Return whether a URL has TLS, or is on loopback as its issuer is."""
    if not (isinstance(url, str) and _URL.fullmatch(url)):
        return False
    try:
        parts = urlsplit(url)
        is_valid = parts.hostname and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return False
    is_private = parts.scheme == "https" or (_is_loopback(url) and _is_loopback(issuer))
    return bool(is_valid) and is_private and "#" not in url


class Transport:
    """The connections to one provider. `ca` replaces the system's certificate authorities."""

    def __init__(self, ca: str) -> None:
        self._client = Client(ca=ca)
        self._turns = trio.CapacityLimiter(REQUESTS_AT_ONCE)

    async def request(
        self, url: str, form: Mapping[str, str] | None = None, authorization: str = ""
    ) -> dict[str, Any]:
        """Get a JSON object, or post a form for one. Raises ProviderFailure."""
        headers = {"Accept": _ACCEPT, "Connection": "close"}
        headers |= {"Authorization": authorization} if authorization else {}
        headers |= {} if form is None else {"Content-Type": "application/x-www-form-urlencoded"}
        body = None if form is None else urlencode(form, errors="replace").encode()
        try:
            reason = f"the name servers have not answered within {LOOKUP_S:g} s"
            with trio.fail_after(LOOKUP_S):
                await self._client.look_up(url)
            reason = f"no response within {TIMEOUT_S:g} s"
            with trio.fail_after(TIMEOUT_S):
                status, data = await self._exchange(url, headers, body)
        except trio.TooSlowError:
            pass
        except RequestFailure as error:
            reason = str(error)
        else:
            reply = _object_in(data)
            if status == 200 and reply is not None:
                return reply
            reason = _describe(status, reply)
        raise ProviderFailure(f"the request to {url.partition('?')[0]} failed ({reason})")

    async def _exchange(
        self, url: str, headers: Mapping[str, str], body: bytes | None
    ) -> tuple[int, bytes]:
        method = "GET" if body is None else "POST"
        async with self._turns:
            with closing(await self._client.request(method, url, headers.items(), body)) as reply:
                data = await reply.read(REPLY_BYTES_MAX + 1)
        if len(data) > REPLY_BYTES_MAX:
            raise RequestFailure(f"the response has more than {REPLY_BYTES_MAX} bytes")
        return reply.status, data


def _is_loopback(url: str) -> bool:
    return routes.is_loopback(urlsplit(url).hostname or "")


def _object_in(data: bytes) -> dict[str, Any] | None:
    try:
        value = json.loads(data)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def _describe(status: int, reply: Mapping[str, Any] | None) -> str:
    """Name a failure by its OAuth error code. The provider's own text could repeat a secret."""
    if status == 200:
        return "the response is not a JSON object"
    code = str((reply or {}).get("error", ""))
    return f"HTTP status {status}" + (f", {code}" if _ERROR_CODE.fullmatch(code) else "")
