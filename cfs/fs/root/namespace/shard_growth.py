"""The `add-shards` job, which raises the number of metadata shards of a running cluster.

    spec    `count`
    result  `shards`

1. The new Raft groups enter the map as pending (`cfs.core.root.shards`), and their voters create
   them (`members`).
2. Every shard logs the new count, so that a leader with an old map still finds all participants
   of a transaction.
3. Garbage collection pauses, and the ranges of deleted segments are copied from shard 0.
4. Under the locks of all operations that address every shard, the new shards inherit the other
   shared state (`cfs.core.meta.seeding`), and one root log entry activates them.

Clients are never paused. Every step can be repeated, so a new leader starts from the top. The job
cannot be paused or cancelled: pending groups are not repaired, and an activation in flight must
not outlast the locks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState, ShardPlacement
from cfs.core.api.methods import META_INTERNAL, Internal
from cfs.core.api.quota import UNLIMITED
from cfs.core.api.snapshots import LOCAL
from cfs.core.errors import Malformed, Refused, Unavailable
from cfs.core.ids import ShardId, group_of
from cfs.core.kv import Reader
from cfs.core.meta import queries
from cfs.core.meta.commands import AddDeleted, Command, Seed, SetShardCount
from cfs.core.meta.quota_commands import Cap
from cfs.core.meta.records import State
from cfs.core.meta.secondary import SERIAL_LEAP
from cfs.core.meta.seeding import GetTemplate, Template
from cfs.core.place import replicas
from cfs.core.root import quotas, rounds, sites, snapshots
from cfs.core.root.quotas import QuotaPhase
from cfs.core.root.records import JobState, Phase, get_counters
from cfs.core.root.settings import read_settings
from cfs.core.root.shards import ActivateShards, AddShards, fingerprint, placed_count
from cfs.fs.root.runtime.all_shards import CONCURRENCY
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.retry import pages
from cfs.net.tasks import run_all

KIND = "add-shards"
SHARDS_MAX = 128
"""The most shards that a cluster can grow to.

