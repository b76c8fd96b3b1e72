"""Collects request counts and time to first byte for an S3 gateway.

The only labels are the HTTP method and status, because clients control bucket names and keys.
"""

from __future__ import annotations

import time

from cfs.net.histogram import Histogram
from cfs.net.http.message import BadRequest, Request, RequestHandler, Response

METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE")
OTHERS = "others"


class Meter:
    """Latency and error counters of one S3 gateway."""

    def __init__(self) -> None:
        self.requests = {method: Histogram() for method in (*METHODS, OTHERS)}
        self.errors: dict[int, int] = {}
        """Error counts, by HTTP status of 400 or above."""

    def wrap(self, answer: RequestHandler) -> RequestHandler:
        """Wrap an HTTP request handler so that it records metrics."""

        async def counted(request: Request) -> Response:
            began = time.perf_counter()
            try:
                response = await answer(request)
            except Exception as error:  # the HTTP service answers it
                self._count(request, began, error.status if isinstance(error, BadRequest) else 500)
                raise
            self._count(request, began, response.status)
            return response

        return counted

    def _count(self, request: Request, began: float, status: int) -> None:
        latency = self.requests.get(request.method, self.requests[OTHERS])
        latency.observe(time.perf_counter() - began)
        if status >= 400:
            self.errors[status] = self.errors.get(status, 0) + 1
