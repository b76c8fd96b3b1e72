"""Sends HTTP requests to a provider, and decodes its JSON.

A request runs on a thread, with its name lookup and TLS setup. Each provider has threads of its
own, so one that hangs delays nothing else. Redirects are not followed, because they could lead the
client secret elsewhere. The usual proxy variables apply.
"""

from __future__ import annotations

import json
import re
import ssl
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlencode, urlsplit

import trio

from cfs.fs.oidc.errors import ProviderFailure

TIMEOUT_S = 5.0
REPLY_BYTES_MAX = 256 << 10
REQUESTS_AT_ONCE = 4
_ACCEPT = "application/json, application/jwk-set+json"
"""Kubernetes serves its keys only as the second type (RFC 7517, 8.5)."""
_URL = re.compile(r"https?://[!-~]{1,2000}")
_ERROR_CODE = re.compile(r"\w{1,64}", re.ASCII)


def is_loopback(url: str) -> bool:
    """Return whether a valid URL leads to this machine."""
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_safe(url: object, issuer: str) -> bool:
    """Return whether a URL has TLS, or is on loopback as its issuer is."""
    if not (isinstance(url, str) and _URL.fullmatch(url)):
        return False
    try:
        parts = urlsplit(url)
        is_valid = parts.hostname and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return False
    is_private = parts.scheme == "https" or (is_loopback(url) and is_loopback(issuer))
    return bool(is_valid) and is_private and "#" not in url


class Transport:
    """The connections to one provider. `ca` replaces the system's certificate authorities."""

    def __init__(self, ca: str) -> None:
        self._ca = ca
        self._threads = trio.CapacityLimiter(REQUESTS_AT_ONCE)
        self._context: ssl.SSLContext | None = None

    async def request(
        self, url: str, form: Mapping[str, str] | None = None, authorization: str = ""
    ) -> dict[str, Any]:
        """Get a JSON object, or post a form for one. Raises ProviderFailure."""
        body = None if form is None else urlencode(form, errors="replace").encode()
        reason = f"no response within {TIMEOUT_S:g} s"
        with trio.move_on_after(TIMEOUT_S):
            try:
                status, data = await trio.to_thread.run_sync(
                    self._exchange,
                    *(url, body, authorization),
                    abandon_on_cancel=True,
                    limiter=self._threads,
                )
            except (OSError, ValueError) as error:
                reason = str(getattr(error, "reason", None) or error)
            else:
                reply = _object_in(data)
                if status == 200 and reply is not None:
                    return reply
                reason = _describe(status, reply)
        raise ProviderFailure(f"the request to {url.partition('?')[0]} failed ({reason})")

    def _exchange(self, url: str, body: bytes | None, authorization: str) -> tuple[int, bytes]:
        import http.client  # noqa: PLC0415 - slow imports, which most clusters never need
        from urllib import request  # noqa: PLC0415

        opener = request.OpenerDirector()
        opener.add_handler(request.ProxyHandler({} if is_loopback(url) else None))
        opener.add_handler(request.UnknownHandler())
        opener.add_handler(request.HTTPHandler())
        if url.startswith("https:"):
            self._context = self._context or ssl.create_default_context(cadata=self._ca or None)
            opener.add_handler(request.HTTPSHandler(context=self._context))
        headers = {"Accept": _ACCEPT, "User-Agent": "cfs"}
        headers |= {"Authorization": authorization} if authorization else {}
        try:
            sent = request.Request(url, body, headers)  # noqa: S310 - see `is_safe`
            with opener.open(sent, timeout=TIMEOUT_S) as response:
                data = response.read(REPLY_BYTES_MAX + 1)
        except http.client.HTTPException:
            raise ValueError("no valid HTTP response") from None
        if len(data) > REPLY_BYTES_MAX:
            raise ValueError(f"the response has more than {REPLY_BYTES_MAX} bytes")
        return response.status, data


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
