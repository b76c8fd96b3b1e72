"""Answers that are no plain document: a refusal, and the answer of work that takes long.

Clients give up when nothing comes for a minute. So a slow answer begins at once with 200, goes on
with blanks, and ends with the result or the error: as S3's own, which clients know how to read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import structlog
import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.protocol.documents import HEADING, error_document
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.request import XML
from cfs.net.http.message import Pieces, Request, Response

BLANK_S = 5.0
"""Between two blanks of a slow answer."""

_LOG = structlog.get_logger()


def refusal(error: S3Error, path: str, request_id: str) -> Response:
    """Word an error."""
    return Response(
        status=error.status, headers=XML | error.headers, body=_document(error, path, request_id)
    )


def failure(error: CfsError, request: Request) -> Response:
    """Word what an operation raised."""
    return refusal(_logged(error, request), request.path, request.id)


def slow_answer(
    request: Request, headers: Mapping[str, str], result: Callable[[], Awaitable[bytes]]
) -> Response:
    """Answer with the document that `result` will give."""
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
            with trio.move_on_after(BLANK_S):
                await done.wait()
        yield document.removeprefix(HEADING.encode())

    return Response(headers={**XML, **headers}, body=pieces(), work=work)


def _logged(error: CfsError, request: Request) -> S3Error:
    said = translated(error)
    if said.name == "InternalError":
        _LOG.error("s3_request_failed", id=request.id, error=str(error))
    return said


def _document(error: S3Error, path: str, request_id: str) -> bytes:
    elements = [("Code", error.name), ("Message", str(error)), *error.more.items()]
    return error_document([*elements, ("Resource", path), ("RequestId", request_id)])
