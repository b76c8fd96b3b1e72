"""Compaction: the live chunks of segments that are mostly dead are written again, into new ones.

A segment is freed as a whole, so one page of a database that stays keeps megabytes that were
overwritten. A worker of the root leader goes through what all shards refer to (`survey`) and notes
the segments of which a third or more is dead. One that has not changed for `STILL_S` is compacted;
one that is all but dead already after `BRIEF_S`. What is being overwritten dies by itself, and what
is being written fills: neither is worth the work. `relocator` writes the live chunks again and
switches the references, and the collector frees what is left. Files that show only a part of their
chunks, once they are at rest, are left to `rechunker`.

Bound: whatever is at rest takes one and a half times what is needed at most; two bytes are written
for one that is freed, or fewer.

Nothing is remembered. A new leader looks again, and so does this one after whatever fails. A shard
whose leader runs older software cannot answer: compaction waits for its upgrade.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from heapq import nsmallest
from typing import Protocol

import structlog
import trio

from cfs.core.api.cluster import Profile
from cfs.core.data.pipeline import Sealed
from cfs.core.errors import CfsError, Corrupt, Malformed, NotFound
from cfs.core.levels import Newer
from cfs.core.root.nodes import read_settings
from cfs.core.segment.container import built_length
from cfs.fs.data.sender import REPLICATE_BYTES_MAX
from cfs.fs.root.jobs.pace import Pace
from cfs.fs.root.jobs.progress import amount
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.segments.rechunker import Rechunker
from cfs.fs.root.segments.relocator import Relocator
from cfs.fs.root.segments.survey import Found, Survey
from cfs.fs.root.segments.sweep import Shards
from cfs.fs.root.workers import Worker

_LOG = structlog.get_logger()

PERIOD_S = 15.0
"""Between two looks at everything; where no shard has changed none is begun."""
ASKING_SHARE = 0.03
"""Part of the time in which shards are asked: 100 million files take some minutes."""
STILL_S = 60.0
BRIEF_S = 10.0
ALL_BUT_DEAD = 8
"""Segments of which less than the eighth part is needed cost next to nothing to compact."""
BATCH_BYTES = 4 << 20
BATCH_SEGMENTS = 256
"""Live bytes and old segments of one batch: a full new segment, all of it in memory."""
THIN_BYTES = 1 << 20
"""What files have to waste together before a client is started for them."""
THIN_FILES = 256
SEGMENT_COST = 64 << 10
"""Counted for each old segment beside its bytes: its references are switched one by one."""
NOTED_MAX = 16_384
"""Segments that wait, about 4 MiB; more are found at the next look."""
TRIES_MAX = 5
RETRY_S = 5.0
UPGRADE_S = 60.0
HURRY_S = 2.0
"""Pause between batches while disks are nearly full: the collector makes room for the next."""


class Sweeping(Protocol):
    """`cfs.fs.root.segments.sweep.Sweep`."""

    async def withhold(self, segments: Iterable[bytes]) -> None:
        """Have the dedupe index offer these no more."""
        ...


@dataclass(slots=True)
class _Noted:
    """A segment that is to be compacted unless it changes."""

    live: int
    cost: float
    """Bytes on disks."""
    since: float
    """When it was first seen so, or has last changed."""
    dead: int = 0
    all_but_dead: bool = False
    is_worth_it: bool = False
    """Also without others: small segments take more room for what they hold."""
    look: int = 0
    """The last look that found it."""
    tries: int = 0


@dataclass(slots=True)
class _Thin:
    """A file that shows only a part of some chunks."""

    wasted: int
    since: float
    tries: int = 0


class Compactor:
    """See the module."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: Shards,
        relocator: Relocator,
        rechunker: Rechunker | None,
        sweep: Sweeping,
        free: Callable[[Iterable[bytes]], None],
        worker: Worker,
        busy: Callable[[], bool],
        nearly_full: Callable[[], bool],
        held: Callable[[], bool],
    ) -> None:
        """`busy`: clients wait for disks; `held`: a job changes where chunks are.

        `free` is the collector's.
        """
        self._replica = replica
        self._shards = shards
        self._relocator = relocator
        self._rechunker = rechunker
        self._sweep = sweep
        self._free = free
        self._worker = worker
        self._nearly_full = nearly_full
        self._held = held
        self._busy = busy
        self._noted: dict[bytes, _Noted] = {}
        self._thin: dict[int, _Thin] = {}
        self._thin_seen: dict[int, int] = {}
        """Of the look under way: wasted bytes by inode."""
        self._survey: Survey | None = None
        self._changes: dict[int, int] = {}
        self._looks = 0
        self._look_at = 0.0
        self._freed = 0

    async def run(self) -> None:
        """Look and compact until cancelled."""
        self._noted.clear()
        self._thin.clear()
        self._changes = {}
        self._survey, self._look_at = None, trio.current_time()
        pace = Pace(self._rate, self._busy)
        await self._relocator.ready()
        while True:
            try:
                pause_s = await self._turn(pace)
                self._worker.last_error = ""
            except Malformed:
                self._worker.last_error = (
                    "a metadata node runs older software: compaction begins once it is upgraded"
                )
                pause_s = UPGRADE_S
            except CfsError as error:
                self._worker.last_error = str(error)
                _LOG.info("compaction_again", error=str(error))
                pause_s = RETRY_S
            except Exception as error:  # noqa: BLE001 - nobody waits for room so badly
                self._worker.last_error = f"internal error: {error!r}"
                _LOG.exception("compaction_broken")
                pause_s = UPGRADE_S
            self._tell()
            await trio.sleep(pause_s)

    def _rate(self) -> int:
        settings = read_settings(self._replica.state)
        return settings.move_rate if self._nearly_full() else settings.quiet_rate

    def _tell(self) -> None:
        waiting = [noted.dead for noted in self._noted.values() if noted.is_worth_it]
        wasted = sum(thin.wasted for thin in self._thin.values())
        waits = []
        if waiting:
            waits.append(f"{amount(sum(waiting))} of dead bytes in {len(waiting)} segments")
        if wasted >= THIN_BYTES:
            waits.append(f"{amount(wasted)} that {len(self._thin)} files do not show any more")
        self._worker.state = "waiting" if waits else "idle"
        self._worker.progress = f"{amount(self._freed)} freed so far"
        if waits:
            self._worker.progress = (
                f"to be freed: {', '.join(waits)}; at most {amount(self._rate())}/s are moved; "
                + self._worker.progress
            )

    async def _turn(self, pace: Pace) -> float:
        """Take one step of the look, and one batch; give how long to rest."""
        pause_s = await self._look()
        if self._held():
            return max(pause_s, RETRY_S)
        if files := self._thin_due():
            await self._rechunk(files, pace)
            return 0.0
        if batch := self._due():
            await self._compact(batch, pace)
            return HURRY_S if self._nearly_full() else 0.0
        return pause_s

    # --- looking

    async def _look(self) -> float:
        began = trio.current_time()
        if self._survey is None:
            if began < self._look_at:
                return min(1.0, self._look_at - began)
            survey = Survey(self._shards, self._replica.cluster().shard_count)
            if self._changes and await survey.same(self._changes):
                self._look_at = trio.current_time() + PERIOD_S
                return 1.0
            self._survey = survey
            self._looks += 1
            self._thin_seen = {}
        found, thin = await self._survey.step()
        for seen in found:
            self._note(seen)
        for file in thin:
            if file.ino in self._thin_seen or len(self._thin_seen) < NOTED_MAX:
                self._thin_seen[file.ino] = self._thin_seen.get(file.ino, 0) + file.wasted
        if self._survey.ended:
            self._note_thin()
            self._changes, self._survey = self._survey.changes, None
            self._noted = {s: n for s, n in self._noted.items() if n.look == self._looks}
            self._look_at = trio.current_time() + PERIOD_S
        return min((trio.current_time() - began) / ASKING_SHARE, PERIOD_S)

    def _note(self, seen: Found) -> None:
        """Note a segment, or how it has changed, if compacting it is worth while."""
        name, now = seen.segment.segment_id, trio.current_time()
        cost = _on_disks(seen.segment.length, seen.segment.profile)
        form = self._form()
        is_needed = seen.full or 3 * _on_disks(seen.needed, form) > 2 * cost
        if is_needed or not _is_gain(_on_disks(seen.live, form), cost):
            self._noted.pop(name, None)
            return
        noted = self._noted.get(name)
        if noted is None:
            if len(self._noted) >= NOTED_MAX:
                return
            noted = self._noted[name] = _Noted(live=seen.live, cost=cost, since=now)
        noted.is_worth_it = self._frees(seen.live, cost)
        noted.all_but_dead = ALL_BUT_DEAD * seen.live <= seen.segment.length
        if seen.live > noted.live or (seen.live < noted.live and not noted.all_but_dead):
            noted.since = now
        noted.live, noted.look = seen.live, self._looks
        noted.dead = max(0, seen.segment.length - seen.live)

    def _note_thin(self) -> None:
        """Take over which files waste room, and since when it is the same."""
        now, before = trio.current_time(), self._thin
        self._thin = {}
        for ino, wasted in self._thin_seen.items():
            known = before.get(ino)
            if known is None or wasted < known.wasted:
                known = _Thin(wasted, now)
            elif wasted > known.wasted:
                known = _Thin(wasted, now, known.tries)  # it is in use
            self._thin[ino] = known

    def _form(self) -> Profile:
        """Give the form in which chunks are written now."""
        profile = self._replica.cluster().profile
        return Profile(1, profile.parity) if self._replica.degraded() else profile

    # --- compacting

    def _wait_s(self, noted: _Noted) -> float:
        brief = noted.all_but_dead or self._nearly_full()
        return _patience(BRIEF_S if brief else STILL_S, noted.tries)

    def _due(self) -> list[bytes]:
        """Choose the next batch, those first that free most for what is written."""
        now = trio.current_time()
        due = [
            (noted.live / noted.cost, name)
            for name, noted in self._noted.items()
            if now - noted.since >= self._wait_s(noted)
        ]
        batch: list[bytes] = []
        live, cost = 0, 0.0
        for _, name in nsmallest(BATCH_SEGMENTS, due):
            noted = self._noted[name]
            if batch and live + noted.live > BATCH_BYTES:
                break
            batch.append(name)
            live, cost = live + noted.live, cost + noted.cost
        return batch if self._frees(live, cost) else []

    def _frees(self, live: int, cost: float) -> bool:
        """Tell whether so many live bytes, written alone, take less room than they do now."""
        form = self._form()
        if live <= REPLICATE_BYTES_MAX:
            form = Profile(1, form.parity)
        return _is_gain(_on_disks(built_length(0, live), form), cost)

    def _thin_due(self) -> list[int]:
        """Choose files that waste much together and have not changed for a while."""
        now = trio.current_time()
        due = [
            (-thin.wasted, ino)
            for ino, thin in self._thin.items()
            if now - thin.since >= _patience(STILL_S, thin.tries)
        ]
        chosen = nsmallest(THIN_FILES, due)
        wasted = -sum(least for least, _ in chosen)
        if self._rechunker is None or wasted < THIN_BYTES:
            return []
        return [ino for _, ino in chosen]

    async def _rechunk(self, files: Collection[int], pace: Pace) -> None:
        assert self._rechunker is not None
        self._worker.state = "writing parts of chunks again"
        for ino in files:  # once: what others go on with is worth less each time
            thin = self._thin[ino]
            thin.since, thin.tries = trio.current_time(), min(TRIES_MAX, thin.tries + 1)
        written = await self._rechunker.rewrite(files, pace)
        _LOG.info("rechunked", files=len(files), bytes=written)

    async def _compact(self, batch: Collection[bytes], pace: Pace) -> None:
        """Write what is live of some segments again, unless they have changed meanwhile."""
        self._worker.state = "compacting"
        await self._sweep.withhold(batch)
        found = await Survey(self._shards, self._replica.cluster().shard_count).look_at(batch)
        chosen: dict[bytes, Found] = {}
        for name in batch:
            since = self._noted[name].since
            if name not in found:
                del self._noted[name]  # it died: the collector's
            else:
                self._note(found[name])
                if name in self._noted and self._noted[name].since == since:
                    chosen[name] = found[name]
        await pace.spend(sum(2 * seen.live + SEGMENT_COST for seen in chosen.values()))
        chunks = await self._read(chosen)
        if not chunks:
            return
        refs = await self._relocator.store(chunks, lambda ref: ref.segment not in self._noted)
        # they come in a form that takes more room than foreseen while some disks are full
        taken = sum(_on_disks(ref.stored, Profile(ref.data, ref.parity)) for ref in refs)
        if _is_gain(taken, sum(self._noted[name].cost for name in chunks)):
            await self._relocator.switch(chunks, refs, lambda segment: chosen[segment].shards)
            self._free(chunks)
            self._freed += sum(self._noted[name].dead for name in chunks)
            _LOG.info("compacted", segments=len(chunks), chunks=sum(map(len, chunks.values())))
        else:
            self._free({ref.segment for ref in refs})
        for name in chunks:
            self._again(name)

    def _again(self, name: bytes) -> None:
        """Leave a segment alone for longer each time: who came late refers to it, or it is lost."""
        noted = self._noted[name]
        noted.tries = min(TRIES_MAX, noted.tries + 1)
        noted.since = trio.current_time()

    async def _read(self, chosen: dict[bytes, Found]) -> dict[bytes, list[Sealed]]:
        chunks: dict[bytes, list[Sealed]] = {}
        for name, seen in chosen.items():
            try:
                chunks[name] = await self._relocator.read(seen.segment, seen.chunks)
            except (Corrupt, NotFound, Newer) as error:
                self._again(name)  # it went meanwhile, or is a finding of scrub
                _LOG.info("not_compacted", segment=name.hex(), error=str(error))
        return chunks


def _patience(wait_s: float, tries: int) -> float:
    """Say how long something must have been the same: longer where it was tried in vain."""
    return max(1.0, wait_s) * float(4**tries) if tries else wait_s


def _is_gain(after: float, before: float) -> bool:
    """Tell whether an eighth or more is freed: so nothing is written again and again."""
    return 8 * after <= 7 * before


def _on_disks(length: int, form: Profile) -> float:
    return length * form.total / form.data
