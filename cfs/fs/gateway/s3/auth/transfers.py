"""Ends the running uploads and downloads of a key when the key or its session ends.

A withdrawal takes effect at the next piece. After the mere expiry of a session, a transfer has
`GRACE_MS` to finish, because some SDKs use a key until its last second. A response without a known
end has none. The console's administrators have no stored key, and are not watched.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import replace
from functools import partial

from cfs.fs.gateway.s3.auth.signed import Signed
from cfs.net.http.message import Body, Pieces, Request, Response

GRACE_MS = 15 * 60_000


def watch_upload(request: Request, signed: Signed | None) -> Request:
    """Return a request whose body fails with S3Error when its key has ended."""
    if signed is None or not signed.key.access:
        return request
    return replace(request, body=_WatchedBody(request.body, partial(signed.confirm, GRACE_MS)))


def watch_download(response: Response, signed: Signed | None) -> Response:
    """Make a response's body fail with S3Error when its key has ended."""
    if signed and signed.key.access and isinstance(response.body, AsyncGenerator):
        grace_ms = 0 if response.length is None else GRACE_MS
        response.body = _watched(response.body, partial(signed.confirm, grace_ms))
    return response


async def _watched(pieces: Pieces, confirm: Callable[[], None]) -> Pieces:
    async with aclosing(pieces):
        async for piece in pieces:
            confirm()
            yield piece


class _WatchedBody:
    """Confirms the key after each read, since a client can delay one for long."""

    def __init__(self, body: Body, confirm: Callable[[], None]) -> None:
        self.length = body.length
        self._body = body
        self._confirm = confirm

    async def receive_into(self, buffer: memoryview) -> int:
        count = await self._body.receive_into(buffer)
        self._confirm()
        return count

    async def line(self, limit: int) -> bytes:
        line = await self._body.line(limit)
        self._confirm()
        return line

    async def read(self, limit: int) -> bytes:
        data = await self._body.read(limit)
        self._confirm()
        return data
