"""Posts JSON to a webhook, without following redirects or looking at the response body.

The URL's path, query and password are usually its credentials, so no error contains them.
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from typing import Self
from urllib.parse import SplitResult, urlsplit

import trio

from cfs.core.errors import Malformed, Refused
from cfs.net.http.client import Client, Headers, RequestFailure
from cfs.net.http.routes import Origin

TIMEOUT_S = 10.0
BODY_BYTES_MAX = 64 << 10
BODY_S = 1.0
"""A longer or slower response body is not read; its connection is closed instead."""


def parse(url: str) -> SplitResult:
    """Split a webhook's URL. Raises Malformed."""
    with suppress(ValueError):
        if Origin.of(url) and re.fullmatch("[!-~]{,2048}", url):
            return urlsplit(url)
    raise Malformed("the webhook is not a valid URL; write https://HOST/PATH, in ASCII")


def origin(url: str) -> str:
    """Return the scheme, host and port of a URL."""
    parts = parse(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


async def post(url: str, body: bytes) -> None:
    """Send one request. Raises Refused unless the response has a 2xx status."""
    async with Webhook(url) as webhook:
        await webhook.post(body, [("Connection", "close")])


class Webhook:
    """The connections to one URL, one for each concurrent request, until the block ends.

    With `ca`, certificates in PEM format, HTTPS trusts only those instead of the system's.
    """

    def __init__(self, url: str, ca: str = "") -> None:
        self._url, self._origin = parse(url), origin(url)
        self._client = Client(ca=ca, direct_first=True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self._client.close()

    async def post(self, body: bytes, headers: Headers = ()) -> None:
        """Send a request, which may arrive twice. Raises Refused unless the status is 2xx."""
        try:
            status = await self._post(body, [("Content-Type", "application/json"), *headers])
        except trio.TooSlowError:
            reason = f"no response within {TIMEOUT_S:g} s"
        except RequestFailure as error:
            reason = str(error)
        else:
            if 200 <= status < 300:
                return
            reason = f"HTTP status {status}"
        raise Refused(
            f"the webhook at {self._origin} failed ({reason}); check its URL and its server",
            cause=reason,
        )

    async def _post(self, body: bytes, headers: Headers) -> int:
        with trio.fail_after(TIMEOUT_S):
            response = await self._client.request("POST", self._url.geturl(), headers, body)
        with closing(response), trio.move_on_after(BODY_S), suppress(RequestFailure):
            await response.read(BODY_BYTES_MAX)
        return response.status
