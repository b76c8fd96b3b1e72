"""Builds, erasure-codes and sends segments on the native engine's threads.

The engine only reports which fragments are durable. The caller sends the others by RPC, which finds
the cause of the failure. Storing a fragment twice is harmless. See `docs/design/engine.md`.

The engine gives each fragment a connection, so on a slow link its segments would starve each other.
It therefore gets one segment at a time until one is stored quickly, and none on a slow link.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.api.store import PutFragment
from cfs.core.data.pipeline import EncryptedChunk
from cfs.fs.data.native_reader import serving_nodes
from cfs.net import engine_events
from cfs.net.congestion import MEMORY_S, Congestion
from cfs.net.log import LOG
from cfs.net.pacer import Pacer
from cfs.net.periodic import REPEAT_LOG_S

if TYPE_CHECKING:
    import cfs_engine

SEGMENTS_MAX = 16
"""Segments in flight, including cancelled ones; further segments use RPC."""
QUICK_S, SLOW_S = 2.0, 5.0
"""A segment that is stored within the first time shows a fast link, and after the second a slow."""

Destination = tuple[int, PutFragment]
"""A storage node, and the request that stores one fragment on it."""


@dataclass(slots=True)
class _Send:
    done: trio.Event = field(default_factory=trio.Event)
    errors: Sequence[str | None] = ()


class NativeWriter:
    """One client's writer in the engine; `run` must be running while it is used."""

    def __init__(
        self, trust: cfs_engine.Trust, pacer: Pacer, congestion: Congestion | None = None
    ) -> None:
        import cfs_engine  # noqa: PLC0415 - optional

        self.failures = 0
        self._engine = cfs_engine.Writer(trust)
        self._pacer = pacer
        self._congestion = congestion or Congestion()
        self._fast_until = -math.inf
        self._probing = trio.StrictFIFOLock()
        self._tickets = itertools.count()
        self._sends: dict[int, _Send] = {}
        self._logged_at = -math.inf

    async def run(self) -> None:
        """Deliver the engine's results until cancelled; then leave all fragments to RPC."""
        try:
            await engine_events.follow(self._engine, self._complete, lambda: None)
        finally:
            self._engine.set_nodes([])
            for send in self._sends.values():
                send.done.set()

    def set_map(self, cluster_map: ClusterMap) -> None:
        """Update the engine's storage nodes."""
        is_allowed = cluster_map.level >= levels.NATIVE_PUTS
        self._engine.set_nodes(serving_nodes(cluster_map) if is_allowed else [])

    async def store(
        self, chunks: Sequence[EncryptedChunk], puts: Sequence[Destination]
    ) -> Sequence[Destination]:
        """Send all fragments of a segment, and return those that may not be durable."""
        if trio.current_time() >= self._fast_until:
            async with self._probing:
                if trio.current_time() >= self._fast_until:
                    return await self._store(chunks, puts)
        return await self._store(chunks, puts)

    async def _store(
        self, chunks: Sequence[EncryptedChunk], puts: Sequence[Destination]
    ) -> Sequence[Destination]:
        began = trio.current_time()
        is_slow = self._pacer.is_limited or self._congestion.is_slow(began)
        if is_slow or len(self._sends) >= SEGMENTS_MAX:
            return puts
        ticket = next(self._tickets)
        encoded = [(node, msgspec.msgpack.encode(put)) for node, put in puts]
        if not self._engine.submit(ticket, chunks, puts[0][1].data, encoded):
            return puts
        send = self._sends[ticket] = _Send(errors=["the client is closing"] * len(puts))
        while not send.done.is_set():
            with trio.move_on_after(SLOW_S) as waiting:
                await send.done.wait()
            if waiting.cancelled_caught:
                self._congestion.declare(trio.current_time())
        if trio.current_time() < began + QUICK_S:
            self._fast_until = began + MEMORY_S
        return [put for put, error in zip(puts, send.errors, strict=True) if error is not None]

    def _complete(self) -> None:
        for ticket, errors in self._engine.completions():
            send = self._sends.pop(ticket)
            send.errors = errors
            send.done.set()
            if reason := next(filter(None, errors), None):
                self.failures += 1
                if trio.current_time() >= self._logged_at + REPEAT_LOG_S:
                    self._logged_at = trio.current_time()
                    LOG.info("engine_fallback", reason=reason)
