"""Counts what an S3 gateway is asked, and how long it takes until an answer begins.

By the method of HTTP and the status only: names of buckets and keys are whatever clients ask for.
"""

from __future__ import annotations

import time

from cfs.net.histogram import Histogram
from cfs.net.http.message import Answer, BadRequest, Request, Response

METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE")
OTHERS = "others"


class Meter:
    """What one gateway was asked."""

    def __init__(self) -> None:
        self.requests = {method: Histogram() for method in (*METHODS, OTHERS)}
        self.errors: dict[int, int] = {}
        """By status, from 400 on."""

    def wrap(self, answer: Answer) -> Answer:
        """Give `answer`, counted."""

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
        took = self.requests.get(request.method, self.requests[OTHERS])
        took.observe(time.perf_counter() - began)
        if status >= 400:
            self.errors[status] = self.errors.get(status, 0) + 1
