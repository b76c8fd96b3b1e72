"""Fetches and decrypts chunks on the native engine's threads.

The engine reads only healthy data fragments. Where it declines or fails, the caller reads in
Python, which hedges, reconstructs and reports errors. See `docs/design/engine.md`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from cfs.core.api.cluster import ClusterMap, Role
from cfs.core.api.meta import Extent
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.place import classes
from cfs.fs.data.nodes import SERVING
from cfs.net import engine_events
from cfs.net.certificates import member_uri
from cfs.net.congestion import Congestion
from cfs.net.log import LOG
from cfs.net.pacer import Pacer
from cfs.net.periodic import REPEAT_LOG_S

if TYPE_CHECKING:
    import cfs_engine

BATCH_BYTES = 3 << 19
BATCH_PARTS = 128
"""The plaintext and the number of chunks in one fetch, which stay within the engine's limits."""
FETCHES_MAX = 64
"""Fetches in flight, including cancelled ones; further reads use Python."""

Part = tuple[Extent, int, int]
"""A chunk, named by an extent, and the start and end of a range of its plaintext."""


@dataclass(slots=True)
class Fetch:
    """A fetch in the engine. When it is `done`, `plains` is None if it has failed."""

    done: trio.Event = field(default_factory=trio.Event)
    plains: list[bytes] | None = None


class NativeReader:
    """One client's reader in the engine; `run` must be running while it is used."""

    def __init__(
        self,
        trust: cfs_engine.Trust,
        cipher: Callable[[], ChunkCipher],
        congestion: Congestion | None = None,
    ) -> None:
        import cfs_engine  # noqa: PLC0415 - optional

        self.engine = cfs_engine.Reader(trust)
        self.fetched_bytes = 0
        self.failures = 0
        self.on_report: list[Callable[[cfs_engine.ReadReport], None]] = []
        """Callbacks for the statistics of the engine's recent work."""
        self.trust = trust
        self.cipher = cipher
        self._keys: dict[int, cfs_engine.VolumeKey] = {}
        self._congestion = congestion or Congestion()
        self._map: ClusterMap | None = None
        self._is_slow = False
        self._tickets = itertools.count()
        self._fetches: dict[int, Fetch] = {}
        self._logged_at = -math.inf

    async def run(self) -> None:
        """Deliver the engine's results and statistics until cancelled."""
        try:
            await engine_events.follow(self.engine, self._complete, self._tick)
        finally:
            self.engine.set_map([], [])  # closes the connections

    def set_map(self, cluster_map: ClusterMap) -> None:
        """Update the engine's storage nodes and placement groups.

        On a slow link it gets no node, because its many connections would starve each other.
        """
        self._map = cluster_map
        nodes = [] if self._is_slow else serving_nodes(cluster_map)
        if cluster_map.classes:
            self.engine.set_map(nodes, cluster_map.placement, classes.numbers(cluster_map))
        else:
            self.engine.set_map(nodes, cluster_map.placement)

    @contextmanager
    def paced_by(self, pacer: Pacer) -> Iterator[None]:
        """Keep the engine's fetches within the rates of a tenant's process."""
        self.on_report.append(lambda _report: pacer.note_busy())
        self.engine.set_pace(*pacer.rates)
        pacer.on_change.append(self.engine.set_pace)
        try:
            yield
        finally:
            pacer.on_change.remove(self.engine.set_pace)
            self.engine.set_pace(0, 0)

    def share_keys(self) -> None:
        """Pass the client's current volume keys to the engine."""
        keys = self.cipher().native
        if keys != self._keys:
            self._keys = dict(keys)
            self.engine.set_keys(list(keys.items()))

    async def read(self, parts: Sequence[Part]) -> list[bytes] | None:
        """Return the verified plaintext of each part, or None if Python must read them."""
        plains: list[bytes] = []
        for batch in _batches(parts):
            if (fetch := self.start(batch)) is None:
                return None
            await fetch.done.wait()
            if fetch.plains is None:
                return None
            plains += fetch.plains
        return plains

    def start(self, parts: Sequence[Part], into: memoryview | None = None) -> Fetch | None:
        """Start one fetch, or return None if Python must read the parts.

        `into` has the size of all parts. It holds their plaintext once the fetch has succeeded.
        """
        self.share_keys()
        ticket = next(self._tickets)
        if len(self._fetches) >= FETCHES_MAX or not self.engine.submit(ticket, parts, into):
            return None
        fetch = self._fetches[ticket] = Fetch()
        return fetch

    def collect(self) -> None:
        """Add the engine's recent work to the statistics, and log its failures."""
        report = self.engine.report()
        self.fetched_bytes += report.fetched_bytes
        self.failures += report.failures
        if report.failures and trio.current_time() >= self._logged_at + REPEAT_LOG_S:
            self._logged_at = trio.current_time()
            LOG.info("engine_fallback", reason=report.first_error)
        for callback in self.on_report:
            callback(report)

    def _tick(self) -> None:
        self.collect()
        if self._map is not None and self._congestion.is_slow(trio.current_time()) != self._is_slow:
            self._is_slow = not self._is_slow
            self.set_map(self._map)

    def _complete(self) -> None:
        for ticket, plains in self.engine.completions():
            fetch = self._fetches.pop(ticket)
            fetch.plains = plains
            fetch.done.set()


def serving_nodes(cluster_map: ClusterMap) -> list[tuple[int, str, int, str]]:
    """Return the id, host, port and member URI of each storage node that the engine may use."""
    return [
        (n.node_id, n.host, n.port, member_uri(cluster_map.cluster_id, n.role, n.name))
        for n in cluster_map.nodes
        if n.role == Role.STORAGE and n.state in SERVING
    ]


def _batches(parts: Sequence[Part]) -> Iterator[Sequence[Part]]:
    first = size = 0
    for index, (_, start, stop) in enumerate(parts):
        if size + stop - start > BATCH_BYTES or index - first >= BATCH_PARTS:
            yield parts[first:index]
            first, size = index, 0
        size += stop - start
    yield parts[first:]
