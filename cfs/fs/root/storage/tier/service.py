"""Assembles tiering on a metadata node, and runs its workers while the node is the root leader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api.methods import ROOT_TIER, STORE_TIER_POLL, STORE_TIER_PROBE
from cfs.core.api.tier import REMOVE_JOB, AtRevision, TierConfig, TierState, TierSummary
from cfs.core.errors import CfsError, NoSpace
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards, Sweep
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.segments import relinker
from cfs.fs.root.storage.segments.collector import Collector
from cfs.fs.root.storage.tier import problems
from cfs.fs.root.storage.tier.audit import Audit
from cfs.fs.root.storage.tier.commands import TierCommands
from cfs.fs.root.storage.tier.jobs import TierJobs
from cfs.fs.root.storage.tier.moves import Moved, Moves
from cfs.fs.root.storage.tier.nodes import BUCKET_TIMEOUT_S, Located, StorageNodes
from cfs.fs.root.storage.tier.pins import PinBinding
from cfs.fs.root.storage.tier.policy import Policy
from cfs.fs.root.storage.tier.settings import CONFIG, TierSettings
from cfs.fs.store.tier.heat import SegmentQueue
from cfs.net.handlers import Context, handles
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls, Entropy
from cfs.net.tasks import open_tasks, run_all
from cfs.net.workers import Worker

PINS_S = 15.0
STEP_S = 1.0
POLL_S = 3.0
PROBE_S = 30.0
RETRY_S = 5.0
IDLE_S = 60.0
RECALLS = 256


class Tiering:
    """Tiering on the root leader: its commands, jobs, workers and status."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        vault: Vault,
        calls: Calls,
        shards: Shards,
        detector: Detector,
        collector: Collector,
        jobs: Jobs,
        entropy: Entropy,
    ) -> None:
        self.worker = Worker("tier")
        self._replica = replica
        self._jobs = jobs
        self._has_tier = False
        self._settings = settings = TierSettings(replica, vault)
        self._nodes = nodes = StorageNodes(view, calls, detector)
        sweep = Sweep(view=view, shards=shards, calls=calls)
        self._moves = moves = Moves(replica, nodes, sweep, self._count_upload)
        self._audit = Audit(nodes, moves, sweep, collector.free)
        self._pins = pins = PinBinding(settings, Paths(view=view, shards=shards, committed=True))
        self._policy = Policy(
            replica=replica, detector=detector, shards=shards, nodes=nodes, moves=moves, pins=pins
        )
        self._hot, self._unreadable = SegmentQueue(), SegmentQueue()
        tier_jobs = TierJobs(
            replica=replica,
            settings=settings,
            detector=detector,
            shards=shards,
            nodes=nodes,
            moves=moves,
            audit=self._audit,
            collectable=collector.collectable,
            free=collector.free,
            held=lambda: relinker.in_progress(jobs.active),
            pins=pins,
        )
        commands = TierCommands(
            replica=replica,
            settings=settings,
            nodes=nodes,
            paths=Paths(view=view, shards=shards),
            jobs=jobs,
            entropy=entropy,
            summary=self.summary,
            problems=self.problems,
        )
        self.feature = Feature(
            tables=[CONFIG],
            commands=commands.table,
            handlers=handles(ROOT_TIER, self._send_config),
            jobs=tier_jobs.kinds,
            workers=[Duty(self.worker, self.run)],
            troubles=self.problems,
        )

    def summary(self) -> TierSummary | None:
        """Return the tier's location and size, or None if there is no tier."""
        config = self._readable_config()
        if config.state == TierState.NONE:
            return None
        stats, usage = self._nodes.stats().values(), self._audit.usage
        segments, size = sum(s.segments for s in stats), sum(s.segment_bytes for s in stats)
        return TierSummary(
            url=config.target.url,
            state=config.state.value,
            tiered_segments=segments,
            tiered_bytes=size,
            bucket_objects=max(segments, usage.objects),
            bucket_bytes=max(size, usage.size),  # a new leader has not listed the bucket yet
        )

    def problems(self) -> tuple[Problem, ...]:
        """Return the tier's problems for the cluster status."""
        config, stats = self._readable_config(), self._nodes.stats(serving_only=True)
        if config.state == TierState.NONE:
            return problems.without_tier(stats)
        return (
            problems.of_bucket(stats)
            + problems.lost_objects(self._replica.state, config)
            + problems.stalled(
                config, removing=bool(self._jobs.active(REMOVE_JOB)), pins_fit=self._policy.pins_fit
            )
        )

    async def tiered_among(self, segments: Collection[bytes]) -> set[bytes]:
        """Return those of the segments that are in the bucket. Raises Unavailable."""
        if self._readable_config().state == TierState.NONE:
            return set()
        return {located.segment for located in await self._nodes.locate(segments) if located.stubs}

    def queue_deletion(self, segments: Iterable[bytes]) -> None:
        """Delete the objects of the segments that garbage collection has freed."""
        for segment in segments if self._has_tier else ():
            self._audit.collected.add(segment)

    async def run(self) -> None:
        """Run the workers whenever a tier exists, until cancelled."""
        await run_periodically(
            self._run_one_tier, 0, worker=self.worker, failure_event="tier_failed", retry_s=RETRY_S
        )

    async def _run_one_tier(self) -> None:
        tier_id = self._settings.get().tier_id
        async with open_tasks() as tasks:
            if tier_id:
                self._audit.reset()
                tasks.start_soon(self._work, "tier-poll", self._poll, POLL_S)
                tasks.start_soon(self._work, "tier-probe", self._probe, PROBE_S)
                tasks.start_soon(self._work, "tier-policy", self._policy.step, STEP_S)
                tasks.start_soon(self._work, "tier-pins", self._pins.rebind, PINS_S)
                tasks.start_soon(self._work, "tier-reads", self._follow_reads, STEP_S)
                tasks.start_soon(self._work, "tier-audit", self._audit.step, STEP_S)
            self._has_tier = bool(tier_id)
            while self._settings.get().tier_id == tier_id:
                with trio.move_on_after(IDLE_S):
                    if not tier_id and self._nodes.stub_count():
                        tasks.start_soon(self._rebuild_stale_stubs)
                    await self._settings.changed.wait()
                self.worker.last_error = ""
            tasks.cancel_scope.cancel()

    async def _work(
        self, name: str, step: Callable[[TierConfig], Awaitable[object]], interval_s: float
    ) -> None:
        worker = Worker(name)
        worker.state = "watching"
        await run_periodically(
            lambda: step(self._settings.get()),
            interval_s,
            retry_s=RETRY_S,
            worker=worker,
            failure_event="tier_worker_failed",
            name=name,
        )

    async def _poll(self, config: TierConfig) -> None:
        """Distribute the configuration and collect the nodes' hints, without using the bucket."""

        async def poll(node: int) -> None:
            reply = await self._nodes.call(node, STORE_TIER_POLL, request)
            for segment in reply.hot:
                self._hot.add(segment)
            for segment in reply.unreadable:
                self._unreadable.add(segment)

        if self._after_cancelled_removal(config) != config:
            config = await self._settings.change(self._after_cancelled_removal)
        request = AtRevision(revision=config.revision)
        await run_all(poll, self._nodes.serving())

    def _after_cancelled_removal(self, config: TierConfig) -> TierConfig:
        if config.state != TierState.RECALLING or self._jobs.active(REMOVE_JOB):
            return config
        return replace(config, state=TierState.ACTIVE)

    async def _probe(self, config: TierConfig) -> None:
        """Probe the bucket from every node, so that a failure shows before a reader meets it."""
        request = AtRevision(revision=config.revision)
        await run_all(
            lambda node: self._nodes.call(node, STORE_TIER_PROBE, request, BUCKET_TIMEOUT_S),
            self._nodes.serving(),
        )

    async def _follow_reads(self, config: TierConfig) -> None:
        unreadable = await self._nodes.locate(self._unreadable.take(RECALLS))
        await self._moves.recall(config, unreadable, Moved(), only_if_damaged=True)
        with suppress(NoSpace):  # the next read reports the segment again
            await self._policy.recall_hot(config, self._hot.take(RECALLS))

    async def _rebuild_stale_stubs(self) -> None:
        """Rebuild the fragments of a disk that was missing while the tier was removed."""

        async def rebuild(page: list[Located]) -> None:
            located = await self._nodes.locate([stub.segment for stub in page])
            complete = [s for s in located if len(s.local) >= s.profile.data]
            await self._moves.recall(self._settings.get(), complete, Moved())

        with trio.move_on_after(IDLE_S):
            await self._nodes.scan(rebuild, stubs=True)

    def _count_upload(self, segment: bytes, length: int) -> None:
        self._audit.count(segment, length)

    def _readable_config(self) -> TierConfig:
        try:
            return self._settings.get()
        except CfsError:  # `run` logs it; the status must work even with a wrong master key
            return TierConfig()

    async def _send_config(self, _context: Context, _request: Any, _payload: Any) -> TierConfig:
        await self._replica.read()
        return replace(self._settings.get(), pins=())  # storage nodes learn no file names
