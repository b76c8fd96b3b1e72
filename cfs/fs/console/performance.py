"""Keeps a few minutes of throughput and latency, from the nodes' request statistics.

Nodes are polled only while a user is watching. Prometheus is the place for longer history.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec
import trio

from cfs.core.api.cluster import NodeState
from cfs.core.api.insight import GetUsage, UsageReply
from cfs.core.api.methods import NODE_USAGE
from cfs.core.errors import CfsError
from cfs.fs.node.process import Process
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.usage import WATCHED

INTERVAL_S = 2.0
HISTORY_S = 600
_METADATA = frozenset(method for method in WATCHED if method.startswith("meta."))


class PerformanceSample(msgspec.Struct, frozen=True, kw_only=True):
    """Rates per second and mean latencies at the nodes; a latency is null without requests."""

    at_ms: int
    read_bytes: float
    write_bytes: float
    metadata_ops: float
    read_ms: float | None
    write_ms: float | None
    metadata_ms: float | None


class Sampler:
    """Collects samples until `HISTORY_S` after they were last read."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._samples: deque[PerformanceSample] = deque(maxlen=int(HISTORY_S / INTERVAL_S))
        self._wanted_until = -math.inf

    def read(self) -> tuple[PerformanceSample, ...]:
        """Return the samples, oldest first."""
        self._wanted_until = trio.current_time() + HISTORY_S
        return tuple(self._samples)

    async def run(self) -> None:
        """Sample until cancelled."""
        await run_periodically(self._sample, INTERVAL_S)

    async def _sample(self) -> None:
        if trio.current_time() > self._wanted_until:
            self._samples.clear()
            return
        process = self._process
        replies: list[UsageReply] = []

        async def fetch(node: int) -> None:
            with contextlib.suppress(CfsError):  # the status reports nodes that do not answer
                call = process.pool.call(node, NODE_USAGE, GetUsage(), timeout_s=INTERVAL_S)
                replies.append((await call)[0])

        async with open_tasks() as nursery:
            for node in process.view.map.nodes:
                if node.state in (NodeState.IN, NodeState.DRAINING):
                    nursery.start_soon(fetch, node.node_id)
        if replies:
            self._samples.append(summarise(replies, process.clock.time_ns() // 1_000_000))


def summarise(replies: Sequence[UsageReply], at_ms: int) -> PerformanceSample:
    """Sum the nodes' statistics of the requests that programs wait for."""
    read, write = _load(replies, {"store.get"}), _load(replies, {"store.put"})
    metadata = _load(replies, _METADATA)
    return PerformanceSample(
        at_ms=at_ms,
        read_bytes=read.bytes,
        write_bytes=write.bytes,
        metadata_ops=metadata.ops,
        read_ms=read.latency_ms,
        write_ms=write.latency_ms,
        metadata_ms=metadata.latency_ms,
    )


class _Load(NamedTuple):
    ops: float
    bytes: float
    latency_ms: float | None


def _load(replies: Sequence[UsageReply], methods: Collection[str]) -> _Load:
    ops = size = seconds = 0.0
    for reply in replies:
        for row in reply.rows:
            if row.dimension == "method" and row.key in methods:
                ops += row.count / reply.window_s
                size += (row.bytes_in + row.bytes_out) / reply.window_s
                seconds += row.seconds / reply.window_s
    return _Load(round(ops, 1), round(size), round(1000 * seconds / ops, 3) if ops else None)
