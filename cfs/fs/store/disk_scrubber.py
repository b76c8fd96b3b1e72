"""Scrubs one disk in the order of its logs, and repairs the fragments that failed a read.

Each disk has its own passes, so all disks of a node work at once and a hung one stops no other. A
step verifies neighbouring fragments with a few large, direct reads. A disk that accepts no
changes is left alone: nothing on it can be repaired, and the cluster rebuilds all of it.

The positions of the background pass and of an on-demand scrub are saved in the disk's index, so
both resume after a restart. An index rebuild starts them again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec
import trio

from cfs.core.api.scrub import Finding
from cfs.core.errors import CfsError
from cfs.core.formats import UNREADABLE
from cfs.core.times import past_ms
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import recent_ns
from cfs.fs.store.repairer import FragmentRepairer
from cfs.fs.store.reporter import Reporter
from cfs.fs.store.verify import Row, runs_of
from cfs.net.log import LOG
from cfs.net.ports import WallClock
from cfs.net.tasks import open_tasks, run_until_error
from cfs.net.workers import Worker, listed

STEP_BYTES_MIN = 4 << 20
STEP_BYTES_MAX = 16 << 20
"""The most bytes of one step. A hard disk reads them in eight times the duration of a seek."""
IDLE_STEP_FACTOR = 8
"""On an idle node, on-demand steps are this much larger, because the disk rests between two."""
STEP_ROWS_MAX = 1024
READS_AT_ONCE = 2
"""The disk reads one run of fragments while the previous one is verified."""
STEPS_PER_S = 4
PAGE = 512
FRESH_S = 3600
"""Fragments younger than this are left to the next background pass.

They were verified on arrival, and reading them from disk would evict them from the cache.
"""
SUSPECTS_MAX = 1000
UNREPAIRED_S = 60.0
"""How long failed reads of a fragment are ignored after its repair has failed.

A repair reads the other fragments. If those are damaged too, their repairs read this one again.
"""
REPLAYED_ATTEMPTS = 10
"""The repairs of the damage that was found at the start, when other nodes may not be up yet."""
REPORTED_S = 3600.0
"""How long the status shows failed reads after the last one, unless a scrub ends that earlier."""
SAMPLE_S_MIN = 60.0
SAMPLE_S_MAX = 3600.0
"""The reading time from which the disk's speed is known, and that over which it is averaged."""
SAVE_S = 30.0
IDLE_S = 60.0
RETRY_S = 5.0


class ScrubProgress(msgspec.Struct, array_like=True, kw_only=True):
    """A disk's scrub progress and counters, saved across restarts.

    Releases up to 1.1 kept one record for the whole node, which ends before `position`. They ignore
    the later fields, and repeat a pass that this release has begun.
    """

    began_ms: int = 0
    """When the current pass started, or 0 between passes."""
    segment: bytes = b""
    index: int = 0
    """With `segment`, the cursor of those releases."""
    verified: int = 0
    passes: int = 0
    done_ms: int = 0
    """When the last completed pass started; all older data has been verified since."""
    damaged: int = 0
    repaired: int = 0
    position: bytes | None = None
    """The cursor of `Disk.walk`; None in a record of those releases."""
    demand_ms: int = 0
    """When the latest on-demand scrub started, which identifies it."""
    demand_position: bytes | None = b""
    """None once that scrub has reached the end of the disk."""


class Step(msgspec.Struct, kw_only=True):
    """The progress and the findings of one step."""

    fragments: int = 0
    bytes_read: int = 0
    findings: list[Finding] = []


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ScrubProgress).decode


