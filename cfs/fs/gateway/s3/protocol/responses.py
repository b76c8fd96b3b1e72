"""S3 error responses, and keep-alive responses for slow operations.

Clients time out after a minute without data. Like Amazon S3, a slow response therefore starts
immediately with status 200, sends spaces, and ends with the result or an error document.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.protocol.documents import HEADING, error_document
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.request import XML
from cfs.net.http.message import Pieces, Request, Response
from cfs.net.log import LOG

KEEPALIVE_S = 5.0
"""Interval between the keep-alive spaces of a slow response."""


def refusal(error: S3Error, path: str, request_id: str) -> Response:
    """Build the HTTP response for an S3 error."""
    return Response(
        status=error.status, headers=XML | error.headers, body=_document(error, path, request_id)
    )


def failure(error: CfsError, request: Request) -> Response:
    """Build the S3 error response for a failed operation, logging internal errors."""
    return refusal(_logged(error, request), request.path, request.id)


def slow_response(
    request: Request, headers: Mapping[str, str], result: Callable[[], Awaitable[bytes]]
) -> Response:
    """Build a response that sends keep-alive spaces until `result` returns its document."""
    done = trio.Event()
    document = b""

    async def work() -> None:
        nonlocal document
        try:
            document = await result()
        except CfsError as error:
            document = _document(_logged(error, request), request.path, request.id)
        done.set()

    async def pieces() -> Pieces:
        yield HEADING.encode()
        while not done.is_set():
            yield b" "
            with trio.move_on_after(KEEPALIVE_S):
                await done.wait()
        yield document.removeprefix(HEADING.encode())

    return Response(headers={**XML, **headers}, body=pieces(), work=work)


def _logged(error: CfsError, request: Request) -> S3Error:
    s3_error = translated(error)
    if s3_error.name == "InternalError":
        LOG.error("s3_request_failed", id=request.id, error=str(error))
    return s3_error


def _document(error: S3Error, path: str, request_id: str) -> bytes:
    elements = [("Code", error.name), ("Message", str(error)), *error.more.items()]
    return error_document([*elements, ("Resource", path), ("RequestId", request_id)])
