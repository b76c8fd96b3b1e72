"""Reports leaps of the cluster's time and stored times in the future, and accepts a leap."""

from __future__ import annotations

from collections.abc import Iterator

import trio

from cfs.core.api import admin
from cfs.core.api.scrub import Finding
from cfs.core.errors import Unavailable
from cfs.core.root import audit, commands, findings, sites, snapshots
from cfs.core.root.records import SnapshotPhase
from cfs.core.times import is_future
from cfs.fs.kv.prefetch import if_cached
from cfs.fs.membership.trusted_clock import TrustedClock
from cfs.fs.root.cluster import kinds
from cfs.fs.root.cluster.health.skew import future_time
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.clocks import format_duration, format_time
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

SPREAD_S = 1.5
"""The time in which heartbeats bring a change to every node."""
POLL_S = 30.0


class ClusterClock:
    """The commands and problems of the cluster's time, on the root leader."""

    def __init__(self, replica: RootReplica, time: TrustedClock) -> None:
        self._replica = replica
        self._time = time
        self._audit_times: dict[int, int] = {}
        self.worker = Worker("clock")
        self.table: Table = {admin.ClockStatus: self._status, admin.ClockAccept: self._accept}

    def problems(self) -> Iterator[Problem]:
        """Yield an unaccepted leap, and the newest record of each kind that is in the future."""
        if self._time.leap_ms:
            yield _leaped(self._time)
        state, now_ms = self._replica.state, self._time.latest_ms()
        records = (*snapshots.read_snapshots(state), *snapshots.read_snapshots(state, local=True))
        ready = (r.snapshot for r in records if r.phase == SnapshotPhase.READY)
        if newest := max(ready, key=lambda s: s.created_ms, default=None):
            yield from future_time(f"snapshot {newest.name}", newest.created_ms, now_ms)
        self._audit_times = if_cached(self._audit_times, self._read_audit_times)
        for number, at_ms in self._audit_times.items():
            yield from future_time(f"audit entry {number}", at_ms, now_ms)
        if (site := sites.read_site(state)) is not None:
            yield from future_time("the last recovery point", site.moment_ms, now_ms)

    def _read_audit_times(self) -> dict[int, int]:
        """Return the times of the newest audit entry and of the oldest, which delays expiry."""
        state = self._replica.state
        head = audit.read_head(state)
        entries = (audit.read_entry(state, n) for n in sorted({head.first, head.last} - {0}))
        return {entry.number: entry.at_ms for entry in entries if entry}

    async def run(self) -> None:
        """Date open findings back from the future, where no scrub could close them."""
        await run_periodically(
            self._redate,
            POLL_S,
            wait_first=True,
            failure_event="findings_not_redated",
            worker=self.worker,
        )

    async def _redate(self) -> None:
        now_ms = self._time.now_ms()
        ahead = tuple(
            Finding(
                kind=f.kind,
                key=f.key,
                where=f.where,
                detail=f.detail,
                segment=f.segment,
                index=f.index,
            )
            for f in findings.read_findings(self._replica.state)
            if f.state == findings.FindingState.OPEN and is_future(f.seen_ms, now_ms)
        )
        if ahead:
            batch = ahead[: findings.BATCH_MAX]
            await self._replica.propose(commands.NoteFindings(findings=batch, now_ms=now_ms))

    async def _status(self, _request: admin.ClockStatus, _by: str) -> admin.ClockState:
        return self._state()

    async def _accept(self, _request: admin.ClockAccept, _by: str) -> admin.ClockState:
        if self._state().leap_ms:
            self._time.accept()
            await trio.sleep(SPREAD_S)
        state = self._state()
        if state.leap_ms:
            raise Unavailable("the cluster's time has leaped again: see cfs admin clock")
        return state

    def _state(self) -> admin.ClockState:
        time = self._time
        if not time.is_confirmed:
            raise Unavailable("most nodes have not reported their clocks yet: try again")
        return admin.ClockState(
            now_ms=time.now_ms(),
            leap_ms=time.leap_ms,
            hold_ms=time.hold_ms(),
            summary=str(_leaped(time))
            if time.leap_ms
            else f"the cluster's time is {format_time(time.now_ms())}",
        )


def _leaped(time: TrustedClock) -> Problem:
    return Problem(
        kinds.TIME_LEAPED,
        f"the cluster's time has leaped {format_duration(time.leap_ms / 1000)} "
        f"{'forward' if time.leap_ms > 0 else 'back'} to {format_time(time.now_ms())}, and expiry "
        f"keeps to the safer time for another {format_duration(time.hold_ms() / 1000)}: correct "
        "the clocks or, if they are right, run cfs admin clock --accept",
    )