class DiskScrubber:
    """The scrub and the repairs of one disk."""

    def __init__(
        self,
        committer: Committer,
        *,
        repairer: FragmentRepairer,
        reporter: Reporter,
        clock: WallClock,
        interval_ms: int,
        rate: Callable[[int], float],
    ) -> None:
        """Create the scrubber; `rate` gives the bytes per second for a disk's stored bytes."""
        self.committer = committer
        self.progress = ScrubProgress(position=b"")
        self.node_done_ms = 0
        """When the last pass of an earlier release started, which covered all disks."""
        self.scope = trio.CancelScope()
        self.loaded = trio.Event()
        self._disk = committer.disk
        self._repairer = repairer
        self._reporter = reporter
        self._clock = clock
        self._interval_ms = interval_ms
        self._rate = rate
        self._turn = trio.Lock()
        self._save_at = 0.0
        self._sample_bytes = self._sample_s = 0.0
        self._errors_seen = self._errors_ended = self._disk.counts().corrupt_reads
        self._errors_until = 0.0
        self._suspects: deque[tuple[bytes, int]] = deque(maxlen=SUSPECTS_MAX)
        self._unrepaired: dict[tuple[bytes, int], float] = {}
        """When the repair of each suspect failed, oldest first, for the last `UNREPAIRED_S`."""
        self._wake = trio.Event()
        self._scrubbing = Worker("scrub", subject=self._disk.name)
        self._repairing = Worker("fragment-repair", subject=self._disk.name)

    @property
    def stored(self) -> int:
        """The bytes that a pass has to read."""
        return 0 if self._disk.fenced else self._disk.counts().total.stored

    @property
    def bytes_per_s(self) -> float | None:
        """The speed at which the disk verifies beside its other work, once that is known."""
        return self._sample_bytes / self._sample_s if self._sample_s >= SAMPLE_S_MIN else None

    def recent_errors(self) -> int:
        """Return the number of failed reads that the status still shows. Call it regularly."""
        count, now = self._disk.counts().corrupt_reads, trio.current_time()
        if count != self._errors_seen:
            self._errors_seen, self._errors_until = count, now + REPORTED_S
        elif count != self._errors_ended and now >= self._errors_until:
            self._end_errors()
        return max(0, count - self._errors_ended)

    def suspect(self, segment: bytes, index: int) -> None:
        """Queue a fragment that failed a read, on this disk or another, for a prompt repair."""
        unrepaired, since = self._unrepaired, trio.current_time() - UNREPAIRED_S
        while unrepaired and unrepaired[oldest := next(iter(unrepaired))] < since:
            del unrepaired[oldest]
        if (segment, index) not in self._suspects and (segment, index) not in unrepaired:
            self._suspects.append((segment, index))
            self._wake.set()

    def count(self, finding: Finding) -> None:
        """Count a damaged fragment. The counters are saved with the next step."""
        self.progress.damaged += 1
        self.progress.repaired += finding.repaired
        self._save_at = 0.0

    async def run(self) -> None:
        """Scrub and repair in the background until `scope` is cancelled."""
        with self.scope, listed(self._scrubbing), listed(self._repairing):
            await self._load()
            async with open_tasks() as tasks:
                tasks.start_soon(self._repair_suspects)
                tasks.start_soon(self._suspect_replayed)
                await self._passes()

    def is_done_with(self, demand_ms: int) -> bool:
        """Return whether an on-demand scrub has nothing more to read on this disk."""
        progress = self.progress
        has_ended = progress.demand_ms == demand_ms and progress.demand_position is None
        return has_ended or self._disk.fenced

    async def demand_step(self, demand_ms: int, bytes_max: int, *, repair: bool) -> Step:
        """Verify the next fragments for an on-demand scrub. Raises Unavailable.

        A scrub that has repaired the whole disk counts as a pass, and ends the disk's warnings.
        """
        async with self._turn:  # the root leader repeats a request that takes too long
            progress = self.progress
            if progress.demand_ms != demand_ms:
                progress.demand_ms, progress.demand_position = demand_ms, b""
            if progress.demand_position is None:
                return Step()
            step, progress.demand_position = await self._verify(
                progress.demand_position, bytes_max, repair=repair, age_s=0
            )
            if progress.demand_position is None:
                self._save_at = 0.0
                if repair:
                    progress.done_ms = max(past_ms(progress.done_ms, self._now_ms()), demand_ms)
                    self._end_errors()
            self._save()
            return step

    # --- the background pass

    async def _passes(self) -> None:
        progress = self.progress
        while True:
            now_ms = self._now_ms()
            due_ms = past_ms(progress.done_ms, now_ms) + self._interval_ms - now_ms
            if self._disk.fenced or (due_ms > 0 and not progress.began_ms):
                self._scrubbing.reset()
                await trio.sleep(min(due_ms / 1000, IDLE_S) if due_ms > 0 else IDLE_S)
                continue
            progress.began_ms = progress.began_ms or now_ms
            try:
                await self._pass_step()
                self._scrubbing.last_error = ""
            except CfsError as error:
                self._scrubbing.last_error = str(error)
                LOG.info("scrub_waits", disk=self._disk.name, error=str(error))
                await trio.sleep(RETRY_S)

    async def _pass_step(self) -> None:
        progress, began = self.progress, trio.current_time()
        size = min(STEP_BYTES_MAX, max(STEP_BYTES_MIN, int(self._rate(self.stored)) // STEPS_PER_S))
        step, position = await self._verify(
            progress.position or b"", size, repair=True, age_s=FRESH_S
        )
        progress.verified += step.bytes_read
        progress.position = position or b""
        if position is None:
            LOG.info(
                "scrub_passed",
                disk=self._disk.name,
                verified=progress.verified,
                damaged=progress.damaged,
            )
            done_ms = past_ms(progress.done_ms, self._now_ms())
            progress.done_ms, progress.began_ms = max(done_ms, progress.began_ms), 0
            progress.verified, self._save_at = 0, 0.0
            progress.passes += 1
        self._save()
        while position is not None:  # the rate rises if the disk fills during a long pause
            until = began + step.bytes_read / self._rate(self.stored)
            if trio.current_time() >= until:
                break
            await trio.sleep_until(min(until, trio.current_time() + IDLE_S))

    async def _verify(
        self, position: bytes, bytes_max: int, *, repair: bool, age_s: int
    ) -> tuple[Step, bytes | None]:
        """Verify the fragments after a position; return the next position, None at the end."""
        began, recent = trio.current_time(), recent_ns(self._clock.time_ns(), age_s)
        rows, following = await self.committer.read(_next_rows, self._disk, position, bytes_max)
        rows = [row for row in rows if row[2].written_ns not in recent]
        step = Step(fragments=len(rows), bytes_read=sum(entry.length for _, _, entry in rows))
        suspects: list[Row] = []

        async def read(run: list[Row]) -> None:
            suspects.extend(await self.committer.read(self._disk.suspects_in, run))

        await run_until_error(read, runs_of(rows), at_once=READS_AT_ONCE)
        if rows:
            self._note_speed(step.bytes_read, trio.current_time() - began)
        for segment, index, _ in suspects:
            if not self._disk.fenced:
                step.findings += await self._check(segment, index, repair=repair) or ()
        return step, following

    def _note_speed(self, count: int, seconds: float) -> None:
        self._sample_bytes += count
        self._sample_s += min(seconds, SAMPLE_S_MIN / 4)  # one stall says little about a disk
        if self._sample_s > SAMPLE_S_MAX:
            self._sample_bytes, self._sample_s = self._sample_bytes / 2, self._sample_s / 2

    # --- repairs

    async def _suspect_replayed(self) -> None:
        replayed = self._disk.counts().suspects[:SUSPECTS_MAX]
        for _ in range(REPLAYED_ATTEMPTS if replayed else 0):
            await trio.sleep(RETRY_S)
            for segment, index in replayed:
                self.suspect(segment, index)
            await trio.sleep(UNREPAIRED_S)

    async def _repair_suspects(self) -> None:
        while True:
            self._wake = trio.Event()
            while self._suspects:
                suspect = self._suspects.popleft()
                try:
                    await self._repair_suspect(*suspect)
                    self._repairing.last_error = ""
                except CfsError as error:
                    LOG.info("scrub_waits", disk=self._disk.name, error=str(error))
                    self._repairing.last_error = str(error)
                    self._suspects.appendleft(suspect)
                    await trio.sleep(RETRY_S)
            await self._wake.wait()

    async def _repair_suspect(self, segment: bytes, index: int) -> None:
        if self._disk.fenced:
            return
        self._unrepaired[segment, index] = trio.current_time()
        try:
            findings = await self._check(segment, index, repair=True)
        finally:
            self._unrepaired.pop((segment, index), None)
        if findings is None:
            return
        if all(finding.repaired for finding in findings):
            self._disk.warnings.pop("read", None)
        else:
            self._unrepaired[segment, index] = trio.current_time()
        self._save()

    async def _check(self, segment: bytes, index: int, *, repair: bool) -> list[Finding] | None:
        """Verify one fragment, and report any damage; None if it is not on this disk."""
        entry, damage = await self.committer.read(self._disk.damage_of, segment, index)
        if entry is None or not damage:
            return None if entry is None else []
        finding = await self._repairer.repair(
            self.committer, segment, index, entry, damage, repair=repair
        )
        self.count(finding)
        self._reporter.add([finding])
        return [finding]

    def _end_errors(self) -> None:
        self._errors_seen = self._errors_ended = self._disk.counts().corrupt_reads
        self._disk.warnings.pop("read", None)

    def _save(self) -> None:
        """Hand the progress to the index if that is due. Saving it costs the disk a sync."""
        if trio.current_time() >= self._save_at:
            self._save_at = trio.current_time() + SAVE_S
            self._disk.index.save_scrub_progress(_encode(self.progress))

    async def _load(self) -> None:
        try:
            saved = await self.committer.read(self._disk.index.scrub_progress)
            self.progress = _decode(saved) if saved else self.progress
        except (CfsError, *UNREADABLE) as error:
            LOG.info("scrub_begins_anew", disk=self._disk.name, error=str(error))
        if (earlier := self.progress).position is None:
            self.node_done_ms = past_ms(earlier.done_ms, self._now_ms())
            self.progress = msgspec.structs.replace(
                earlier, segment=b"", index=0, verified=0, position=b""
            )
        self.loaded.set()

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def _next_rows(disk: Disk, position: bytes, bytes_max: int) -> tuple[list[Row], bytes | None]:
    """List the fragments of one step, and the position after them, which is None at the end."""
    rows: list[Row] = []
    size, total = 0, disk.counts().total
    expected = bytes_max * total.fragments // max(1, total.stored)
    while page := disk.walk(position, min(PAGE, max(expected, len(rows)) + 1)):
        for after, segment, index, entry in page:
            size += entry.span
            if rows and (size > bytes_max or len(rows) >= STEP_ROWS_MAX):
                return rows, position
            rows.append((segment, index, entry))
            position = after
    return rows, None
