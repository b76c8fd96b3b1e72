"""The scrubber of a storage node: periodically verifies and repairs all stored fragments.

Scrubbing finds silent corruption while enough redundancy remains to repair it. A pass reads all
fragments in order. Passes start every half `period_days`, so no fragment goes unread for longer
than the period. A pass reads only as fast as it must to finish in time, but at least
`BYTES_PER_S_MIN`. Its position is saved in the first disk's index, so it resumes after a restart;
an index rebuild starts a new pass.

A fragment that failed a read is checked promptly (`suspect`). For an on-demand scrub, the root
leader drives its own cursor through `store.verify`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import trio

from cfs.core.api import scrub
from cfs.core.api.cluster import Role
from cfs.core.api.methods import STORE_ENTRIES, STORE_PROVE, STORE_VERIFY
from cfs.core.api.scrub import Chunk, Finding, SegmentEntries
from cfs.core.api.store import StoreStat
from cfs.core.errors import CfsError, Unavailable
from cfs.core.formats import UNREADABLE
from cfs.core.times import past_ms
from cfs.fs.store.committer import Committer
from cfs.fs.store.entry import recent_ns
from cfs.fs.store.peers import Peers
from cfs.fs.store.repairer import FragmentRepairer
from cfs.fs.store.reporter import Reporter
from cfs.fs.store.stripes import StripeVerifier
from cfs.net.handlers import Context, Handler, handles
from cfs.net.log import LOG
from cfs.net.ports import Threads, WallClock
from cfs.net.workers import Worker, listed

PERIOD_DAYS = 14.0
BYTES_PER_S_MIN = 1 << 20
STEP_BYTES = 4 << 20
STEP_BYTES_MAX = 256 << 20
"""Maximum bytes read by one `store.verify` call: a few seconds of disk time."""
PAGE = 128
FRESH_S = 3600
"""Fragments younger than this are left to the next scrub pass.

They were verified on arrival, and reading them from disk would evict them from the cache.
"""
STRIPES_MAX = 64
SUSPECTS_MAX = 1000
UNREPAIRED_S = 60.0
"""How long failed reads of a fragment are ignored after its repair has failed.

