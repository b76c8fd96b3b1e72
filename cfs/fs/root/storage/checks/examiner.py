"""The worker that examines single segments: those that readers miss, and those with findings.

A reader's report is only a hint. The segment is listed and verified like a stripe of a deep scrub,
which rebuilds its missing fragments or finds it lost. A node that lacks one fragment without any
known cause probably lacks more, so it is marked as unverified.

A finding about a segment is closed when no file refers to the segment. The segment is also examined
again whenever nodes or disks have changed, because a repair or a move may have replaced its faulty
fragments, or they may be back. A damaged fragment is tried every `RETRY_S` too, as its repair may
only have lacked space or a connection. The tier reports and checks its own objects.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api import admin, meta
from cfs.core.api.cluster import Profile
from cfs.core.api.methods import ROOT_MISSING
from cfs.core.api.scrub import Finding, ReportMissing, Stripe, VerifyStripesReply
from cfs.core.api.store import FragmentInfo
from cfs.core.code.erasure import fragment_length
from cfs.core.errors import DeadlineExceeded, Malformed, Refused, Retryable
from cfs.core.ids import DEFAULT_VOLUME, SEGMENT_ID_BYTES, volume_of_segment
from cfs.core.meta.chunk_search import MISSING
from cfs.core.place.classes import group_of_segment
from cfs.core.place.repair import is_readable
from cfs.core.root import commands, findings, records
from cfs.core.root.findings import LOSS, FindingRecord, FindingState
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.storage.checks import losses
from cfs.fs.root.storage.checks.stripes import Stripes
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.net.activity import note_activity
from cfs.net.handlers import Context, handles
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 1.0
REVIEW_S = 5.0
RETRY_S = 300.0
SEGMENTS_PER_POLL = 16
REPORTS_MAX = 1000
"""The reports that may wait. Readers repeat one that is dropped."""
VOLUME_REPORTS_MAX = 100
"""The same for one volume, so that no tenant can crowd out the others."""
MARKED_S = 3600.0
"""The least time between two repairs of one node that readers' reports cause."""
DETAIL = "a read has failed, and too few of its fragments are left: its data is lost"

_Held = Sequence[tuple[int, FragmentInfo]]


class _Why(enum.IntEnum):
    """The reason for examining a segment. A higher one replaces a lower one."""

    DAMAGED = enum.auto()
    INCOMPLETE = enum.auto()
    UNREADABLE = enum.auto()
    RECORDED = enum.auto()


_REPORTED = (_Why.INCOMPLETE, _Why.UNREADABLE)


