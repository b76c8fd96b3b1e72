"""Runs one process of the driver until SIGTERM or SIGINT.

Calls in flight are cancelled at the signal. All are idempotent, and Kubernetes repeats them.
"""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import trio

from cfs.net.grpc import server
from cfs.net.grpc.methods import Handlers
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks


async def run(
    endpoint: Path, handlers: Handlers, workers: Sequence[Callable[[], Awaitable[object]]] = ()
) -> None:
    """Serve on a socket. The `workers` start once it listens, and run until they are cancelled."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with open_tasks() as tasks:
            await tasks.start(server.serve, endpoint, handlers)
            LOG.info("process_start", role="csi", endpoint=str(endpoint))
            for worker in workers:
                tasks.start_soon(worker)
            LOG.info("process_stop", role="csi", signal=signal.Signals(await anext(signals)).name)
            tasks.cancel_scope.cancel()
