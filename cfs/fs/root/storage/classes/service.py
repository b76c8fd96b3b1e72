"""The storage class feature: its worker, its jobs and its problems.

    classes        the worker: walks the file system and runs a pass of the `Sorter` when a shard
                   has changed, and periodically if data descends by age
    classify       the job of `cfs class assign`: the same for one tree, at once and at full speed
    remove-class   closes a class, moves its data out, and deletes it when its groups are empty

The worker waits while a job exists, so pausing the job stops all moves between classes. A job that
has to wait does the worker's walks meanwhile, and its passes move the data of all classes. After a
cancelled job, the worker does the rest slowly. A secondary site receives its inodes with their
classes' names, and only moves data.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from typing import Any

import msgspec
import trio

from cfs.core.api.cluster import NodeState, StorageClass
from cfs.core.api.store import StoreStat
from cfs.core.errors import Malformed, Refused
from cfs.core.ids import ROOT_INO, SEGMENT_ID_BYTES
from cfs.core.meta.classes import Frame
from cfs.core.meta.live import Live, LiveReply
from cfs.core.place import classes
from cfs.core.root import commands, records
from cfs.core.root.rates import Rate, default_rate
from cfs.core.root.records import JobState
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.detector import Detector, used_of
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.pace import ClusterPace
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.storage.classes import kinds, tree
from cfs.fs.root.storage.classes.commands import ASSIGN_JOB, REMOVE_JOB, ClassCommands
from cfs.fs.root.storage.classes.labels import Labeller
from cfs.fs.root.storage.classes.sorter import Outcome, Pacing, Sorter
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.mover import Mover
from cfs.fs.root.storage.placement.placer import Placer
from cfs.fs.root.storage.placement.plans import Plans
from cfs.fs.root.storage.segments.compactor import QUERY_TIME_SHARE
from cfs.fs.root.storage.segments.relocator import Relocator
from cfs.net.periodic import run_periodically, until_due
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

POLL_S = 1.0
PERIOD_S = 15.0
"""The pause between the worker's passes."""
AGE_PERIOD_S_MAX = 3600
"""The longest time between passes while data descends; otherwise a tenth of the age."""
RETRY_S = 3.0
DEPTH_MAX = 500
"""The deepest position of a walk that is saved, which keeps the cursor below its size limit."""
_WALKED = b"walked"


class _Assignment(msgspec.Struct, forbid_unknown_fields=True):
    path: str
    ino: int
    name: str


