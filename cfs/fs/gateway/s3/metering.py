"""Collects request counts and time to first byte for an S3 gateway.

The only labels are the HTTP method and status, because clients control bucket names and keys.
"""

from __future__ import annotations

from cfs.fs.gateway.metering import RequestMeter, now
from cfs.net.http.message import BadRequest, Request, RequestHandler, Response

METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE")
OTHERS = "others"


class Meter(RequestMeter[int]):
    """Meters an S3 gateway by HTTP method, and by HTTP status from 400 on."""

    def __init__(self) -> None:
        super().__init__((*METHODS, OTHERS))

    def wrap(self, answer: RequestHandler) -> RequestHandler:
        """Wrap an HTTP request handler so that it records metrics."""

        async def counted(request: Request) -> Response:
            began = now()
            try:
                response = await answer(request)
            except Exception as error:  # the HTTP service answers it
                self._count(request, began, error.status if isinstance(error, BadRequest) else 500)
                raise
            self._count(request, began, response.status)
            return response

        return counted

    def _count(self, request: Request, began: float, status: int) -> None:
        method = request.method if request.method in METHODS else OTHERS
        self.record(method, began, status if status >= 400 else None)
