"""The `scrub` job: verifies stored fragments and, if *deep*, cross-checks stripes and replicas.

    spec    nodes (ids, empty: all), deep, repair, ino (of PATH, 0: everything)
    cursor  msgpack `ScrubCursor`: the stage, each node's position, the last verified segment

Stages: `rest` moves a cursor over each node's fragments (`store.verify`). `gaps` finds segments
with missing fragments from listings alone, and verifies those. A deep scrub runs `stripes` instead,
which walks all segment ids once and merges the storage nodes' fragments, their dedupe entries and
the shards' extents. `replicas` compares metadata replicas. A stage resumes at its cursor and may
repeat some work.

At the end, open findings that this scrub covered and did not find again are closed. Nodes that had
lost disks or fragments count as intact again if every finding was repaired. The result reports how
many faults were found, how many were repaired, and where they were.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import STORE_VERIFY
from cfs.core.api.scrub import Finding, VerifyFragments
from cfs.core.errors import DeadlineExceeded, Malformed, Retryable
from cfs.core.ids import segment_before
from cfs.core.root import commands, records
from cfs.core.root.rates import Rate, growth, scale
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.detector import Detector, disks_lacking, lacks_fragments
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.pace import NodePace
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.checks import losses
from cfs.fs.root.storage.checks.replicas import Replicas
from cfs.fs.root.storage.checks.stripes import Stripes
from cfs.fs.root.storage.placement.gaps import WRITTEN_S, Gaps
from cfs.net.ports import Calls, WallClock
from cfs.net.tasks import run_all

DISK_RATE = 250 << 20
"""The default rate limit for each disk in bytes per second, about the speed of a hard disk."""
RATE = 100 << 20
"""The default for verifying stripes, which grows with the cluster. That crosses the network."""
STEP_BYTES = 16 << 20
"""The size of the first request to a node. Later ones grow to last `STEP_S` at the job's rate."""
STEP_S = 2
UNLIMITED_STEP_BYTES = 64 << 30
LACKING_MAX = 16
"""The most nodes whose disks the cursor lists, to limit its size. Repair jobs see to the others."""
VERIFY_S = 60.0
ATTEMPTS = 5
PAUSE_S = 0.5
LOCATIONS_MAX = 10
"""The maximum number of nodes named in a scrub's summary; its findings list all of them."""
_ON_A_NODE = ("fragment", "replica", "log")
_SERVING = (NodeState.IN, NodeState.DRAINING)


class ScrubCursor(msgspec.Struct, array_like=True, kw_only=True):
    """The saved progress of a scrub."""

    stage: str = "rest"
    nodes: dict[int, tuple[bytes, int, bool]] = {}
    """Scrub progress by storage node: the node's cursor, and whether it is finished."""
    after: bytes = b""
    group: int = 0
    skipped: list[str] = []
    repaired: int = 0
    where: dict[str, int] = {}
    """Number of findings by node, or by kind for findings that belong to no node."""
    disks: dict[int, tuple[int, tuple[bytes, ...]]] = {}
    """The disk state of each node that lacked disks or fragments when the scrub started.

    Each value is the node's `lost_ms` and its usable disks.
    """


class ScrubSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The scope and options of a scrub."""

    nodes: tuple[int, ...] = ()
    deep: bool = False
    repair: bool = True
    ino: int = 0
    path: str = ""


class ScrubJob:
    """Runs scrubs on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        calls: Calls,
        detector: Detector,
        clock: WallClock,
        stripes: Stripes,
        replicas: Replicas,
    ) -> None:
        self._replica = replica
        self._view = view
        self._calls = calls
        self._detector = detector
        self._clock = clock
        self._stripes = stripes
        self._replicas = replicas
        self._gaps = Gaps(view=view, calls=calls)
        self.kind = JobKind(
            name="scrub",
            run=self.run,
            unit="bytes",
            rate=self._default_rate,
            check=_check,
            key=_key,
        )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Run the scrub job, resuming from its last checkpoint.

        See `JobKind.run`.
        """
        spec = _spec(job.spec)
        progress = (
            msgspec.msgpack.decode(job.cursor, type=ScrubCursor) if job.cursor else ScrubCursor()
        )
        storage = self._storage(spec)
        if not context.total:
            context.total = self._stored(storage) * (2 if spec.deep else 1)
        if spec.ino:
            await self._verify_path(job, spec, progress, context)
            return _result(progress, context)
        if progress.stage == "rest":
            if not progress.nodes:
                progress.disks = dict(islice(self._lacking(storage).items(), LACKING_MAX))
            await self._at_rest(spec, storage, progress, context)
            progress.stage = "stripes" if spec.deep else "gaps"
        if progress.stage == "gaps":
            await self._fill(job, spec, progress, context)
            progress.stage = "end"
        if spec.deep and progress.stage == "stripes":
            await self._verify_all(job, spec, progress, context)
            progress.stage = "replicas"
        if spec.deep and not spec.nodes and progress.stage == "replicas":
            await self._compare(spec, progress, context)
            progress.stage = "end"
        if progress.skipped:
            context.last_error = f"not checked: {', '.join(progress.skipped)}"
        else:
            await self._close(job, spec, storage)
            await self._mark_intact(spec, progress, context)
        return _result(progress, context)

    def _default_rate(self) -> Rate:
        state = self._replica.state
        nodes = self._replica.nodes()
        disks = [len(r.disks) or 1 for r in nodes if r.node.role == Role.STORAGE]
        if not disks or records.get_counters(state).level < levels.DISTRIBUTED_JOBS:
            return Rate(RATE)
        return Rate(DISK_RATE * sum(disks), DISK_RATE * max(disks))

    def _stripe_pace(self, job: Job, context: JobContext) -> NodePace:
        """Return the pace for stripes, whose bytes weigh more at the job's default rate."""
        default = scale(RATE, growth(self._replica.state)) if job.node_rate else None

        async def pace(node: int, count: int) -> None:
            at_node = in_all = count
            if default is not None and context.rate == job.rate:
                at_node, in_all = count * job.node_rate // RATE, count * job.rate // default.total
            await context.pace_node(node, at_node)
            await context.pace(in_all)

        return pace

    # --- at rest

    async def _at_rest(
        self, spec: ScrubSpec, storage: list[int], progress: ScrubCursor, context: JobContext
    ) -> None:
        context.message = f"verifying fragments on {len(storage)} nodes"

        async def scrub(node: int) -> None:
            await self._node(spec, node, len(storage), progress, context)

        await run_all(scrub, storage)

    async def _node(
        self, spec: ScrubSpec, node: int, nodes: int, progress: ScrubCursor, context: JobContext
    ) -> None:
        after, index, finished = progress.nodes.get(node, (b"", 0, False))
        attempts = unused = 0
        size = STEP_BYTES
        while not finished:
            await context.pace_node(node, max(0, size - unused))
            await context.pace(max(0, size - unused))
            unused = size
            request = VerifyFragments(
                after=after, after_index=index, bytes_max=size, repair=spec.repair
            )
            try:
                reply, _ = await self._calls.call(node, STORE_VERIFY, request, timeout_s=VERIFY_S)
            except (Retryable, DeadlineExceeded) as error:
                attempts += 1
                member = self._view.node(node)
                if attempts > ATTEMPTS and (member is None or member.state not in _SERVING):
                    name = member.name if member is not None else f"node {node}"
                    progress.skipped.append(f"{name} ({error})")
                    break
                if attempts > 4 * ATTEMPTS:
                    raise
                await trio.sleep(PAUSE_S)
                continue
            attempts, unused = 0, size - reply.bytes_read
            share = context.rate * STEP_S // nodes if context.rate else UNLIMITED_STEP_BYTES
            size = max(STEP_BYTES, min(8 * size, share))
            after, index, finished = reply.last, reply.last_index, reply.end
            progress.nodes[node] = (after, index, finished)
            _count(reply.findings, progress, context)
            context.advance(reply.bytes_read, cursor=_cursor(progress))

    # --- missing fragments

    async def _fill(
        self, job: Job, spec: ScrubSpec, progress: ScrubCursor, context: JobContext
    ) -> None:
        """Verify segments with missing fragments and, with `repair`, rebuild those."""
        if progress.disks:  # wait until data written before the scrub is old enough to check
            past_s = (self._now_ms() - job.started_ms) / 1000
            await trio.sleep(min(WRITTEN_S, max(0.0, WRITTEN_S - past_s)))
        context.message = "looking for fragments that are missing"
        pace = self._stripe_pace(job, context)
        end = False
        while not end:
            listed = await self._gaps.step(progress.after, spec.nodes)
            end = listed.end
            for segment in listed.gaps:
                if segment <= progress.after:
                    continue  # the step for an earlier gap already covered this segment
                before = segment_before(segment)
                step = await self._stripes.step(before, repair=spec.repair, pace=pace)
                await self._note(step.findings, progress, context)
                progress.after = max(segment, step.after)
                context.advance(step.bytes_read, cursor=_cursor(progress))
            progress.after = max(progress.after, listed.after)
            context.advance(0, cursor=_cursor(progress))

    # --- deep

    async def _verify_all(
        self, job: Job, spec: ScrubSpec, progress: ScrubCursor, context: JobContext
    ) -> None:
        context.message = "verifying stripes, extents and dedupe entries"
        pace = self._stripe_pace(job, context)
        missing = [
            n.name
            for n in self._view.map.nodes
            if n.role == Role.STORAGE and n.state not in _SERVING
        ]
        progress.skipped += [
            n for n in missing if not any(s.startswith(n) for s in progress.skipped)
        ]
        while True:
            step = await self._stripes.step(progress.after, repair=spec.repair, pace=pace)
            await self._note(step.findings, progress, context)
            progress.after = step.after
            context.advance(step.bytes_read, cursor=_cursor(progress))
            if step.end:
                return

    async def _compare(self, spec: ScrubSpec, progress: ScrubCursor, context: JobContext) -> None:
        logs: set[int] = set()
        for group in self._view.map.groups:
            if group.group < progress.group:
                continue
            name = "the root group" if group.group == 0 else f"shard {group.group - 1}"
            context.message = f"comparing the replicas of {name}"
            verdict = await self._replicas.compare(
                group, recount=True, log=not logs.issuperset(group.voters), repair=spec.repair
            )
            logs.update(group.voters)
            await self._note(verdict.findings, progress, context)
            for node in verdict.silent:
                member = self._view.node(node)
                name = member.name if member is not None else f"node {node}"
                if name not in progress.skipped:
                    progress.skipped.append(name)
            progress.group = group.group + 1
            context.advance(0, cursor=_cursor(progress))

    async def _verify_path(
        self, job: Job, spec: ScrubSpec, progress: ScrubCursor, context: JobContext
    ) -> None:
        context.message = f"verifying the segments of {spec.path or spec.ino}"
        pace = self._stripe_pace(job, context)
        context.total = 0
        async for step in self._stripes.of_tree(spec.ino, repair=spec.repair, pace=pace):
            await self._note(step.findings, progress, context)
            context.advance(step.bytes_read)

    async def _note(
        self, new_findings: list[Finding], progress: ScrubCursor, context: JobContext
    ) -> None:
        """Count the problems that a scrub found, and store them in the root Raft group."""
        _count(new_findings, progress, context)
        await losses.store(self._replica, new_findings, self._now_ms())

    # --- bookkeeping

    async def _close(self, job: Job, spec: ScrubSpec, storage: list[int]) -> None:
        named = [self._view.node(n) for n in storage] if spec.nodes else []
        kinds: tuple[str, ...] = ("fragment",)
        if spec.deep:
            kinds = ("fragment", "stripe", "extent", "dedupe")
            kinds += () if spec.nodes else ("replica", "log")
        await self._replica.propose(
            commands.CloseFindings(
                kinds=kinds,
                before_ms=job.started_ms,
                where=tuple(n.name for n in named if n is not None),
            )
        )

    def _lacking(self, storage: list[int]) -> dict[int, tuple[int, tuple[bytes, ...]]]:
        """Return the disk state of running nodes that lack disks or fragments.

        Each value is the node's `lost_ms` and its usable disks.
        """
        lacking: dict[int, tuple[int, tuple[bytes, ...]]] = {}
        for record in self._replica.nodes():
            node_id = record.node.node_id
            beat = self._detector.beats.get(node_id)
            stats = beat.heartbeat.store if beat is not None and node_id in storage else None
            if stats is None or not stats.usable_disks:
                continue
            if disks_lacking(record, stats) or lacks_fragments(record, stats):
                lacking[node_id] = (stats.lost_ms, stats.usable_disks)
        return lacking

    async def _mark_intact(
        self, spec: ScrubSpec, progress: ScrubCursor, context: JobContext
    ) -> None:
        """Clear the data-loss mark of storage nodes that a scrub has fully repaired.

        Nodes that lost more data during the scrub keep it. So does a node that is not the only
        absent one, because a segment may then be in no listing; the repair job handles that.
        """
        if not spec.repair or progress.repaired != context.findings:
            return
        storage = [n for n in self._view.map.nodes if n.role == Role.STORAGE]
        now = self._lacking([n.node_id for n in storage])
        if len(now) > 1 or any(n.state not in _SERVING for n in storage):
            return
        for node_id, (lost_ms, disks) in progress.disks.items():
            if now.get(node_id) == (lost_ms, disks):
                await self._replica.propose(
                    commands.SetDisks(node_id=node_id, disks=disks, mended_ms=lost_ms)
                )

    def _storage(self, spec: ScrubSpec) -> list[int]:
        return [
            n.node_id
            for n in self._view.map.nodes
            if n.role == Role.STORAGE and (not spec.nodes or n.node_id in spec.nodes)
        ]

    def _stored(self, storage: list[int]) -> int:
        beats = (self._detector.beats.get(n) for n in storage)
        stores = (b.heartbeat.store for b in beats if b is not None)
        return sum(s.stored for s in stores if s is not None)

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def _count(new_findings: Sequence[Finding], progress: ScrubCursor, context: JobContext) -> None:
    context.findings += len(new_findings)
    progress.repaired += sum(finding.repaired for finding in new_findings)
    for finding in new_findings:
        where = finding.where.split(" ")[0] if finding.kind in _ON_A_NODE else finding.kind
        progress.where[where] = progress.where.get(where, 0) + 1


def _result(progress: ScrubCursor, context: JobContext) -> dict[str, Any]:
    most = sorted(progress.where.items(), key=lambda row: (-row[1], row[0]))
    return {
        "findings": context.findings,
        "mended": progress.repaired,
        "where": [f"{where} ({count})" for where, count in most[:LOCATIONS_MAX]],
        "skipped": progress.skipped,
    }


def _cursor(progress: ScrubCursor) -> bytes:
    return msgspec.msgpack.encode(progress)


def _spec(spec: dict[str, Any]) -> ScrubSpec:
    try:
        return msgspec.convert(spec, ScrubSpec)
    except msgspec.ValidationError as error:
        raise Malformed(f"scrub: {error}") from error


def _check(spec: dict[str, Any]) -> None:
    _spec(spec)


def _key(spec: dict[str, Any]) -> str:
    return "" if spec.get("ino") else "scrub"
