"""Serves `/metrics` and `/health` at the address from `cfs.toml` or `--metrics`.

    GET /metrics   200, with metrics for Prometheus (`cfs.fs.metrics`)
    GET /health    200 if the process is healthy, otherwise 503 with the reason as JSON

Both routes are read-only and unauthenticated.
"""

from __future__ import annotations

import json
from collections.abc import Callable

import trio

from cfs.core.errors import Unavailable
from cfs.fs.metrics import process as common
from cfs.fs.metrics.page import CONTENT_TYPE, Page
from cfs.fs.node.process import Process
from cfs.fs.node.processes import ProcessError
from cfs.fs.node.quantity import parse_address
from cfs.fs.node.version import VERSION
from cfs.net.http.message import Request, Response
from cfs.net.http.service import Service
from cfs.net.log import LOG

RETRY_S = 0.2
_INDEX = b"/metrics  metrics for Prometheus\n/health   health check of this process\n"

Show = Callable[[Page], None]
HealthCheck = Callable[[], str]


class MonitoringHandler:
    """The HTTP handler for one process's `/metrics` and `/health`.

    `show` adds the metrics of the role. `health_error` returns why the process is unhealthy, or "".
    """

    def __init__(self, process: Process, show: Show, health_error: HealthCheck) -> None:
        self._process = process
        self._show = show
        self._health_error = health_error

    async def answer(self, request: Request) -> Response:
        """Answer an HTTP request for `/metrics` or `/health`."""
        if request.method not in {"GET", "HEAD"}:
            return _text(405, b"only GET and HEAD are allowed\n", {"allow": "GET, HEAD"})
        match request.path.rstrip("/"):
            case "/metrics":
                return Response(headers={"content-type": CONTENT_TYPE}, body=self.page().encode())
            case "/health":
                return self.health()
            case "":
                return _text(200, _INDEX)
        return _text(404, b"not found; available routes:\n" + _INDEX)

    def page(self) -> str:
        """Return the text of `/metrics`."""
        return self.collect().text()

    def collect(self) -> Page:
        """Return the current samples of this process."""
        process, page = self._process, Page()
        common.resources(
            page,
            version=VERSION,
            role=process.member.role,
            started_ms=process.started_ms,
            epoch=process.view.epoch,
        )
        common.network(page, process.counters.snapshot(), process.usage)
        common.workers(page, process.workers.statuses())
        self._show(page)
        return page

    def health(self) -> Response:
        """Return the response to `/health`."""
        reason = self._health_error()
        body = {
            "status": "failing" if reason else "ok",
            "role": self._process.member.role,
            "node": self._process.member.name,
            "version": VERSION,
        }
        if reason:
            body["reason"] = reason
        return Response(
            status=503 if reason else 200,
            headers={"content-type": "application/json", "cache-control": "no-store"},
            body=json.dumps(body, ensure_ascii=False).encode(errors="replace") + b"\n",
        )


async def serve(
    process: Process,
    show: Show,
    health_error: HealthCheck,
    *,
    timeout_s: float = 0.0,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the monitoring routes until cancelled. Raises ProcessError if binding fails.

    With `timeout_s`, the task reports itself started immediately and retries for that long, while
    the previous process releases the address. A failure is then only logged.
    """
    host, port = parse_address(process.metrics)
    deadline = trio.current_time() + timeout_s
    if timeout_s:
        task_status.started()
        task_status = trio.TASK_STATUS_IGNORED
    while True:
        service = Service(
            MonitoringHandler(process, show, health_error).answer,
            name="metrics",
            log_level="debug",
            entropy=process.entropy,
        )
        try:
            await service.run(host, port, task_status=task_status)
        except Unavailable as error:
            message = f"/metrics: {error}; 'ss -ltnp' shows which process uses the port"
            if not timeout_s:
                raise ProcessError(message) from None
            if trio.current_time() >= deadline:
                LOG.error("metrics_not_served", error=message)
                return
            await trio.sleep(RETRY_S)
        else:
            return


def _text(status: int, body: bytes, headers: dict[str, str] | None = None) -> Response:
    return Response(
        status=status, body=body, headers={"content-type": "text/plain", **(headers or {})}
    )
