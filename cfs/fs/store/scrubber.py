"""The scrubber of a storage node: periodically verifies and repairs all stored fragments.

Scrubbing finds silent corruption while enough redundancy remains to repair it. Every disk is
scrubbed on its own (`disk_scrubber`). Passes start every half `period_days`, and read only as fast
as they must to finish in that time, but at least `BYTES_PER_S_MIN` for the node. The heartbeat says
when a rate limit or a slow disk makes a pass take longer than the whole period.

For an on-demand scrub, the root leader repeats `store.verify` until all disks are done. It keeps a
cursor for every node in one small record, so the cursor only identifies the scrub, and each disk
knows its own position. To an earlier release, that cursor lies before the first fragment.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import trio

from cfs.core.api import scrub
from cfs.core.api.cluster import Role
from cfs.core.api.methods import STORE_ENTRIES, STORE_PROVE, STORE_VERIFY
from cfs.core.api.scrub import Chunk, Finding, ScrubStat, SegmentEntries
from cfs.core.api.store import StoreStat
from cfs.core.errors import Unavailable
from cfs.core.ids import SEGMENT_ID_BYTES
from cfs.core.times import DAY_S
from cfs.fs.store import disk_scrubber
from cfs.fs.store.committer import Committer
from cfs.fs.store.disk_scrubber import DiskScrubber, Step
from cfs.fs.store.peers import Peers
from cfs.fs.store.repairer import FragmentRepairer
from cfs.fs.store.reporter import Reporter
from cfs.fs.store.stripes import StripeVerifier
from cfs.net.handlers import Context, Handler, handles
from cfs.net.periodic import until_next_poll
from cfs.net.ports import Threads, WallClock
from cfs.net.tasks import run_all, try_start

PERIOD_DAYS = 14.0
BYTES_PER_S_MIN = 1 << 20
CALL_S = 3.0
"""The time after which a `store.verify` call begins no further step."""
CALL_FINDINGS_MAX = 1000
BUSY_SHARE = 0.25
"""The share of a disk's time that an on-demand scrub takes while clients use the node."""
STRIPES_MAX = 64
POLL_S = 5.0
_CURSOR_PREFIX = bytes(SEGMENT_ID_BYTES)


