"""Runs the further S3 processes of a gateway, and deals its connections out among all of them.

The main process alone listens, and passes the connections on in turn. `SO_REUSEPORT` would spread
a client's few connections unevenly, keep feeding a hung process, and let a second gateway share
the port unnoticed. The children's log lines and metrics also pass through the main process, and
it answers the requests that they relay (`relaying`).
"""

from __future__ import annotations

import socket
import subprocess
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec
import trio

from cfs.fs.metrics.declarations import METRICS
from cfs.fs.metrics.page import Page
from cfs.fs.node import logs
from cfs.fs.node.children import REPORT_S, Child, keep_restarting, open_child
from cfs.fs.node.configuration import ClientSection
from cfs.net.http.message import RequestHandler
from cfs.net.http.passing import pass_on
from cfs.net.http.relay import serve_relayed
from cfs.net.log import LOG
from cfs.net.resources import usable_cores, usable_memory_bytes
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

SILENT_S = 2.5 * REPORT_S
"""The time without a report after which a process gets no more connections."""
STOP_S = 130.0
"""The time that a process gets to finish its requests and store their data."""
CORES_MIN = 4
"""With fewer cores, one process and its threads already compete with the cluster's nodes."""
DEFAULT_COUNT_MAX = 8
"""The most processes by default; their small requests already occupy a metadata process."""
PROCESS_BYTES = 256 << 20
"""The memory of a busy process besides its read cache, its dirty data, and buffers as large."""
MEMORY_SHARE = 0.25
"""The share of the memory that the processes may take by default."""
DUE_POLL_S = 5.0


def default_count(section: ClientSection) -> int:
    """Return the number of S3 processes that the usable cores and memory allow."""
    cores = int(usable_cores())
    each = PROCESS_BYTES + 2 * (section.cache_bytes + section.dirty_bytes)
    fitting = int(usable_memory_bytes() * MEMORY_SHARE / each)
    return 1 if cores < CORES_MIN else max(1, min(cores, fitting, DEFAULT_COUNT_MAX))


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The periodic report of an S3 process that is ready for connections."""

    is_healthy: bool
    clients: tuple[str, ...]
    metrics: bytes
    """Its exported and compressed page, or empty."""


@dataclass(frozen=True)
class _Serving:
    channel: socket.socket
    report: Report
    at: float


class S3Supervisor:
    """Keeps the processes 2 to `count` running as `cfs ARGUMENTS --s3-process NUMBER`.

    They start once `is_due`.
    """

    def __init__(
        self,
        count: int,
        arguments: Sequence[str],
        shared: Sequence[int],
        is_due: Callable[[], bool],
    ) -> None:
        self._is_due = is_due
        self._count = count
        self._arguments = arguments
        self._shared = shared
        self._serving: dict[int, _Serving] = {}
        self._turn = 0

    async def run(self, stopped: trio.Event, answer: RequestHandler) -> None:
        """Run the processes until `stopped`, then wait for them to finish their requests."""
        async with open_tasks() as tasks:
            for number in range(2, self._count + 1):
                tasks.start_soon(self._supervise, number, answer)
            await stopped.wait()
            tasks.cancel_scope.cancel()

    def pass_on(self, connection: socket.socket) -> bool:
        """Pass a connection to the next process; return False if that is the main one."""
        while True:
            self._turn = self._turn % self._count + 1
            if self._turn == 1:
                return False
            serving = self._serving.get(self._turn)
            if (
                serving is not None
                and serving.report.is_healthy
                and trio.current_time() - serving.at < SILENT_S
                and pass_on(connection, serving.channel)
            ):
                return True

    def clients(self) -> set[str]:
        """Return the addresses of the children's clients."""
        return {client for serving in self._serving.values() for client in serving.report.clients}

    def show(self, page: Page) -> None:
        """Add the children's latest metrics to a page."""
        for _, serving in sorted(self._serving.items()):
            if serving.report.metrics:
                page.include(zlib.decompress(serving.report.metrics), METRICS)

    async def _supervise(self, number: int, answer: RequestHandler) -> None:
        while not self._is_due():  # noqa: ASYNC110 - it changes once, at an upgrade
            await trio.sleep(DUE_POLL_S)
        name = f"S3 process {number}"
        worker = Worker("s3-processes")

        async def run() -> str:
            ours, theirs = socket.socketpair()
            relay = theirs.fileno()
            arguments = [*self._arguments, "--s3-process", str(number), "--relay", str(relay)]
            starting = open_child(
                arguments, stop_s=STOP_S, stderr=subprocess.PIPE, shared=[*self._shared, relay]
            )
            with ours, theirs:
                async with open_tasks() as tasks, starting as child:
                    theirs.close()
                    assert child.process.stderr is not None
                    tasks.start_soon(_forward_log, child.process.stderr)
                    tasks.start_soon(_answer_relayed, ours, answer)
                    await self._follow(number, child, worker)
                    status = await child.process.wait()
            return f"exited with status {status}; see the gateway's log"

        await keep_restarting(run, name, worker, "s3_process_failed")

    async def _follow(self, number: int, child: Child, worker: Worker) -> None:
        """Keep a child's latest report until it exits."""
        try:
            async for message in child.reports():
                if number not in self._serving:
                    LOG.info("s3_process_ready", process=number, pid=child.process.pid)
                    worker.last_error = ""
                report = msgspec.msgpack.decode(message, type=Report)
                self._serving[number] = _Serving(child.channel, report, trio.current_time())
        finally:
            self._serving.pop(number, None)


async def _answer_relayed(sock: socket.socket, answer: RequestHandler) -> None:
    """Answer a child's relayed requests until it has exited, and so also while it stops."""
    with trio.CancelScope(shield=True):
        await serve_relayed(sock, answer)


async def _forward_log(stream: trio.abc.ReceiveStream) -> None:
    """Copy a child's lines to this process's log until the child has exited."""
    rest = b""
    with trio.CancelScope(shield=True):
        async with stream:
            async for data in stream:
                lines, _, rest = (rest + data).rpartition(b"\n")
                if lines:
                    logs.forward(lines.decode(errors="replace"))