class Examiner:
    """The feature that follows up on missing fragments and lost segments, on the root leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        census: Census,
        fragments: Fragments,
        stripes: Stripes,
        sweep: Sweep,
    ) -> None:
        self._replica = replica
        self._view = view
        self._census = census
        self._fragments = fragments
        self._stripes = stripes
        self._sweep = sweep
        self._worker = Worker("losses")
        self._queue: dict[bytes, _Why] = {}
        self._marked_until: dict[int, float] = {}
        self._review_at = 0.0
        self._reviewed_with: object = None
        self._retried_with: object = None
        self._retry_at = 0.0
        self.feature = Feature(
            commands={admin.AcceptLosses: self._accept},
            handlers=handles(ROOT_MISSING, self._report),
            workers=[Duty(self._worker, self._run)],
        )

    async def _accept(self, _request: admin.AcceptLosses, _by: str) -> admin.AcceptedLosses:
        return admin.AcceptedLosses(findings=await self._replica.propose(commands.AcceptLosses()))

    def _report(self, context: Context, request: ReportMissing, _payload: Any) -> meta.Empty:
        self._replica.require()
        segment = request.segment
        if len(segment) != SEGMENT_ID_BYTES:
            raise Malformed(f"a segment id has {SEGMENT_ID_BYTES} bytes")
        volume, peer = volume_of_segment(segment), context.peer
        if peer is not None and not peer.scope.covers(volume):  # a backup job calls without one
            raise Refused(f"segment {segment.hex()} is outside this member's volume")
        reports = [volume_of_segment(s) for s, why in self._queue.items() if why in _REPORTED]
        has_room = len(reports) < REPORTS_MAX and reports.count(volume) < VOLUME_REPORTS_MAX
        if has_room and not segment.startswith(MISSING):
            self._enqueue(segment, _Why.UNREADABLE if request.unreadable else _Why.INCOMPLETE)
        return meta.Empty()

    def _enqueue(self, segment: bytes, why: _Why) -> None:
        self._queue[segment] = max(why, self._queue.get(segment, why))
        note_activity()

    async def _run(self) -> None:
        self._reviewed_with = self._retried_with = None
        await run_periodically(
            self._poll,
            POLL_S,
            rests=self._has_nothing,
            worker=self._worker,
            failure_event="root_worker_failed",
        )

    def _has_nothing(self) -> bool:
        state, standing = self._replica.state, (FindingState.OPEN, FindingState.ACCEPTED)
        if self._queue or findings.overflow(state):
            return False
        return not any(finding.state in standing for finding in findings.read_findings(state))

    async def _poll(self) -> None:
        if trio.current_time() >= self._review_at:
            self._review_at = trio.current_time() + REVIEW_S
            await self._review()
        if not self._queue:
            return
        batch = list(self._queue)[:SEGMENTS_PER_POLL]
        garbage = await self._fragments.garbage(batch)
        known, absent = self._census.shortfalls(), self._census.absent()
        for segment in batch:
            why = self._queue.pop(segment)
            is_recorded = segment in known.lost or segment in known.accepted
            if segment in garbage or is_recorded != (why == _Why.RECORDED):
                continue
            try:
                if not await self._examine(segment, why, absent):
                    self._enqueue(segment, why)
            except (Retryable, DeadlineExceeded):
                self._enqueue(segment, why)
                raise

    async def _review(self) -> None:
        """Close the findings about unused segments, and queue the others after any change."""
        state = self._replica.state
        stored = findings.read_findings(state)
        await self._forget_overflow(stored)
        await self._close_removed(stored)
        standing = [
            finding
            for finding in stored
            if finding.state in (FindingState.OPEN, FindingState.ACCEPTED)
            and finding.kind in (*findings.OF_DATA, findings.EXTENT)
            and finding.segment
        ]
        self._retry_damaged()
        if not standing:
            return
        garbage = await self._fragments.garbage(sorted({f.segment for f in standing}))
        unused = [findings.resolved(f, "no file uses it any more") for f in standing]
        await self._store([finding for finding in unused if finding.segment in garbage])
        lost = {f.segment for f in standing if f.kind == LOSS} - garbage
        basis = records.get_counters(state).placement_epoch, self._replica.nodes()
        if basis != self._reviewed_with:
            self._reviewed_with = basis
            for segment in sorted(lost):
                self._enqueue(segment, _Why.RECORDED)

    def _retry_damaged(self) -> None:
        basis = self._view.epoch, self._replica.nodes(), self._census.absent()
        now = trio.current_time()
        if basis != self._retried_with or now >= self._retry_at:
            self._retried_with, self._retry_at = basis, now + RETRY_S
            for segment in sorted(self._census.shortfalls().damaged):
                self._enqueue(segment, _Why.DAMAGED)

    async def _close_removed(self, stored: Sequence[FindingRecord]) -> None:
        """Close the findings about the replicas and logs of metadata nodes that were removed."""
        unresolved = [
            f for f in stored if f.state == FindingState.OPEN and f.kind in findings.OF_REPLICAS
        ]
        names = {record.node.name for record in self._replica.nodes()} if unresolved else ()
        removed = (f for f in unresolved if f.where not in names)
        await self._store([findings.resolved(f, "its node was removed") for f in removed])

    async def _forget_overflow(self, stored: Sequence[FindingRecord]) -> None:
        """Reset the count of unrecorded findings, so that the next fault is not shown with it."""
        if (
            findings.overflow(self._replica.state)
            and all(finding.state != FindingState.OPEN for finding in stored)
            and self._view.map.level >= levels.OVERFLOW_RESET
        ):
            await self._replica.propose(commands.ResetOverflow())

    async def _examine(self, segment: bytes, why: _Why, absent: Collection[int]) -> bool:
        """Examine a referenced segment; return False if that must be tried again."""
        cluster_map = self._view.map
        group = group_of_segment(cluster_map, segment)
        members = cluster_map.placement[group]
        is_repairing = why == _Why.INCOMPLETE and any(node in absent for node in members)
        if why == _Why.DAMAGED:
            damaged = self._census.shortfalls().damaged.get(segment, ())
            is_repairing = all(node in absent and node in members for node in damaged)
        is_moving = cluster_map.holders(group) != members
        if is_repairing or is_moving or not all(map(self._fragments.is_up, members)):
            return why != _Why.UNREADABLE  # the others are repaired, or queued after the change
        held = _without_leftovers(members, await self._fragments.locate(segment))
        if self._view.epoch != cluster_map.epoch:
            return False
        if why == _Why.DAMAGED and is_readable(held):
            await self._verify(_stripe(segment, held), is_recorded=False)
            return True
        if any(info.tiered for _, info in held) and why != _Why.INCOMPLETE:
            return True
        lacking = _lacking(members, held)
        if why != _Why.RECORDED:
            await self._suspect(segment, [node for node in lacking if node not in absent])
        if not is_readable(held):
            if why != _Why.RECORDED:
                await losses.record(self._replica, [segment], DETAIL)
                await self._sweep.withhold([segment])
            return True
        if why == _Why.INCOMPLETE and not lacking:
            return True
        return await self._verify(_stripe(segment, held), is_recorded=why == _Why.RECORDED)

    async def _verify(self, stripe: Stripe, *, is_recorded: bool) -> bool:
        """Read and repair a stripe; return False if a fragment is missing without a finding."""
        reply = await self._stripes.repair(stripe)
        if await self._fragments.garbage([stripe.segment]):
            return True
        found = list(reply.findings)
        is_done = any(finding.kind == LOSS for finding in found)
        if not is_done and reply.bytes_read >= stripe.segment_length:
            held = Counter(node for node, _ in await self._fragments.locate(stripe.segment))
            members = self._view.map.placement[group_of_segment(self._view.map, stripe.segment)]
            present = sum(min(count, members.count(node) or 1) for node, count in held.items())
            failed = sum(f.kind == findings.FRAGMENT and not f.repaired for f in found)
            is_done = present + failed >= stripe.data + stripe.parity
            if is_done and is_recorded:
                found.append(losses.loss_of(stripe.segment, "its data is back", repaired=True))
        await self._store(found + self._disproved(stripe, reply))
        return is_done

    def _disproved(self, stripe: Stripe, reply: VerifyStripesReply) -> list[Finding]:
        """Return the reports that close a segment's earlier findings about fragments.

        There are none unless the verification has read or reported every fragment.
        """
        length = fragment_length(stripe.segment_length, Profile(stripe.data, stripe.parity))
        faulty = [f for f in reply.findings if f.kind == findings.FRAGMENT]
        # A surplus copy that cannot be read is neither read nor reported.
        expected = max(stripe.data + stripe.parity, len(stripe.holders) if stripe.data > 1 else 0)
        if reply.bytes_read // length + len(faulty) < expected:
            return []
        return [
            findings.resolved(f, "the fragment was rebuilt or moved")
            for f in findings.read_findings(self._replica.state)
            if (f.kind, f.state, f.segment)
            == (findings.FRAGMENT, FindingState.OPEN, stripe.segment)
            and all(f.key != other.key and other.kind != LOSS for other in reply.findings)
        ]

    async def _suspect(self, segment: bytes, nodes: Sequence[int]) -> None:
        """Mark nodes that lack a fragment, unless a tenant may have left it out on purpose."""
        now = trio.current_time()
        due = tuple(node for node in nodes if now >= self._marked_until.get(node, now))
        is_trusted = volume_of_segment(segment) == DEFAULT_VOLUME
        if due and is_trusted and self._view.map.level >= levels.INVENTORIES:
            await self._replica.propose(commands.MarkUnverified(node_ids=due))
            self._marked_until |= dict.fromkeys(due, now + MARKED_S)

    async def _store(self, found: Sequence[Finding]) -> None:
        await losses.store(self._replica, found, self._replica.now_ms())


def _without_leftovers(members: Sequence[int], held: _Held) -> _Held:
    """Omit the erasure-coded fragments that are also where they belong. A failed disk has some."""
    placed = {info.index for node, info in held if node in members[info.index : info.index + 1]}
    return [
        (node, info)
        for node, info in held
        if info.data == 1 or info.index not in placed or node == members[info.index]
    ]


def _lacking(members: Sequence[int], held: _Held) -> list[int]:
    """Return the members that lack their fragment. A copy belongs to no particular member."""
    if not held or (first := held[0][1]).data == 1:
        return []
    places = {(node, info.index) for node, info in held}
    assigned = enumerate(members[: first.data + first.parity])
    return [node for index, node in assigned if (node, index) not in places]


def _stripe(segment: bytes, held: _Held) -> Stripe:
    first = held[0][1]
    return Stripe(
        segment=segment,
        data=first.data,
        parity=first.parity,
        segment_length=first.segment_length,
        holders=tuple((node, info.index) for node, info in held),
    )