A metadata backup opens a stream for every shard at once, and one node serves 256 streams.
"""
COMMAND_S = 15.0
LOCKED_COMMAND_S = 3.0
"""The timeout of a command while snapshots and quota grants wait for it."""
COPIES_MAX = 3
"""The collector may open one more round after it is told to pause, which outdates a copy."""
WAIT_S = 60.0
POLL_S = 0.1

Lock = Callable[[], AbstractAsyncContextManager[object]]


class ShardGrowth:
    """Adds metadata shards; runs on the root leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: Shards,
        jobs: Jobs,
        locks: Callable[[], Sequence[Lock]],
    ) -> None:
        """`locks` returns those under which the shard count stays constant, in locking order."""
        self._replica = replica
        self._shards = shards
        self._jobs = jobs
        self._seed_number = 0
        self._locks = locks
        self.busy = False
        """Whether garbage collection must wait."""
        self.kind = JobKind(
            name=KIND,
            run=self._run,
            unit="shards",
            key=lambda _spec: KIND,
            check=self._check,
            check_control=_check_control,
        )

    async def start(self, count: int) -> None:
        """Start growing to the other site's number of shards, unless a job exists already."""
        if count > self._count and not self._jobs.active(KIND):
            await self._jobs.start(KIND, {"count": count}, started_by="cluster")

    async def match(self, count: int) -> None:
        """Grow a secondary to the primary's number of shards. Raises Unavailable, Refused."""
        await self.start(count)
        await _until(lambda: self._count >= count, "shards are being added; see cfs admin jobs")
        if self._count > count:
            raise Unavailable(
                f"the primary has {count} shards, and the secondary {self._count}: if this "
                f"persists, run cfs admin shards set {self._count} at the primary"
            )

    @property
    def _count(self) -> int:
        return self._replica.cluster().shard_count

    def _check(self, spec: dict[str, Any]) -> None:
        count = spec.get("count")
        if set(spec) != {"count"} or type(count) is not int:
            raise Malformed(f"the {KIND} job takes one integer, count; use cfs admin shards set")
        levels.require(levels.SHARD_GROWTH, self._replica.require().level, "adding shards")
        if count < self._count:
            raise Refused(f"the cluster has {self._count} shards, and shards cannot be removed")
        if count > max(SHARDS_MAX, self._count):
            raise Refused(f"a cluster can grow to at most {SHARDS_MAX} shards, not {count}")
        if obstacle := self._obstacle():
            raise Refused(obstacle)

    def _obstacle(self) -> str:
        for job in self._jobs.active("reseal"):
            if job.state == JobState.RUNNING:
                return f"job {job.number} is re-encrypting data: wait for it, or pause it"
        return ""

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        count = job.spec["count"]
        await self._replica.settle()  # an earlier activation may still be in the log
        if new := range(self._count, count):
            context.total = len(new)
            context.message = "creating the Raft groups"
            await self._place(count)
            await self._send(new, SetShardCount(count=count))
            await self._send(range(new.start), SetShardCount(count=count))
            context.message = "initialising the shards"
            self.busy = True
            try:
                await self._activate(new, await self._copy_deleted(new))
            finally:
                self.busy = False
        context.done = context.total
        return {"shards": self._count}

    async def _place(self, count: int) -> None:
        """Choose the voters of the new groups. The placer evens out all groups afterwards."""
        state = self._replica.state
        missing = map(ShardId, range(placed_count(state), count))
        groups = [ShardPlacement(group=group_of(shard), voters=()) for shard in missing]
        if not groups:
            return
        metas = [r.node for r in self._replica.nodes() if r.node.is_meta_node]
        nodes = [node for node in metas if node.state == NodeState.IN]
        down = [node for node in metas if node.state == NodeState.DOWN]
        wanted_count = read_settings(state).meta_replicas
        nodes += down[: max(0, replicas.REPLICAS - len(nodes))]
        if not nodes:
            raise Unavailable("no metadata node is in service; see cfs status")
        hosts = [replicas.Host(node_id=node.node_id, domain=node.domain) for node in nodes]
        placed = tuple(replicas.plan(groups, hosts, wanted_count))
        epoch = get_counters(state).placement_epoch
        await self._replica.propose(AddShards(placement_epoch=epoch, groups=placed))

    async def _copy_deleted(self, new: range) -> int:
        """Copy the ranges of deleted segments; return the first round that they do not cover."""
        for _ in range(COPIES_MAX):
            await _until(self._is_collector_idle, "garbage collection is stuck; see cfs status")
            next_round = get_counters(self._replica.state).next_round
            async for page in pages(self._template, b""):
                await self._send(new, AddDeleted(ranges=page.deleted))
            if next_round == get_counters(self._replica.state).next_round:
                return next_round
        raise Unavailable("garbage collection has not paused yet")

    def _is_collector_idle(self) -> bool:
        return all(r.phase == Phase.OWED for r in rounds.read_rounds(self._replica.state))

    async def _activate(self, new: range, next_round: int) -> None:
        async with AsyncExitStack() as stack:
            for lock in self._locks():
                await stack.enter_async_context(lock())
            await self._replica.settle()
            digest = fingerprint(self._replica.state)
            template = await self._template(b"")
            if template.loading:
                raise Unavailable("a backup is being restored: finish cfs backup restore first")
            if digest != fingerprint(self._replica.state):
                raise Unavailable("snapshots, trash or keys are changing")
            await self._send(new, self._seed(template.state, template.key_floors), LOCKED_COMMAND_S)
            if obstacle := self._obstacle():
                raise Unavailable(obstacle)
            await self._replica.propose(
                ActivateShards(count=new.stop, next_round=next_round, fingerprint=digest)
            )

    def _seed(self, template: State, key_floors: tuple[int, ...]) -> Seed:
        """Combine shard 0's counters with the settings in the root group."""
        state = self._replica.state
        self._seed_number = max(self._seed_number, self._replica.require().term << 32) + 1
        site = sites.read_site(state)
        epochs = tuple(snapshot.epoch for snapshot in snapshots.ready(state))
        return Seed(
            number=self._seed_number,
            # An earlier primary may have added the same shard, and used its inode numbers.
            serial=(site.term - 1) * SERIAL_LEAP if site else 0,
            epoch=max((template.epoch, *epochs)),
            snapshots=epochs,
            local_snapshots=tuple(s.epoch - LOCAL for s in snapshots.ready(state, local=True)),
            trash_s=snapshots.trash(state).keep_s,
            key_floor=template.key_floor,
            limits=template.limits,
            quota_term=template.quota_term,
            caps=_empty_shares(state, self._replica.now_ms()),
            secondary=bool(sites.follows(state)),
            key_floors=key_floors,
        )

    async def _template(self, after: bytes) -> Template:
        group = group_of(ShardId(0))
        request = Internal(group=group, command=queries.encode(GetTemplate(after=after)), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=LOCKED_COMMAND_S)
        return msgspec.msgpack.decode(reply.result, type=Template)

    async def _send(self, shards: range, command: Command, timeout_s: float = COMMAND_S) -> None:
        async def send(shard: int) -> None:
            try:
                await self._shards.command(group_of(ShardId(shard)), command, timeout_s=timeout_s)
            except Refused as error:  # such as a leader that has not seen the feature level yet
                raise Unavailable(str(error)) from error

        await run_all(send, shards, at_once=CONCURRENCY)


def _empty_shares(state: Reader, now_ms: int) -> tuple[Cap, ...]:
    """Return a share of zero in every quota; a shard asks for more when it needs it."""
    caps = []
    for record in quotas.read_all(state):
        if record.phase in (QuotaPhase.LIMITING, QuotaPhase.ACTIVE):
            size, inodes = (n if n == UNLIMITED else 0 for n in quotas.limits(record, now_ms))
            caps.append(Cap(domain=record.domain, bytes=size, inodes=inodes))
    return tuple(caps)


def _check_control(job: Job, state: str, rate: int | None) -> None:
    if rate is not None or state in (JobState.PAUSED, JobState.CANCELLED):
        raise Refused(f"job {job.number} adds shards, and cannot be paused, cancelled or throttled")


async def _until(condition: Callable[[], bool], failure: str) -> None:
    deadline = trio.current_time() + WAIT_S
    while not condition():
        if trio.current_time() > deadline:
            raise Unavailable(failure)
        await trio.sleep(POLL_S)
