"""`/metrics` and `/health` of a process, where its configuration or `--metrics` says so.

    GET /metrics   200, figures for Prometheus: `cfs.fs.metrics`
    GET /health    200 when the process can do its job, else 503; JSON says why

Whoever reaches the address may read both; nothing can be changed there.
"""

from __future__ import annotations

import json
from collections.abc import Callable

import structlog
import trio

from cfs.core.errors import Unavailable
from cfs.fs.metrics import process as common
from cfs.fs.metrics.page import CONTENT_TYPE, Page
from cfs.fs.node.process import Process
from cfs.fs.node.processes import ProcessError
from cfs.fs.node.quantity import address_of
from cfs.fs.node.version import VERSION
from cfs.net.http.message import Request, Response
from cfs.net.http.service import Service

_LOG = structlog.get_logger()

RETRY_S = 0.2
_WORDS = b"/metrics  figures for Prometheus\n/health   whether this process can do its job\n"

Show = Callable[[Page], None]
Ailment = Callable[[], str]


class Watched:
    """What is answered about one process.

    `show` puts what is special to its role on a page; `ailment` says why it cannot do its job, or
    nothing.
    """

    def __init__(self, process: Process, show: Show, ailment: Ailment) -> None:
        self._process = process
        self._show = show
        self._ailment = ailment

    async def answer(self, request: Request) -> Response:
        """See `cfs.net.http.message.Answer`."""
        if request.method not in {"GET", "HEAD"}:
            return _text(405, b"only GET is answered here\n", {"allow": "GET, HEAD"})
        match request.path.rstrip("/"):
            case "/metrics":
                return Response(headers={"content-type": CONTENT_TYPE}, body=self.page().encode())
            case "/health":
                return self.health()
            case "":
                return _text(200, _WORDS)
        return _text(404, b"not here; there are:\n" + _WORDS)

    def page(self) -> str:
        """Give the text of `/metrics`."""
        process, page = self._process, Page()
        common.itself(
            page,
            version=VERSION,
            role=process.member.role,
            started_ms=process.started_ms,
            epoch=process.view.epoch,
        )
        common.network(page, process.counters.snapshot(), process.usage)
        self._show(page)
        return page.text()

    def health(self) -> Response:
        """Answer `/health`."""
        reason = self._ailment()
        told = {
            "status": "failing" if reason else "ok",
            "role": self._process.member.role,
            "node": self._process.member.name,
            "version": VERSION,
        }
        if reason:
            told["reason"] = reason
        return Response(
            status=503 if reason else 200,
            headers={"content-type": "application/json", "cache-control": "no-store"},
            body=json.dumps(told, ensure_ascii=False).encode(errors="replace") + b"\n",
        )


async def serve(
    process: Process, show: Show, ailment: Ailment, *, patience_s: float = 0.0,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:  # fmt: skip
    """Answer until cancelled. Raises ProcessError when the address cannot be had.

    With `patience_s` it counts as started at once and tries for so long: the process that has the
    address is ending. What fails then is only logged.
    """
    host, port = address_of(process.metrics)
    deadline = trio.current_time() + patience_s
    if patience_s:
        task_status.started()
        task_status = trio.TASK_STATUS_IGNORED
    while True:
        service = Service(
            Watched(process, show, ailment).answer, name="metrics", log_level="debug",
            entropy=process.entropy,
        )  # fmt: skip
        try:
            await service.run(host, port, task_status=task_status)
        except Unavailable as error:
            message = f"/metrics: {error}; see 'ss -ltnp' for who has it"
            if not patience_s:
                raise ProcessError(message) from None
            if trio.current_time() >= deadline:
                _LOG.error("metrics_not_served", error=message)
                return
            await trio.sleep(RETRY_S)
        else:
            return


def _text(status: int, body: bytes, headers: dict[str, str] | None = None) -> Response:
    return Response(
        status=status, body=body, headers={"content-type": "text/plain", **(headers or {})}
    )