A repair reads the other fragments. If those are damaged too, their repairs read this one again.
"""
IDLE_S = 60.0
RETRY_S = 5.0
_DAY_MS = 86_400_000


class ScrubProgress(msgspec.Struct, array_like=True, kw_only=True):
    """The scrubber's progress and counters, saved across restarts."""

    began_ms: int = 0
    """When the current scrub pass started, or 0 between passes."""
    segment: bytes = b""
    index: int = 0
    verified: int = 0
    passes: int = 0
    done_ms: int = 0
    """When the last completed scrub pass started; all older data has been verified since."""
    damaged: int = 0
    repaired: int = 0


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ScrubProgress).decode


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
    ) -> None:
        self._committers = committers
        self._reporter = reporter
        self._clock = clock
        self._half_ms = max(1, int(period_days * _DAY_MS / 2))
        self._rate_max = bytes_per_s_max
        self._progress = ScrubProgress()
        self._repairer = FragmentRepairer(
            peers=peers, threads=threads, counted=self._count_repaired
        )
        self._verifier = StripeVerifier(peers=peers, threads=threads)
        self._suspects: deque[tuple[bytes, int]] = deque(maxlen=SUSPECTS_MAX)
        self._unrepaired: dict[tuple[bytes, int], float] = {}
        """When the repair of each suspect failed, oldest first, for the last `UNREPAIRED_S`."""
        self._wake = trio.Event()
        self._scrubbing, self._repairing = Worker("scrub"), Worker("fragment-repair")
        self.handlers: Mapping[str, Handler] = {
            **handles(STORE_VERIFY, self._verify),
            **handles(STORE_PROVE, self._verify_stripes),
            **handles(STORE_ENTRIES, self._entries),
        }

    def with_counters(self, stat: StoreStat) -> StoreStat:
        """Return a node's statistics with the scrub counters added."""
        progress = self._progress
        return msgspec.structs.replace(
            stat,
            scrub_done_ms=progress.done_ms,
            scrub_bytes=progress.verified,
            scrub_passes=progress.passes,
            scrub_damaged=progress.damaged,
            scrub_repaired=progress.repaired,
        )

    def suspect(self, segment: bytes, index: int) -> None:
        """Queue a fragment that failed a read for prompt verification and repair."""
        unrepaired, since = self._unrepaired, trio.current_time() - UNREPAIRED_S
        while unrepaired and unrepaired[oldest := next(iter(unrepaired))] < since:
            del unrepaired[oldest]
        if (segment, index) not in self._suspects and (segment, index) not in unrepaired:
            self._suspects.append((segment, index))
            self._wake.set()

    async def run(self) -> None:
        """Run the storage node's background fragment scrub and repair until cancelled."""
        self._load()
        with listed(self._scrubbing), listed(self._repairing):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._reporter.run)
                nursery.start_soon(self._repair_suspects)
                await self._passes()

    async def verify(
        self, after: bytes, after_index: int, bytes_max: int, *, repair: bool, age_s: int = 0
    ) -> scrub.VerifyReply:
        """Verify fragments in order until `bytes_max` bytes are read. Raises Unavailable.

        Fragments younger than `age_s` are skipped.
        """
        done = fragments = 0
        findings: list[Finding] = []
        while True:
            page, ended = await self._page(after, after_index, age_s)
            for committer, segment, index in page:
                result = await self._check(committer, segment, index, repair=repair)
                fragments += 1
                done += result[0]
                findings += result[1]
                after, after_index = segment, index
                if done >= bytes_max:
                    ended = False
                    break
            if ended or done >= bytes_max:
                self._reporter.add(findings)
                return scrub.VerifyReply(
                    last=after,
                    last_index=after_index,
                    end=ended,
                    fragments=fragments,
                    bytes_read=done,
                    findings=tuple(findings),
                )

    # --- handlers

    async def _verify(
        self, _context: Context, request: scrub.VerifyFragments, _payload: Any
    ) -> scrub.VerifyReply:
        return await self.verify(
            request.after,
            request.after_index,
            min(request.bytes_max, STEP_BYTES_MAX),
            repair=request.repair,
        )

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
        for finding in findings:
            self._count(finding)
        return scrub.VerifyStripesReply(bytes_read=bytes_read, findings=tuple(findings))

    async def _entries(
        self, _context: Context, request: scrub.ListEntries, _payload: Any
    ) -> scrub.ListEntriesReply:
        limit = max(1, min(request.limit, 1000))
        chunks: dict[bytes, list[Chunk]] = {}
        for committer in self._committers():
            index = committer.disk.index
            for segment, refs in await committer.threads.run(index.entries, request.after, limit):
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

    # --- the pass

    async def _passes(self) -> None:
        while True:
            now_ms = self._now_ms()
            if not self._progress.began_ms:
                due_ms = past_ms(self._progress.done_ms, now_ms) + self._half_ms - now_ms
                if due_ms > 0:
                    await trio.sleep(min(due_ms / 1000, IDLE_S))
                    continue
                self._progress.began_ms = now_ms
            try:
                await self._step()
                self._scrubbing.last_error = ""
            except CfsError as error:
                self._scrubbing.last_error = str(error)
                LOG.info("scrub_waits", error=str(error))
                await trio.sleep(RETRY_S)

    async def _step(self) -> None:
        progress = self._progress
        began = trio.current_time()
        reply = await self.verify(
            progress.segment, progress.index, STEP_BYTES, repair=True, age_s=FRESH_S
        )
        progress.segment, progress.index = reply.last, reply.last_index
        progress.verified += reply.bytes_read
        if reply.end:
            LOG.info("scrub_passed", verified=progress.verified, damaged=progress.damaged)
            progress.done_ms, progress.began_ms = progress.began_ms, 0
            progress.segment, progress.index, progress.verified = b"", 0, 0
            progress.passes += 1
        self._save()
        rate = self._rate()
        await trio.sleep(max(0.0, reply.bytes_read / rate - (trio.current_time() - began)))

    def _rate(self) -> float:
        stored = sum(c.disk.counts().total.stored for c in self._committers())
        rate = max(BYTES_PER_S_MIN, stored / (self._half_ms / 1000))
        return min(rate, self._rate_max) if self._rate_max else rate

    async def _repair_suspects(self) -> None:
        while True:
            self._wake = trio.Event()
            while self._suspects:
                segment, index = self._suspects[0]
                try:
                    for committer in self._committers():
                        _, findings = await self._check(committer, segment, index, repair=True)
                        self._reporter.add(findings)
                        if not all(finding.repaired for finding in findings):
                            self._unrepaired[segment, index] = trio.current_time()
                except CfsError as error:
                    LOG.info("scrub_waits", error=str(error))
                    self._repairing.last_error = str(error)
                    await trio.sleep(RETRY_S)
                    continue
                self._repairing.last_error = ""
                self._suspects.popleft()
            await self._wake.wait()

    async def _page(
        self, after: bytes, after_index: int, age_s: int
    ) -> tuple[list[tuple[Committer, bytes, int]], bool]:
        """Return the next page of fragments across all disks, and whether it is the last."""
        rows: list[tuple[bytes, int, Committer]] = []
        recent = recent_ns(self._clock.time_ns(), age_s)
        cut: tuple[bytes, int] | None = None
        for committer in self._committers():
            page = await committer.threads.run(
                committer.disk.after, after, after_index, PAGE, recent
            )
            rows += [(segment, index, committer) for segment, index, _ in page]
            if len(page) >= PAGE:
                last = page[-1][0], page[-1][1]
                cut = last if cut is None else min(cut, last)
        rows.sort(key=lambda row: row[:2])
        if cut is not None:
            rows = [row for row in rows if row[:2] <= cut]
        return [(committer, segment, index) for segment, index, committer in rows], cut is None

    async def _check(
        self, committer: Committer, segment: bytes, index: int, *, repair: bool
    ) -> tuple[int, list[Finding]]:
        disk = committer.disk
        entry, damage = await committer.read(disk.damage_of, segment, index)
        if entry is None:
            return 0, []
        if not damage:
            return entry.span, []
        self._progress.damaged += 1
        finding = await self._repairer.repair(
            committer, segment, index, entry, damage, repair=repair
        )
        return entry.span, [finding]

    # --- counters and saved progress

    def _count(self, finding: Finding) -> None:
        if finding.kind == "fragment":
            self._progress.damaged += 1
            self._progress.repaired += finding.repaired
            self._save()

    def _count_repaired(self) -> None:
        self._progress.repaired += 1
        self._save()

    def _first(self) -> Committer:
        committers = self._committers()
        if not committers:
            raise Unavailable("no disk is open")
        return committers[0]

    def _load(self) -> None:
        try:
            progress = self._first().disk.index.scrub_progress()
            self._progress = _decode(progress) if progress else ScrubProgress()
        except (CfsError, *UNREADABLE) as error:
            LOG.info("scrub_begins_anew", error=str(error))

    def _save(self) -> None:
        self._first().disk.index.save_scrub_progress(_encode(self._progress))

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000