class Scrubber:
    """Runs background scrub passes and serves on-demand scrub requests."""

    def __init__(
        self,
        *,
        committers: Callable[[], list[Committer]],
        peers: Peers,
        reporter: Reporter,
        threads: Threads,
        clock: WallClock,
        period_days: float = PERIOD_DAYS,
        bytes_per_s_max: int = 0,
        client_calls: Callable[[], int] = lambda: 0,
    ) -> None:
        """`client_calls` returns a number that changes when clients read or write."""
        self._committers = committers
        self._reporter = reporter
        self._clock = clock
        self._period_s = period_days * DAY_S
        self._rate_max = bytes_per_s_max
        self._client_calls = client_calls
        self._repairer = FragmentRepairer(peers)
        self._verifier = StripeVerifier(peers=peers, threads=threads)
        self._disks: dict[Committer, DiskScrubber] = {}
        self._nursery: trio.Nursery | None = None
        self.handlers: Mapping[str, Handler] = {
            **handles(STORE_VERIFY, self._verify),
            **handles(STORE_PROVE, self._verify_stripes),
            **handles(STORE_ENTRIES, self._entries),
        }

    def with_counters(self, stat: StoreStat) -> StoreStat:
        """Return a node's statistics with the scrub's counters and warnings added."""
        disks = self._follow_disks()
        records = [disk.progress for disk in disks]
        scrubbed = [disk.progress for disk in disks if not disk.committer.disk.fenced]
        errors = {disk.committer.disk.name: disk.recent_errors() for disk in disks}
        return msgspec.structs.replace(
            stat,
            scrub_done_ms=min((record.done_ms for record in scrubbed), default=0),
            scrub_bytes=sum(record.verified for record in records),
            scrub_passes=min((record.passes for record in scrubbed), default=0),
            scrub_damaged=sum(record.damaged for record in records),
            scrub_repaired=sum(record.repaired for record in records),
            scrub=self._assess(disks, {name: count for name, count in errors.items() if count}),
        )

    def suspect(self, segment: bytes, index: int) -> None:
        """Queue a fragment that failed a read for prompt verification and repair."""
        for disk in self._follow_disks():
            disk.suspect(segment, index)

    async def run(self) -> None:
        """Run the storage node's background fragment scrub and repair until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._reporter.run)
                while True:
                    self._follow_disks()
                    await until_next_poll(POLL_S)
        finally:
            self._nursery, self._disks = None, {}

    def _follow_disks(self) -> list[DiskScrubber]:
        """Start and stop scrubbers as disks come and go; return all, even those of hung disks."""
        try:
            answering = self._committers()
        except Unavailable:
            answering = []
        for committer in [c for c in self._disks if c not in answering and not c.is_hung]:
            self._disks.pop(committer).scope.cancel()
        for committer in answering:
            if committer not in self._disks:
                disk = DiskScrubber(
                    committer,
                    repairer=self._repairer,
                    reporter=self._reporter,
                    clock=self._clock,
                    interval_ms=max(1, int(self._period_s * 1000 / 2)),
                    rate=self._rate,
                )
                if try_start(self._nursery, disk.run):
                    self._disks[committer] = disk
        if done_ms := max((disk.node_done_ms for disk in self._disks.values()), default=0):
            for disk in self._disks.values():
                disk.progress.done_ms = max(disk.progress.done_ms, done_ms)
        return list(self._disks.values())

    def _rate(self, stored: int) -> float:
        """Return a disk's share of the node's rate, with which all disks finish together."""
        total = sum(disk.stored for disk in self._disks.values())
        rate = min(max(BYTES_PER_S_MIN, 2 * total / self._period_s), self._rate_max or math.inf)
        return rate * stored / total if stored and total else rate

    def _assess(self, disks: list[DiskScrubber], errors: dict[str, int]) -> ScrubStat:
        """Return the node's warnings, with how long a pass takes if that exceeds the period."""
        by_limit_s = sum(disk.stored for disk in disks) / (self._rate_max or math.inf)
        by_disk_s = {
            disk.committer.disk.name: disk.stored / speed
            for disk in disks
            if (speed := disk.bytes_per_s) and disk.stored / speed > self._period_s
        }
        pass_s = max([by_limit_s, *by_disk_s.values()])
        return ScrubStat(
            corrupt_reads=errors,
            period_s=self._period_s,
            late_pass_s=pass_s if pass_s > self._period_s else 0.0,
            slow_disks=tuple(by_disk_s),
        )

    # --- handlers

    async def _verify(
        self, _context: Context, request: scrub.VerifyFragments, _payload: Any
    ) -> scrub.VerifyReply:
        answering = self._committers()
        disks = [disk for disk in self._follow_disks() if disk.committer in answering]
        if len(disks) < len(answering):
            raise Unavailable("the scrubber has not started yet")
        for disk in disks:
            await disk.loaded.wait()
        demand_ms = self._demand_of(request.after, disks)
        left = [disk for disk in disks if not disk.is_done_with(demand_ms)]
        share = max(1, request.bytes_max // max(1, len(left)))
        total, deadline = Step(), trio.current_time() + CALL_S

        async def verify_disk(disk: DiskScrubber) -> None:
            size = min(disk_scrubber.STEP_BYTES_MAX, share)
            while not disk.is_done_with(demand_ms):
                began, calls = trio.current_time(), self._client_calls()
                step = await disk.demand_step(demand_ms, size, repair=request.repair)
                total.fragments += step.fragments
                total.bytes_read += step.bytes_read
                total.findings += step.findings
                size = min(disk_scrubber.STEP_BYTES_MAX, share)
                if self._client_calls() == calls:
                    room = (request.bytes_max - total.bytes_read) // len(left)
                    size = max(size, min(size * disk_scrubber.IDLE_STEP_FACTOR, room))
                else:
                    pause_s = (trio.current_time() - began) * (1 / BUSY_SHARE - 1)
                    await trio.sleep(min(pause_s, CALL_S))
                if (
                    total.bytes_read + size * len(left) > request.bytes_max
                    or len(total.findings) >= CALL_FINDINGS_MAX
                    or trio.current_time() >= deadline
                ):
                    return

        await run_all(verify_disk, left)
        return scrub.VerifyReply(
            last=_CURSOR_PREFIX + demand_ms.to_bytes(8, "big"),
            last_index=0,
            end=all(disk.is_done_with(demand_ms) for disk in left),
            fragments=total.fragments,
            bytes_read=total.bytes_read,
            findings=tuple(total.findings),
        )

    def _demand_of(self, cursor: bytes, disks: list[DiskScrubber]) -> int:
        """Return the start time that a cursor names, or an unused one for a new scrub."""
        if len(cursor) == len(_CURSOR_PREFIX) + 8:
            return int.from_bytes(cursor[-8:], "big")
        demand_ms = self._clock.time_ns() // 1_000_000
        while any(disk.progress.demand_ms == demand_ms for disk in disks):
            demand_ms += 1
        return demand_ms

    async def _verify_stripes(
        self, context: Context | None, request: scrub.VerifyStripes, _payload: Any
    ) -> scrub.VerifyStripesReply:
        bytes_read = 0
        findings: list[Finding] = []
        # Another storage node may request a check, but not a repair.
        repair = request.repair and (context is None or context.peer.role != Role.STORAGE)
        for stripe in request.stripes[:STRIPES_MAX]:
            proof = await self._verifier.verify(stripe, repair=repair)
            bytes_read += proof.bytes_read
            findings += proof.findings
        for disk in self._follow_disks()[:1]:  # the fragment may be on any node
            for finding in findings:
                if finding.kind == "fragment":
                    disk.count(finding)
        return scrub.VerifyStripesReply(bytes_read=bytes_read, findings=tuple(findings))

    async def _entries(
        self, _context: Context, request: scrub.ListEntries, _payload: Any
    ) -> scrub.ListEntriesReply:
        limit = max(1, min(request.limit, 1000))
        chunks: dict[bytes, list[Chunk]] = {}
        for committer in self._committers():
            dedupe = committer.disk.dedupe
            for segment, refs in await committer.call(dedupe.entries, request.after, limit):
                chunks.setdefault(segment, []).extend(
                    Chunk(
                        chunk_id=r.chunk_id,
                        at=r.at,
                        stored=r.stored,
                        raw=r.raw,
                        key_version=r.key_version,
                    )
                    for r in refs
                )
        chosen = sorted(chunks)[:limit]
        return scrub.ListEntriesReply(
            segments=tuple(SegmentEntries(segment=s, chunks=tuple(chunks[s])) for s in chosen),
            end=len(chunks) < limit,
        )