class StorageClasses:
    """Keeps the data of every file in its storage class."""

    def __init__(
        self,
        runtime: Runtime,
        *,
        detector: Detector,
        plans: Plans,
        placer: Placer,
        mover: Mover,
        fragments: Fragments,
        relocator: Relocator,
        store_of: Callable[[int], StoreStat | None],
        free: Callable[[Iterable[bytes]], None],
        tiered: Callable[[Collection[bytes]], Awaitable[set[bytes]]],
        held: Callable[[], bool],
    ) -> None:
        """`free` is `Collector.free`, and `held` says that no space can be freed now."""
        self._runtime = runtime
        self._replica = replica = runtime.replica
        self._detector = detector
        self._plans = plans
        self._mover = mover
        self._fragments = fragments
        self._free = free
        self._held = held
        self._worker = Worker("classes")
        self._labeller = Labeller(replica, store_of)
        self._commands = ClassCommands(runtime, self._labeller, plans, placer)
        self._sorter = Sorter(
            replica=replica, relocator=relocator, free=free, obstacle=self._obstacle, tiered=tiered
        )
        self._outcome = Outcome()
        self._settled: object = None
        """The state of the shards and classes in which the worker last found nothing left."""
        self._surveyed: object = None
        """That state at the start of the last complete walk."""
        self._survey_at = 0.0
        """The earliest time for the next walk by a waiting job."""
        self._moved = 0
        self.feature = Feature(
            commands={**self._commands.table, **self._labeller.table},
            jobs=[
                JobKind(
                    name=ASSIGN_JOB,
                    run=self._classify,
                    key=lambda spec: f"{ASSIGN_JOB}/{spec.get('ino')}",
                    check=_check_assignment,
                    rate=self._rate,
                ),
                JobKind(
                    name=REMOVE_JOB,
                    run=self._remove,
                    key=lambda spec: f"{REMOVE_JOB}/{spec.get('name')}",
                    check=self._check_removal,
                    rate=self._rate,
                ),
            ],
            workers=[Duty(self._worker, self._run, Scope.EITHER_SITE)],
            notes=self._notes,
        )

    def _rate(self) -> Rate:
        return default_rate(self._replica.state, "move_rate")

    def _obstacle(self, target: StorageClass) -> str:
        """Return why data cannot move into a storage class now, or an empty string."""
        nodes = [record.node for record in self._replica.nodes()]
        for supply in self._plans.supplies():
            count = supply.places(NodeState.IN, NodeState.DRAINING)
            if supply.storage_class.number == target.number and count < target.profile.total:
                units = "devices" if supply.is_stacked else "failure domains"
                return f"only {count} of its {target.profile.total} {units} are in service"
        limit = read_settings(self._replica.state).critical_share
        for node in (node for node in nodes if node.state == NodeState.IN):
            beat = self._detector.beats.get(node.node_id)
            if beat is not None and (store := beat.heartbeat.store) is not None:
                disks = classes.disks_for(node, store.disks, target)
                if disks and min(map(used_of, disks)) >= limit:
                    return f"its disks on {node.name} are nearly full"
        return ""

    def _notes(self) -> Iterator[Problem]:
        removing = bool(self._runtime.jobs.active(REMOVE_JOB))
        assigned = self._commands.assigned.values()
        return _problems(self._replica.cluster(), self._outcome, assigned, removing=removing)

    # --- the worker

    async def _run(self) -> None:
        """Run the workers whenever the cluster has storage classes."""
        self._commands.census, self._commands.assigned, self._settled = None, {}, None
        self._surveyed = None
        while True:
            self._outcome = Outcome()
            await self._until(lambda: bool(self._replica.cluster().classes))
            async with open_tasks() as nursery:
                nursery.start_soon(self._labeller.run)
                nursery.start_soon(self._work)
                await self._until(lambda: not self._replica.cluster().classes)
                nursery.cancel_scope.cancel()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await until_due(POLL_S)

    def _has_job(self) -> bool:
        jobs = (*self._runtime.jobs.active(ASSIGN_JOB), *self._runtime.jobs.active(REMOVE_JOB))
        return any(job.state != JobState.FAILED for job in jobs)

    async def _work(self) -> None:
        async def step() -> None:
            await self._until(lambda: not (self._held() or self._has_job()))
            try:
                async with open_tasks() as nursery:

                    async def give_way() -> None:
                        await self._until(self._has_job)
                        nursery.cancel_scope.cancel()

                    nursery.start_soon(give_way)
                    await self._pass()
                    nursery.cancel_scope.cancel()
            finally:
                self._worker.state = "idle"

        await run_periodically(step, PERIOD_S, worker=self._worker, failure_event="classes_again")

    async def _pass(self) -> None:
        ask = tree.Queries(self._runtime.shards, QUERY_TIME_SHARE)
        basis = await self._basis()
        if basis == self._settled:
            return
        await self._follow_changes(ask, basis)
        detector = self._detector
        pace = ClusterPace(
            lambda: default_rate(self._replica.state, "quiet_rate"),
            detector.clients_queue,
            detector.clients_queue_at,
        )

        def moved(size: int) -> None:
            self._moved += size
            self._worker.state = "moving"
            self._worker.progress = f"{amount(self._moved)} moved between storage classes so far"

        self._outcome = await self._sorter.run(ask, Pacing(pace.spend, pace.spend_at, moved))
        is_left = self._outcome.waiting or self._outcome.unreadable or self._surveyed != basis
        self._settled = None if is_left else basis

    async def _follow_changes(self, ask: tree.Queries, basis: object) -> None:
        """Update the classes of renamed and linked inodes, unless no shard has changed."""
        if basis != self._surveyed and not (await self._survey(ask)).skipped:
            self._surveyed = basis

    async def _basis(self) -> object:
        """Return a value that changes whenever a pass may find new work."""
        cluster, ask = self._replica.cluster(), tree.Queries(self._runtime.shards)
        nothing = Live(segments=(bytes(SEGMENT_ID_BYTES),))
        shards = range(cluster.shard_count)
        changes = [(await ask.ask(shard, nothing, LiveReply)).changes for shard in shards]
        ages_s = [c.descend_after_s for c in cluster.classes if c.descend_after_s]
        period_s = min([AGE_PERIOD_S_MAX, *(age_s / 10 for age_s in ages_s)])
        return (
            changes,
            cluster.profile,
            cluster.classes,
            self._replica.now_ms() // (1000 * period_s),
        )

    async def _survey(self, ask: tree.Queries) -> tree.Census:
        """Walk the entire file system. Assignments during the walk override its findings."""
        before = dict(self._commands.assigned)
        census = await tree.walk(
            ask,
            self._replica.cluster,
            [Frame(ROOT_INO, "")],
            read_only=bool(self._runtime.view.map.follows),
        )
        after = self._commands.assigned
        for ino in before.keys() - after.keys():
            census.assigned.pop(ino, None)
        census.assigned.update(after.items() - before.items())
        self._commands.census, self._commands.assigned = census, dict(census.assigned)
        return census

    # --- jobs

    async def _classify(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Pass a directory's class on to its tree, and move the data there."""
        spec = msgspec.convert(job.spec, _Assignment)
        ask = tree.Queries(self._runtime.shards)

        def progress(census: tree.Census, stack: list[Frame]) -> None:
            context.message = f"{census.visited} files and directories checked"
            if len(stack) <= DEPTH_MAX:
                context.advance(0, cursor=msgspec.msgpack.encode(stack) if stack else _WALKED)

        async def walk() -> bool:
            """Go on from the cursor, and return whether every inode now has its class."""
            if context.cursor == _WALKED or self._runtime.view.map.follows:
                return True
            stack = [Frame(spec.ino)]
            if context.cursor:
                stack = msgspec.msgpack.decode(context.cursor, type=list[Frame])
            cluster = self._replica.cluster
            census = await tree.walk(ask, cluster, stack, ordered=True, progress=progress)
            return not census.skipped

        is_walked = False
        while True:
            is_walked = is_walked or await walk()
            outcome = await self._sort(ask, context)
            chain = classes.descent(self._replica.cluster(), classes.stored(spec.name))
            if not is_walked:
                context.message = "waiting for clients that are writing some of the files"
            elif not any(c.name in outcome.waiting for c in chain):
                context.total = context.done
                return {"bytes": context.done}
            await self._wait()

    async def _wait(self) -> None:
        """Pause a job that cannot finish yet, and stand in for the worker, which waits for it."""
        await trio.sleep(RETRY_S)
        if trio.current_time() >= self._survey_at and not self._held():
            self._survey_at = math.inf
            try:
                ask = tree.Queries(self._runtime.shards, QUERY_TIME_SHARE)
                await self._follow_changes(ask, await self._basis())
            finally:
                self._survey_at = trio.current_time() + PERIOD_S

    async def _sort(self, ask: tree.Queries, context: JobContext) -> Outcome:
        """Run a pass for a job, and show in its message what has to wait."""
        if not self._outcome.waiting:
            context.message = "moving data"
        pacing = Pacing(context.pace, context.pace_node, context.advance)
        outcome = self._outcome = await self._sorter.run(ask, pacing)
        for name, reason in outcome.reasons.items():
            context.message = f"waiting for the storage class {classes.shown(name)}: {reason}"
        context.last_error = outcome.unreadable
        return outcome

    def _check_removal(self, spec: dict[str, Any]) -> None:
        if set(spec) != {"name"} or not isinstance(spec["name"], str):
            raise Malformed(f"a {REMOVE_JOB} job is started by cfs class remove")
        self._commands.find(spec["name"])

    async def _remove(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Close a storage class, move its data to other classes, and delete it."""
        replica, name = self._replica, job.spec["name"]
        ask = tree.Queries(self._runtime.shards)
        if name not in (c.name for c in replica.cluster().classes):
            return {"bytes": context.done}  # an earlier leader has deleted it
        if not self._commands.find(name).closed:
            context.message = "searching for its directories"
            users = [i for i, n in (await self._survey(ask)).assigned.items() if n == name]
            if users and not self._runtime.view.map.follows:
                path = await self._runtime.paths.path_of(users[0])
                raise Refused(
                    f"{path} has the storage class {name}: assign another class first (cfs class "
                    "list shows its directories)"
                )
            closed = msgspec.structs.replace(self._commands.find(name), closed=True)
            await replica.propose(commands.SetClass(storage_class=closed))
        nodes = {record.node.node_id for record in replica.nodes()}
        await self._fragments.fence(nodes, records.get_counters(replica.state).epoch)
        while True:
            outcome = await self._sort(ask, context)
            if await self._is_empty(name):
                break
            if not outcome.waiting:
                context.message = self._describe_wait(name)
            await self._wait()
        await replica.propose(commands.DropClass(name=name))
        context.total = context.done
        return {"bytes": context.done}

    def _describe_wait(self, name: str) -> str:
        known, cluster = read_shortfalls(self._replica.state), self._replica.cluster()
        if any(classes.of_segment(cluster, s).name == name for s in known.lost | known.accepted):
            return "restore or delete its damaged files: see cfs admin findings --all --files"
        return "waiting for the collector"

    async def _is_empty(self, name: str) -> bool:
        """Return whether a class's groups hold nothing; hand their garbage to the collector."""
        lists = self._mover.lists()
        pools = classes.pools(self._replica.cluster(), len(lists))
        (groups,) = (pool.groups for pool in pools if pool.storage_class.name == name)
        parties = {group: lists[group].members for group in groups}
        # Only all members together are sure to show every segment.
        is_empty = all(self._fragments.is_up(node) for nodes in parties.values() for node in nodes)
        after: bytes | None = b""
        while after is not None:
            listing, after = await self._fragments.window(parties, after)
            listed = (pair for of_group in listing.values() for pair in of_group.items())
            if segments := [name for name, copies in listed if not copies.is_on_failed_disks]:
                self._free(await self._fragments.garbage(segments))
                is_empty = False
        return is_empty


def _check_assignment(spec: dict[str, Any]) -> None:
    try:
        msgspec.convert(spec, _Assignment)
    except msgspec.ValidationError:
        raise Malformed(f"a {ASSIGN_JOB} job is started by cfs class assign") from None


def _problems(
    cluster: classes.Cluster, outcome: Outcome, assigned: Iterable[str], *, removing: bool
) -> Iterator[Problem]:
    for name, size in outcome.waiting.items():
        yield Problem(
            kinds.CLASS_WAITING,
            f"{amount(size)} cannot move into the storage class {classes.shown(name)}, because "
            f"{outcome.reasons[name]}: start its nodes, or add disks",
        )
    for name in sorted(set(assigned) - {c.name for c in classes.all_classes(cluster)}):
        yield Problem(
            kinds.CLASS_UNUSABLE,
            f"directories have the storage class {name}, which this site lacks, so their data "
            "is in the default class: create it (cfs class create), or assign another",
        )
    for name in (c.name for c in cluster.classes if c.closed and not removing):
        yield Problem(
            kinds.CLASS_UNUSABLE,
            f"the storage class {name} takes no data, because its removal was cancelled: "
            f"run cfs class remove {name}, or open it again with cfs class set {name}",
        )
