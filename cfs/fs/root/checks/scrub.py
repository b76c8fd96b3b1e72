"""The job `scrub`: all storage nodes verify what is at rest; *deep* also proves what must agree.

    spec    nodes (ids, empty: all), deep, repair, ino (of PATH, 0: everything)
    cursor  msgpack `Place`: the stage, how far each node is, the last segment proved

Stages: `rest` moves a cursor over each node's fragments (`store.verify`); `gaps` looks for segments
that lack fragments by listings alone (`gaps`), and has those proved; `stripes`, which a deep scrub
has in its place, walks all segment ids once, merging what storage nodes hold, what their dedupe
entries name and what the shards' extents refer to (`stripes`); `replicas` compares metadata
replicas. A stage begins where it was left; what was looked at already may be looked at again.

At the end, open findings that this look covered and did not meet again are closed, and nodes that
had lost disks or fragments count as whole again if all that was found is mended. The result says
how many faults were found, how many of them are mended, and where they were.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import structlog
import trio

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.scrub import Finding, VerifyFragments
from cfs.core.errors import DeadlineExceeded, Malformed, Retryable
from cfs.core.root import commands, findings
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.checks.replicas import Replicas
from cfs.fs.root.checks.stripes import Stripes
from cfs.fs.root.health.conditions import disks_lacking
from cfs.fs.root.health.detector import Detector
from cfs.fs.root.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.jobs.keeper import lacks_fragments
from cfs.fs.root.placement.gaps import WRITTEN_S, Gaps
from cfs.fs.root.replica import RootReplica
from cfs.net.ports import Calls, WallClock
from cfs.net.tasks import run_all

_LOG = structlog.get_logger()

RATE = 100 << 20
"""Bytes a second over all nodes, unless the operator says otherwise."""
STEP_BYTES = 16 << 20
VERIFY_S = 60.0
ATTEMPTS = 5
PAUSE_S = 0.5
PLACES_MAX = 10
"""So many nodes are named in the result; the findings have them all."""
_ON_A_NODE = ("fragment", "replica", "log")
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Place(msgspec.Struct, array_like=True, kw_only=True):
    """How far a scrub is."""

    stage: str = "rest"
    nodes: dict[int, tuple[bytes, int, bool]] = {}
    """Node: last fragment, and whether it is through."""
    after: bytes = b""
    group: int = 0
    skipped: list[str] = []
    mended: int = 0
    where: dict[str, int] = {}
    """Findings by node, or by kind where they are on none."""
    disks: dict[int, tuple[int, tuple[bytes, ...]]] = {}
    """Nodes that lacked disks or fragments when the scrub began: `lost_ms`, and the disks there."""


class ScrubSpec(msgspec.Struct, frozen=True, kw_only=True):
    """What to scrub."""

    nodes: tuple[int, ...] = ()
    deep: bool = False
    repair: bool = True
    ino: int = 0
    path: str = ""


class ScrubJob:
    """Runs scrubs on the root leader."""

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
            name="scrub", run=self.run, unit="bytes", rate=RATE, check=_check, key=_key
        )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Run it from where it is; see `JobKind.run`."""
        spec = _spec(job.spec)
        place = msgspec.msgpack.decode(job.cursor, type=Place) if job.cursor else Place()
        storage = self._storage(spec)
        if not context.total:
            context.total = self._stored(storage) * (2 if spec.deep else 1)
        if spec.ino:
            await self._prove_path(spec, place, context)
            return _result(place, context)
        if place.stage == "rest":
            if not place.nodes:
                place.disks = self._lacking(storage)
            await self._at_rest(spec, storage, place, context)
            place.stage = "stripes" if spec.deep else "gaps"
        if place.stage == "gaps":
            await self._fill(job, spec, place, context)
            place.stage = "end"
        if spec.deep and place.stage == "stripes":
            await self._prove_all(spec, place, context)
            place.stage = "replicas"
        if spec.deep and not spec.nodes and place.stage == "replicas":
            await self._compare(spec, place, context)
            place.stage = "end"
        if place.skipped:
            context.last_error = f"not looked at: {', '.join(place.skipped)}"
        else:
            await self._close(job, spec, storage)
            await self._settle(spec, place, context)
        return _result(place, context)

    # --- at rest

    async def _at_rest(
        self, spec: ScrubSpec, storage: list[int], place: Place, context: JobContext
    ) -> None:
        context.message = f"verifying what lies on {len(storage)} nodes"

        async def scrub(node: int) -> None:
            await self._node(spec, node, place, context)

        await run_all(scrub, storage)

    async def _node(self, spec: ScrubSpec, node: int, place: Place, context: JobContext) -> None:
        after, index, through = place.nodes.get(node, (b"", 0, False))
        attempts = 0
        while not through:
            await context.pace(STEP_BYTES)
            request = VerifyFragments(
                after=after, after_index=index, bytes_max=STEP_BYTES, repair=spec.repair
            )
            try:
                reply, _ = await self._calls.call(node, "store.verify", request, timeout_s=VERIFY_S)
            except (Retryable, DeadlineExceeded) as error:
                attempts += 1
                known = self._view.node(node)
                if attempts > ATTEMPTS and (known is None or known.state not in _SERVING):
                    name = known.name if known is not None else f"node {node}"
                    place.skipped.append(f"{name} ({error})")
                    break
                if attempts > 4 * ATTEMPTS:
                    raise
                await trio.sleep(PAUSE_S)
                continue
            attempts = 0
            after, index, through = reply.last, reply.last_index, reply.end
            place.nodes[node] = (after, index, through)
            _count(reply.findings, place, context)
            context.advance(reply.bytes_read, cursor=_cursor(place))

    # --- what is not there

    async def _fill(self, job: Job, spec: ScrubSpec, place: Place, context: JobContext) -> None:
        """Have segments that lack fragments proved, and with `repair` made whole."""
        if place.disks:  # what was written before the scrub is to be old enough to be looked at
            past_s = (self._now_ms() - job.started_ms) / 1000
            await trio.sleep(min(WRITTEN_S, max(0.0, WRITTEN_S - past_s)))
        context.message = "looking for fragments that are missing"
        end = False
        while not end:
            listed = await self._gaps.step(place.after, spec.nodes)
            end = listed.end
            for segment in listed.gaps:
                if segment <= place.after:
                    continue  # the step for one before it had come so far
                before = (int.from_bytes(segment, "big") - 1).to_bytes(len(segment), "big")
                step = await self._stripes.step(before, repair=spec.repair)
                await self._note(step.findings, place, context)
                place.after = max(segment, step.after)
                context.advance(step.bytes_read, cursor=_cursor(place))
                await context.pace(step.bytes_read)
            place.after = max(place.after, listed.after)
            context.advance(0, cursor=_cursor(place))

    # --- deep

    async def _prove_all(self, spec: ScrubSpec, place: Place, context: JobContext) -> None:
        context.message = "proving stripes, extents and dedupe entries"
        missing = [n.name for n in self._view.map.nodes
                   if n.role == Role.STORAGE and n.state not in _SERVING]  # fmt: skip
        place.skipped += [n for n in missing if not any(s.startswith(n) for s in place.skipped)]
        while True:
            await context.pace(STEP_BYTES)
            step = await self._stripes.step(place.after, repair=spec.repair)
            await self._note(step.findings, place, context)
            place.after = step.after
            context.advance(step.bytes_read, cursor=_cursor(place))
            if step.end:
                return

    async def _compare(self, spec: ScrubSpec, place: Place, context: JobContext) -> None:
        logs: set[int] = set()
        for group in self._view.map.groups:
            if group.group < place.group:
                continue
            name = "the root group" if group.group == 0 else f"shard {group.group - 1}"
            context.message = f"comparing the replicas of {name}"
            verdict = await self._replicas.compare(
                group, recount=True, log=not logs.issuperset(group.voters), repair=spec.repair
            )
            logs.update(group.voters)
            await self._note(verdict.findings, place, context)
            for node in verdict.silent:
                known = self._view.node(node)
                name = known.name if known is not None else f"node {node}"
                if name not in place.skipped:
                    place.skipped.append(name)
            place.group = group.group + 1
            context.advance(0, cursor=_cursor(place))

    async def _prove_path(self, spec: ScrubSpec, place: Place, context: JobContext) -> None:
        context.message = f"proving the segments of {spec.path or spec.ino}"
        context.total = 0
        async for step in self._stripes.of_tree(spec.ino, repair=spec.repair):
            await context.pace(step.bytes_read)
            await self._note(step.findings, place, context)
            context.advance(step.bytes_read)

    async def _note(self, found: list[Finding], place: Place, context: JobContext) -> None:
        """Count findings, and have the root group remember them."""
        _count(found, place, context)
        for at in range(0, len(found), findings.BATCH_MAX):
            batch = tuple(found[at : at + findings.BATCH_MAX])
            await self._replica.propose(
                commands.NoteFindings(findings=batch, now_ms=self._now_ms())
            )

    # --- around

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
        """Give the nodes that run and are known to lack disks or fragments, with what they show."""
        found: dict[int, tuple[int, tuple[bytes, ...]]] = {}
        for record in self._replica.nodes():
            node_id = record.node.node_id
            beat = self._detector.beats.get(node_id)
            shown = beat.heartbeat.store if beat is not None and node_id in storage else None
            if shown is None or not shown.usable_disks:
                continue
            if disks_lacking(record, shown) or lacks_fragments(record, shown):
                found[node_id] = (shown.lost_ms, shown.usable_disks)
        return found

    async def _settle(self, spec: ScrubSpec, place: Place, context: JobContext) -> None:
        """Note which nodes have again all they should; not if they lost something meanwhile."""
        if not spec.repair or place.mended != context.findings:
            return
        now = self._lacking(list(place.disks))
        for node_id, (lost_ms, disks) in place.disks.items():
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


def _count(found: Sequence[Finding], place: Place, context: JobContext) -> None:
    context.findings += len(found)
    place.mended += sum(finding.repaired for finding in found)
    for finding in found:
        where = finding.where.split(" ")[0] if finding.kind in _ON_A_NODE else finding.kind
        place.where[where] = place.where.get(where, 0) + 1


def _result(place: Place, context: JobContext) -> dict[str, Any]:
    most = sorted(place.where.items(), key=lambda row: (-row[1], row[0]))
    return {
        "findings": context.findings,
        "mended": place.mended,
        "where": [f"{where} ({count})" for where, count in most[:PLACES_MAX]],
        "skipped": place.skipped,
    }


def _cursor(place: Place) -> bytes:
    return msgspec.msgpack.encode(place)


def _spec(spec: dict[str, Any]) -> ScrubSpec:
    try:
        return msgspec.convert(spec, ScrubSpec)
    except msgspec.ValidationError as error:
        raise Malformed(f"scrub: {error}") from error


def _check(spec: dict[str, Any]) -> None:
    _spec(spec)


def _key(spec: dict[str, Any]) -> str:
    return "" if spec.get("ino") else "scrub"
