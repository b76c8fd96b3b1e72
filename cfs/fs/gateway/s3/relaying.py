"""Chooses the requests that a further process of a gateway leaves to the main one.

One client changes a directory far more cheaply than several: it keeps the delegation, and its
changes share log entries. So a process that has recently competed for a directory relays its small
changes. Reads and large bodies, whose cost is mostly in the gateway, stay where they arrive.
"""

from __future__ import annotations

from urllib.parse import unquote

import trio

from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.protocol.responses import failure
from cfs.net.http.message import BadRequest, Request, RequestHandler, Response
from cfs.net.http.relay import BODY_BYTES_MAX, Relay

RELAY_S = 30.0
"""How long small changes are relayed after the loss of a directory's lease."""


def relaying(answer: RequestHandler, main: Relay, files: Files) -> RequestHandler:
    """Return the request handler of a further process, whose own is `answer`."""
    contended = files.client.cache.contended

    async def choose(request: Request) -> Response:
        if trio.current_time() >= contended.lost_at + RELAY_S or not _is_small_change(request):
            return await answer(request)
        try:
            return await main.answer(request)
        except BadRequest as error:
            return failure(error, request)

    return choose


def _is_small_change(request: Request) -> bool:
    length, headers = request.body.length, request.headers
    if length is None or length > BODY_BYTES_MAX:
        return False
    if "x-amz-copy-source" in headers or "x-amz-copy-source" in unquote(request.query).lower():
        return False  # it may be large, and its response a stream
    if request.method == "POST":
        return request.query in {"delete", "delete="}
    return request.method in {"PUT", "DELETE"}
