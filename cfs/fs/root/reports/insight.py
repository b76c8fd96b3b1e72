"""Read-only administrative queries: findings, events, top, contention, explain and paths."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from cfs.core.api import admin
from cfs.core.api.quota import GROUP
from cfs.core.api.root import NodeStatus
from cfs.core.errors import CfsError, DeadlineExceeded, NotFound
from cfs.core.meta import quota
from cfs.core.meta.entries import SNAPSHOTS
from cfs.core.root import events, findings
from cfs.core.root.findings import FindingRecord, FindingState
from cfs.core.root.snapshots import ready
from cfs.fs.display.kept_space import by_session
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.health.slow_disks import describe
from cfs.fs.root.reports.contention import ContentionReports, with_openers
from cfs.fs.root.reports.declarations import EVENT_WORDINGS
from cfs.fs.root.reports.explain import Explainer
from cfs.fs.root.reports.sessions import SessionReports
from cfs.fs.root.reports.usage import ClusterUsage
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.paths import Paths, is_directory
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.tasks import run_all

SNAPSHOTS_DIR = SNAPSHOTS.decode()
EVENTS_MAX = 1000
FILES_PER_SEGMENT = 20
SEGMENTS_AT_ONCE = 16
"""Number of data segments whose files are looked up concurrently."""


class Insight:
    """Handles read-only administrative queries on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        paths: Paths,
        census: Census,
        explainer: Explainer,
        usage: ClusterUsage,
        contention: ContentionReports,
        sessions: SessionReports,
        shards: AllShards,
        nodes: Callable[[], Sequence[NodeStatus]],
    ) -> None:
        self._shards = shards
        self._census = census
        self._contention = contention
        self._explainer = explainer
        self._usage = usage
        self._nodes = nodes
        self._replica = replica
        self._paths = paths
        self.table: Table = {
            admin.FindingList: self._findings,
            admin.EventList: self._events,
            admin.Top: self._top,
            admin.Explain: self._explain,
            admin.Contention: self._contended,
            admin.SessionList: sessions.list_silent,
            admin.SessionEnd: sessions.end,
            admin.Resolve: self._resolve,
        }

    async def _findings(self, request: admin.FindingList, _by: str) -> admin.Findings:
        state = self._replica.state
        selected = [
            finding
            for finding in sorted(findings.read_findings(state), key=lambda f: f.since_ms)
            if finding.state == FindingState.OPEN or request.all
        ]
        at_risk = await self._at_risk(selected) if request.files else {}
        rows = tuple(
            admin.FindingRow(
                what=finding.key,
                kind=finding.kind,
                where=finding.where,
                detail=finding.detail,
                state=finding.state.value,
                since_ms=finding.since_ms,
                seen_ms=finding.seen_ms,
                count=finding.count,
                files=at_risk.get(finding.segment, ()) if request.files else None,
            )
            for finding in selected
        )
        absent = {node for node in self._census.absent() if self._census.is_member(node)}
        return admin.Findings(
            findings=rows,
            overflow=findings.overflow(state),
            accepted=len(self._census.shortfalls().accepted),
            unverified=tuple(
                r.node.name for r in self._replica.nodes() if r.node.node_id in absent
            ),
        )

    async def _events(self, request: admin.EventList, _by: str) -> admin.Events:
        state = self._replica.state
        last = events.last_number(state)
        limit = min(request.limit, EVENTS_MAX)
        after = max(0, last - limit) if request.after is None else request.after
        records = events.read_events(state, after, limit)
        return admin.Events(
            events=tuple(
                admin.EventRow(
                    number=e.number, at_ms=e.at_ms, kind=e.kind, text=e.describe(EVENT_WORDINGS)
                )
                for e in records
            ),
            last=last,
        )

    async def _top(self, _request: admin.Top, _by: str) -> admin.Usage:
        return await self._usage.gather()

    async def _explain(self, request: admin.Explain, _by: str) -> admin.Explained:
        """Explain a path, and name the slow disks of the nodes to which its segments belong."""
        report = await self._explain_path(request)
        names = {name for row in report.segments or () for name in row.belongs_on}
        slow_disks = tuple(
            describe(node.name, disk)
            for node in self._nodes()
            if node.name in names and node.heartbeat and node.heartbeat.store
            for disk in node.heartbeat.store.disks
            if disk.slow_ms
        )
        return msgspec.structs.replace(report, slow_disks=slow_disks or None)

    async def _explain_path(self, request: admin.Explain) -> admin.Explained:
        before, separator, after = request.path.partition(f"/{SNAPSHOTS_DIR}/")
        if not separator:
            return await self._explain_live(request.path)
        name, _, inside = after.partition("/")
        try:
            top = await self._paths.resolve(before)
        except DeadlineExceeded:
            top = (await self._held_up(before)).ino
        volume = (await self._paths.attributes(top, committed=True)).volume
        for snapshot in ready(self._replica.state, volume=volume):
            if snapshot.name == name:
                epoch = snapshot.epoch
                ino = await self._paths.resolve(inside, top=top, snapshot=epoch)
                return await self._explainer.explain(ino, epoch)
        raise NotFound(f"there is no snapshot '{name}'; see cfs snapshot list")

    async def _explain_live(self, path: str) -> admin.Explained:
        """Ask for the holders first, because reading the current size recalls the WRITE lease."""
        shared = None
        with suppress(CfsError):  # a client may not have committed the path yet
            shared = await self._contention.of_path(path)
        try:
            ino = await self._paths.resolve(path)
            if shared is None or shared.ino != ino:
                shared = await self._contention.of_inode(ino, path)
            report = await self._explainer.explain(ino)
        except DeadlineExceeded:
            shared = await self._held_up(path)
            ino = shared.ino
            report = await self._explainer.explain(ino, committed=True)
        after = await self._contention.of_inode(ino, path)
        return msgspec.structs.replace(
            report,
            holders=with_openers(shared.holders, after.holders),
            waits=shared.waits,
            waiters=shared.waiters,
            handovers=shared.handovers,
            silent_sessions=await self._kept_beside(ino),
        )

    async def _held_up(self, path: str) -> admin.SharedFile:
        """Report on the committed inode at a path whose lookup timed out, with all its waits.

        Raises DeadlineExceeded if a shard is at fault, or if only a client may have the path.
        """
        above = await self._contention.waits_above(path)
        try:
            shared = await self._contention.of_path(path)
        except NotFound as error:
            if not above:
                raise
            raise DeadlineExceeded(
                f"{path} is not stored, but a client that does not answer may have created it: "
                f"{'; '.join(above)}; see cfs admin sessions"
            ) from error
        return msgspec.structs.replace(shared, waits=(*above, *shared.waits))

    async def _kept_beside(self, ino: int) -> tuple[admin.SilentUsage, ...]:
        """Return the space that silent sessions keep in an inode's tree, volume or user quota."""
        if not (kept := await self._shards.kept_space()):
            return ()
        attr = await self._paths.attributes(ino, committed=True)
        domains = {domain for domain in quota.domains(attr) if domain.kind != GROUP}
        return by_session(part for part in kept if not domains.isdisjoint(part.domains))

    async def _contended(self, request: admin.Contention, _by: str) -> admin.SharedFiles:
        if request.path:
            return admin.SharedFiles(files=(await self._contention.of_path(request.path),))
        return await self._contention.busiest()

    async def _resolve(self, request: admin.Resolve, _by: str) -> admin.Resolved:
        ino = await self._paths.resolve(request.path)
        directory = is_directory(await self._paths.attributes(ino))
        return admin.Resolved(ino=ino, directory=directory)

    async def _at_risk(self, selected: list[FindingRecord]) -> dict[bytes, tuple[str, ...]]:
        """Return the paths of the files that have data in each damaged segment."""
        referrers: dict[bytes, list[int | str]] = {}

        async def look_up(segment: bytes) -> None:
            try:
                referrers[segment] = list(await self._paths.at_risk(segment, FILES_PER_SEGMENT))
            except CfsError as error:
                referrers[segment] = [f"currently unknown: {error}"]

        segments = {item.segment for item in selected if item.segment}
        await run_all(look_up, sorted(segments), at_once=SEGMENTS_AT_ONCE)
        inos = {item for files in referrers.values() for item in files if isinstance(item, int)}
        names: dict[int, str] = {}
        if inos:
            with suppress(CfsError):
                names = await self._paths.names(inos)
        return {
            segment: tuple(
                names.get(item, str(item)) if isinstance(item, int) else item for item in files
            )
            for segment, files in referrers.items()
        }
