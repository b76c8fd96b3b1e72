"""Reports each volume's load and stored bytes to the root leader, and learns its standing.

A report names only the volumes that were used or have changed, so idle volumes cost nothing. It is
separate from the heartbeat, which every client can read in the cluster's status. While the root
leader is unreachable, each node applies the last limits to its own work.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import NoReturn

import trio

from cfs.core.api.loads import ReportLoad
from cfs.core.api.methods import ROOT_LOAD
from cfs.fs.membership.heartbeat import ATTEMPT_S, TIMEOUT_S, period_s
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.view import ClusterView
from cfs.net.meter import Meter
from cfs.net.periodic import pause_or_rest, run_periodically
from cfs.net.workers import Worker

IDLE_S = 1.0
"""How often an idle storage node checks for a change of its stored bytes or of the root leader."""
SILENCE_S = 5.0
"""The longest time between the reports of a storage node; a new root leader needs all of them."""


class LoadReporter:
    """Sends one node's reports. `stored` returns the same object until the bytes change."""

    def __init__(
        self,
        *,
        node_id: int,
        meter: Meter,
        view: ClusterView,
        leader: RootLeader,
        stored: Callable[[], Mapping[int, int]] | None = None,
    ) -> None:
        self._node_id = node_id
        self._meter = meter
        self._view = view
        self._leader = leader
        self._stored = stored
        self._worker = Worker("volume-load")
        self._reported: Mapping[int, int] | None = None
        """The stored bytes that the root leader has, unless that is in doubt."""
        self._reported_at = -math.inf
        self._reported_to: int | None = None
        self._next_done = trio.Event()
        self._space: dict[int, tuple[int, int]] = {}

    def space_of(self, volume: int) -> tuple[int, int]:
        """Return a volume's limit of stored bytes, or 0, and the bytes that other nodes hold."""
        self._meter.load_of(volume)
        return self._space.get(volume, (0, 0))

    async def refresh(self, volume: int) -> None:
        """Wait for the outcome of a report that has not started yet, and includes a volume."""
        self._meter.load_of(volume)
        await self._next_done.wait()

    async def run(self) -> NoReturn:
        """Send reports until cancelled."""
        await run_periodically(
            self._step,
            lambda: period_s(len(self._view.map.nodes)),
            worker=self._worker,
            failure_event="volume_load_not_reported",
        )

    async def _step(self) -> None:
        while not self._meter.active.is_set() and not self._is_due():
            with self._pause():
                await self._meter.active.wait()
        done, self._next_done = self._next_done, trio.Event()
        try:
            await self._report()
        finally:
            done.set()

    def _pause(self) -> AbstractContextManager[object]:
        if self._stored is None:
            return nullcontext()
        return pause_or_rest(IDLE_S, rests=not self._view.map.volume_epoch)

    def _is_due(self) -> bool:
        if self._worker.last_error:  # only a success ends the failure
            return True
        if self._stored is None or not self._view.map.volume_epoch:
            return False
        return (
            self._stored() is not self._reported
            or self._view.root_leader != self._reported_to
            or trio.current_time() >= self._reported_at + SILENCE_S
        )

    async def _report(self) -> None:
        loads = self._meter.take()
        if not self._view.map.volume_epoch:
            return
        stored = {} if self._stored is None else self._stored()
        known, self._reported = self._reported, None
        request = ReportLoad(
            node_id=self._node_id,
            loads=loads,
            stored=_changes(known or {}, stored),
            is_whole=known is None,
        )
        reply = await self._leader.call(
            ROOT_LOAD, request, timeout_s=TIMEOUT_S, attempt_s=ATTEMPT_S
        )
        self._reported = None if reply.wants_whole else stored
        self._reported_at, self._reported_to = trio.current_time(), self._view.root_leader
        for volume, standing in reply.volumes.items():
            self._meter.adopt(volume, standing)
            elsewhere = standing.stored_bytes - stored.get(volume, 0)
            if standing.is_partial:
                elsewhere = max(elsewhere, self._space.get(volume, (0, 0))[1])
            self._space[volume] = standing.limits.stored_bytes, elsewhere


def _changes(old: Mapping[int, int], new: Mapping[int, int]) -> dict[int, int]:
    if old is new:
        return {}
    return {v: new.get(v, 0) for v in sorted({*old, *new}) if old.get(v, 0) != new.get(v, 0)}
