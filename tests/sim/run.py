"""One run of one seed: create a cluster, run clients under faults, heal, and check."""

from __future__ import annotations

import contextlib
import dataclasses
import random
import time
import traceback
from collections import Counter
from typing import Any

import structlog
import trio

from cfs.core import levels
from cfs.core.errors import CfsError
from cfs.core.root import commands
from cfs.fs.store.service import POLL_S
from tests import tiny
from tests.sim import accidents, checks, clients, cold_pages, space, stored, truth
from tests.sim.clocks import DRIFT_MAX
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.faults import (
    NEED_SHORT_GRACE,
    Fault,
    Nemesis,
    draw,
    draw_accidents,
    draw_journal_faults,
    draw_stalls,
)
from tests.sim.guards import KINDS, Updater
from tests.sim.handoffs import Handoffs
from tests.sim.history import History
from tests.sim.leases import LeaseWatch
from tests.sim.loop_waits import LoopWaits
from tests.sim.machine import DISK_FAULT_EXITS, Machine
from tests.sim.operator import GRACE_S
from tests.sim.pairs.deleters import DeleterRun
from tests.sim.pairs.run import PairsRun
from tests.sim.pairs.year import YearRun
from tests.sim.races import Racer
from tests.sim.scripted import ScriptedRun
from tests.sim.sites import SitesRun
from tests.sim.snapshots import read_snapshot
from tests.sim.storage_limits import shrink_storage_limits
from tests.sim.trace import Trace
from tests.sim.upgrades import UPGRADE_WORK_S
from tests.sim.versions import replace_constants, set_in_all_versions
from tests.sim.workload import Plan, Worker, World

HEAL_S = 180.0
SETTLE_S = 120.0
OPERATIONS = (230, 280, 350)
"""The choices for the total number of client operations in one simulation.

With other readers, over 300 are checked on average.
"""
RECLAIM_TIMEOUT_S = 120.0
"""How long a simulation waits for deleted data to be freed: a tenth of a real cluster's limit."""
LONG = 0.1
"""Fraction of simulations in which clients work for over twice the session timeout.

`LONG_S` is their duration.
"""
LONG_S = 9.0
BEYOND_PARITY = 0.25
"""Fraction of simulations that end with the loss of more disks than the parity covers."""
NO_MAP_ERROR = "Unavailable: no metadata node returned the cluster map"
"""The error with which a client may exit if it starts while no metadata node responds."""


@dataclasses.dataclass(kw_only=True)
class Report:
    """The statistics and violations of one simulation."""

    seed: int
    name: str = ""
    """The name of a directed scenario."""
    digest: str = ""
    violations: list[str] = dataclasses.field(default_factory=list)
    crashed: bool = False
    """Whether the simulator's own process ended without a result."""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    operations: int = 0
    checked: int = 0
    undecided: int = 0
    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    schedule: list[Fault] = dataclasses.field(default_factory=list)
    shape: Any = None
    trace: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(kw_only=True)
class Options:
    """A simulation's random seed, and overrides for the parameters that it would choose."""

    seed: int
    work_s: float = 0.0
    schedule: list[Fault] | None = None
    shape: Shape | None = None
    show: bool = False
    focus: tuple[str, ...] = ()
    """The kinds of fault that a simulation may inject; if empty, they are chosen at random."""
    length_s: float = 0.0
    """Duration of each injected fault in seconds; 0 selects random durations."""
    plan: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Overrides for the randomly drawn parameters of the simulated workload.

    See `Plan`.
    """
    brief: bool = False
    """Whether to end at the first violation, without a diagnosis or the final loss of disks."""
    sites: bool = False
    """Whether to simulate two sites; see `tests.sim.sites`."""
    pairs: bool = False
    """Whether to combine features, by default random ones, or else those in `focus`.

    See `tests.sim.pairs`.
    """
    steps: tuple[Any, ...] = ()
    """The steps of such a run, in place of random ones."""
    deleter: bool = False
    """Whether to run the deleter and the doubt in `focus`; see `tests.sim.pairs.deleters`."""
    tiny: bool = False
    """Whether to draw tiny limits for all roles; see `tests.tiny`."""
    cold: bool = False
    """Whether to miss the page cache, and report what blocks; see `tests.sim.loop_waits`."""
    days: int = 0
    """If not 0, the days that two sites live through; see `tests.sim.pairs.year`."""
    script: str = ""
    """The script to run in place of random work, as MODULE.FUNCTION; see `tests.sim.scripted`."""


def run_seed(options: Options) -> Report:
    """Run one seeded cluster simulation and return its report.

    Exceptions from the product are reported as violations, never raised.
    """
    report = Report(seed=options.seed)
    began = time.process_time()
    if options.tiny:
        for module, values in tiny.draw(options.seed).items():
            replace_constants(module, values)
    if options.tiny or options.cold:
        cold_pages.perhaps_begin(random.Random(f"{options.seed}/cold"), surely=options.cold)
    waits = LoopWaits().found if options.cold else []

    async def main(clock: Any) -> None:
        run = _create(options, clock, report)
        try:
            await run.run()
        finally:
            report.virtual_s = clock.now
            report.digest = run.trace.digest()
            report.counts = run.trace.counts
            report.trace = run.trace.last

    try:
        simulate(main, options.seed)
    except Exception as error:  # noqa: BLE001 - any exception fails the run
        report.violations.append(f"the run ended: {_texts(error)}")
        if options.show:
            traceback.print_exception(error)
    report.violations += waits
    report.cpu_s = time.process_time() - began
    return report


def _create(options: Options, clock: Any, report: Report) -> Any:
    if options.script:
        return ScriptedRun(options, clock, report, tracing(clock, show=options.show))
    if options.days:
        return YearRun(options, clock, report, tracing(clock, show=options.show))
    if not (options.sites or options.pairs or options.deleter):
        return Run(options, clock, report)
    trace = tracing(clock, show=options.show)
    if not options.sites:
        return (PairsRun if options.pairs else DeleterRun)(options, clock, report, trace)
    Run.speed_up_reclamation(random.Random(f"{options.seed}/space"))
    return SitesRun(options, clock, report, trace)


def tracing(clock: Any, *, show: bool) -> Trace:
    """Return a new trace that receives the product's log."""
    trace = Trace(clock, show=show)
    structlog.configure(
        processors=[trace.log],
        logger_factory=structlog.ReturnLoggerFactory(),
        cache_logger_on_first_use=False,
    )
    return trace


class Run:
    """Runs one cluster simulation: setup, workload under faults, recovery and checks."""

    def __init__(self, options: Options, clock: Any, report: Report) -> None:
        seed = f"{options.seed}"
        self.options = options
        self.report = report
        self.clock = clock
        self.trace = trace = tracing(clock, show=options.show)
        rng = random.Random(f"{seed}/run")
        self.shape = options.shape or Shape.draw(rng)
        self.work_s = options.work_s or rng.choice((2.0, 3.0, 5.0))
        self.plan = Plan(rng)
        more = random.Random(f"{seed}/more")
        self.plan.widen(more)
        if more.random() < LONG and not options.work_s:
            self.work_s = max(self.work_s, LONG_S)
        self.plan.grace_s = rng.choice((0.0, 0.2, 5.0))
        self.quota = rng.choice(OPERATIONS) // self.shape.clients
        self.plan.rate = self.quota / self.work_s / self.plan.workers
        self.plan.logs = random.Random(f"{seed}/logs").choice((0, 0, 3, 10))
        self.plan.turns = random.Random(f"{seed}/turns").choice((0, 0, 1, 3))
        self.plan.burden_clients(random.Random(f"{seed}/clients"))
        shrink_storage_limits(random.Random(f"{seed}/storage"))
        racing = random.Random(f"{seed}/races")
        self.plan.racers = racing.choice((0, 0, 1, 2))
        # nothing but the outcome of a race may depend on how long removed inodes are kept
        set_in_all_versions(
            "cfs.fs.meta.shard.leader", LINGER_S=racing.choice((0.0, 0.0, 0.02, 3.0))
        )
        set_in_all_versions("cfs.fs.meta.shard.reaper", GATHER_S=0.0)
        guarding = random.Random(f"{seed}/guards")
        self.plan.guards = tuple(guarding.sample(KINDS, guarding.choice((0, 0, 0, 1, 2))))
        self.plan.lock_grace_s = guarding.choice((None, 0.0, 5.0))
        idling = random.Random(f"{seed}/idle")
        if not (options.plan or options.focus):
            self.plan.idle_s = idling.choice((0.0, 0.0, 0.0, 0.0, 0.005, 0.03))
            self.plan.handoffs = random.Random(f"{seed}/handoffs").random() < 0.4
        for name, value in options.plan.items():
            setattr(self.plan, name, value)
        if self.plan.idle_s:
            set_in_all_versions(
                "cfs.fs.client.leases.idle_writes",
                CHECK_S=self.plan.idle_s,
                SUSPENDED_S=idling.choice((0.1, 0.5)),
            )
        set_in_all_versions("cfs.fs.root.storage.segments.collector", GRACE_S=self.plan.grace_s)
        self.speed_up_reclamation(random.Random(f"{seed}/space"))
        own_every = random.Random(f"{seed}/outcomes").choice((1, 2, 16))
        set_in_all_versions("cfs.fs.meta.replicas.applier", OWN_EVERY=own_every)
        self.schedule = options.schedule
        if self.schedule is None:
            self.schedule = draw(
                random.Random(f"{seed}/faults"), self.work_s, options.focus, options.length_s
            )
            if self.plan.logs and not options.focus:
                self.schedule += draw_journal_faults(random.Random(f"{seed}/journals"), self.work_s)
            if not options.focus and not any(fault.kind == "upgrade" for fault in self.schedule):
                self.schedule += draw_stalls(random.Random(f"{seed}/stalls"), self.work_s)
                self.schedule += draw_accidents(random.Random(f"{seed}/accidents"), self.work_s)
        self.stalls = any(fault.kind == "client_stall" for fault in self.schedule)
        if self.stalls:
            self.plan.lock, self.plan.holds = max(1, self.plan.lock), max(0.1, self.plan.holds)
        upgraded = any(fault.kind == "upgrade" for fault in self.schedule)
        if upgraded:
            self.work_s = max(self.work_s, UPGRADE_WORK_S)
            self.plan.rate = self.quota / self.work_s / self.plan.workers
        if any(fault.kind == "level" for fault in self.schedule):
            self.shape = dataclasses.replace(self.shape, level=self._older_level())
        report.schedule, report.shape = self.schedule, self.shape
        self.cluster = Cluster(seed=seed, shape=self.shape, clock=clock, trace=trace)
        self.cluster.drift = more.choice((0.0, DRIFT_MAX / 20, DRIFT_MAX))
        self.history = History(clock, trace)
        self.world = World(self.history, self.plan, self.shape.shards)
        self.handoffs = Handoffs(self.world.explanations, trace, seed)
        self.nemesis = Nemesis(self.cluster, self.history, self.world)
        self.seed = seed

    def _older_level(self) -> int:
        """Return the feature level from which the fault `level` raises the cluster."""
        plan = self.plan
        if plan.logs or plan.turns or plan.guards or plan.idle_s or self.stalls or self._copies():
            return levels.newest() - 1
        return levels.OLDEST

    def _copies(self) -> bool:
        return any(fault.kind in accidents.NEED_NEWEST_LEVEL for fault in self.schedule or ())

    @staticmethod
    def speed_up_reclamation(rng: random.Random) -> None:
        """Shorten space reclamation delays to seconds; safety must not depend on them."""
        set_in_all_versions(
            "cfs.fs.root.storage.segments.compactor",
            PERIOD_S=rng.choice((0.5, 2.0)),
            STILL_S=rng.choice((0.0, 1.0, 4.0)),
            BRIEF_S=rng.choice((0.0, 0.5)),
            THIN_BYTES=rng.choice((1, 100_000)),
        )
        set_in_all_versions("cfs.fs.root.runtime.sweep", AGE_MIN_S=rng.choice((1, 5)))
        # Small windows make the few segments of a simulation span several of them.
        set_in_all_versions(
            "cfs.fs.root.storage.placement.listing", MEMBER_ROWS_MAX=rng.choice((2, 512))
        )
        set_in_all_versions("cfs.fs.root.storage.segments.orphan_search", WINDOW_BLOCKS=2)

    async def run(self) -> None:
        cluster, report = self.cluster, self.report
        clients.apply_limits()
        self.leases = LeaseWatch(cluster)
        cluster.watch.ends_run, cluster.watch.checks_promises = self.options.brief, True
        async with trio.open_nursery() as nursery:
            await cluster.make(nursery)
            await self._prepare()
            judge = truth.StatusJudge(cluster)
            nursery.start_soon(judge.run)
            began = self.clock.now
            self.world.stop_at = began + self.work_s
            try:
                async with trio.open_nursery() as acting:
                    for number in range(self.shape.clients):
                        acting.start_soon(self._client, number)
                    await self.nemesis.run(self.schedule)
                    await self._healed()
                    with_limit = acting
                    with_limit.cancel_scope.deadline = self.clock.now + HEAL_S
                if acting.cancel_scope.cancelled_caught:
                    report.violations.append("clients did not finish after everything was healed")
                await self._read_all()
                await self._settled()
                self._check()
                loss = random.Random(f"{self.seed}/loss")
                if loss.random() < BEYOND_PARITY and not (report.violations or self.options.brief):
                    report.violations += await self.nemesis.beyond_parity(loss)
            finally:
                report.violations += judge.violations
                report.operations += len(self.history.ops)
                self.trace.end()
                cluster.thaw()
            nursery.cancel_scope.cancel()

    async def _prepare(self) -> None:
        machine = self.cluster.new_client("operator")

        async def work(files: Any, _life: Any) -> None:
            await self.world.prepare(files)
            await files.close()

        with trio.fail_after(120):
            if self.plan.guards and (grace_s := self.plan.lock_grace_s) is not None:
                await self.cluster.operate(commands.Set(name="lock_grace_s", value=grace_s))
            if self._copies():
                await trio.sleep(POLL_S + 1.0)  # the disks begin their histories
            await self.cluster.client(machine, work)
            self.nemesis.limits.tree = self.world.file_dir
            if any(fault.kind in NEED_SHORT_GRACE for fault in self.schedule or ()):
                await self.cluster.operate(commands.Set(name="grace_s", value=GRACE_S))
        if machine.failures:
            raise AssertionError(machine.failures[0])

    async def _client(self, number: int) -> None:
        """Run one simulated client, restarting it after each crash until the workload ends."""
        name = f"client{number + 1}"
        machine = self.cluster.new_client(name)
        machine.kernel_s, machine.start_s = self.plan.kernel_s, self.plan.start_s
        machine.client_limits = self.plan.limits
        self.world.left[name] = self.quota
        while self.world.should_continue(name) or not machine.lives:
            rng = random.Random(f"{self.seed}/{name}/{machine.lives + 1}")
            key = f"{name}.{machine.lives + 1}"

            async def work(files: Any, _life: Any, key: str = key, rng: Any = rng) -> None:
                self.leases.add(machine, files)
                workers = [
                    Worker(self.world, files, key, random.Random(rng.getrandbits(64)), n)
                    for n in range(self.plan.workers)
                ]
                watchers = [
                    Worker(self.world, files, key, random.Random(f"{rng.random()}/watch"), 90 + n)
                    for n in range(self.plan.readers)
                ]
                racers = self._racers(files, key, number)
                async with trio.open_nursery() as nursery:
                    for racer in racers:
                        nursery.start_soon(racer.run, lambda: self.clock.now < self.world.stop_at)
                    if self.plan.handoffs:
                        nursery.start_soon(
                            self.handoffs.run,
                            files,
                            number,
                            lambda: self.clock.now < self.world.stop_at,
                        )
                    for kind in self.plan.guards:
                        updater = Updater(self.world.guards, files, key, kind, self.seed)
                        nursery.start_soon(updater.run, lambda: self.clock.now < self.world.stop_at)
                    for worker in workers:
                        nursery.start_soon(worker.run)
                    for n, worker in enumerate(watchers):
                        nursery.start_soon(worker.watch, n)
                await workers[0].finish()
                with contextlib.suppress(CfsError):
                    await files.close()
                    for racer in () if self.world.explanations.has_expired() else racers:
                        self.world.races.bystanders |= racer.written

            ends = len(machine.failures)
            await self.cluster.client(machine, work)
            self.history.lost(key, ended=True)
            self.world.leaving.discard(name)
            for failure in machine.failures[ends:]:
                if not failure.startswith((*DISK_FAULT_EXITS, NO_MAP_ERROR)):
                    self.report.violations.append(f"{key} exited unexpectedly: {failure}")
            await trio.sleep(0.5 * rng.random())

    def _racers(self, files: Any, key: str, number: int) -> list[Racer]:
        """Create a simulated client's processes that use files while others unlink them.

        Two clients each have a directory, and a third shares one.
        """
        races = self.world.races
        return [
            Racer(races, files, f"{key}.{n}", races.directories[number % 2], self.seed)
            for n in range(self.plan.racers)
        ]

    async def _healed(self) -> None:
        cluster = self.cluster
        cluster.held_down.clear()
        try:
            await cluster.wait_healthy(HEAL_S)
        except trio.TooSlowError:
            self.report.violations.append(f"not healed: waits for {cluster.waits_for}")
        self.trace.line("healed")

    async def _read_all(self) -> None:
        """End a simulation by reading all files from a new client, for the consistency check.

        In half of the runs, as many storage nodes as the profile tolerates are powered off
        meanwhile.
        """
        offline = self._choose_offline()
        for store in offline:
            self.cluster.held_down.add(store.name)
            store.cut_power(None)
        machine = self.cluster.new_client("reader")

        async def work(files: Any, _life: Any) -> None:
            worker = Worker(self.world, files, "reader", random.Random(0))
            for number, ino in enumerate(self.world.files):
                await worker.perform(f"file {number}", "read", (), lambda i=ino: worker._read(i))
                if worker.supports_new_features:
                    await worker.read_label(number)
            for number in range(2):
                name = b"s%d" % number
                await worker.perform(
                    f"swap {number}", "read", (), lambda n=name: worker._read_name(n)
                )
            for base in self.world.bases:
                await worker.perform("tree", "list", (base,), lambda b=base: worker._listed(b))
                for name in (b"a", b"b", b"c", b"d"):
                    await worker._lookup(base, name)
                await worker.read_spools(base)
            for snapshot in self.history.snapshots:
                await read_snapshot(worker, *snapshot)
            self.report.violations += await self.world.races.missing(files)
            self.report.violations += await self.handoffs.violations(files)
            self.trace.counts["bystanders read"] = len(self.world.races.bystanders)
            self.trace.line("everything is read")
            await files.close()

        with trio.move_on_after(HEAL_S) as scope:
            await self.cluster.client(machine, work)
        self.cluster.held_down.clear()
        unread = [op for op in self.history.ops if op.client == "reader" and op.dropped]
        self.report.violations += [f"cannot be read at the end: {op}" for op in unread]
        self.report.violations += [f"the reader ended: {f}" for f in machine.failures]
        if scope.cancelled_caught:
            self.report.violations.append("not everything could be read after healing")

    def _choose_offline(self) -> list[Machine]:
        """Choose the storage nodes to power off while a simulation's data is finally verified.

        A node with corrupted data is chosen first.
        """
        rng = random.Random(f"{self.seed}/away")
        if rng.random() < 0.5:
            return []
        stores = self.cluster.storages()
        rng.shuffle(stores)
        stores.sort(key=lambda machine: machine.name != self.nemesis.damaged)
        count = self.cluster.losses()
        self.trace.counts["read without nodes"] += count
        return stores[:count]

    async def _settled(self) -> None:
        limit = self.clock.now + SETTLE_S
        why: str | None = "?"
        while self.clock.now < limit and why is not None:
            await trio.sleep(0.5)
            why = checks.unsettled(self.cluster)
            await checks.end_parked_with_orphans(self.cluster)
        if why is not None:
            self.report.violations.append(f"not quiescent: {why}")
        with contextlib.suppress(trio.TooSlowError):
            await self.cluster.wait_healthy(30)
        self.report.violations += await self.nemesis.limits.check()
        await self._wait_for_reclamation()
        with trio.move_on_after(SETTLE_S):  # the checks read each shard at its leader
            while len(checks.leaders(self.cluster)) < self.shape.shards:  # noqa: ASYNC110 - a poll
                await trio.sleep(0.1)

    async def _wait_for_reclamation(self) -> None:
        """Wait until unused space has been reclaimed."""
        limit = self.clock.now + RECLAIM_TIMEOUT_S
        while (why := space.excess(self.cluster, checks.leaders(self.cluster))) is not None:
            if self.clock.now > limit:
                self.report.violations.append(f"space is not reclaimed: {why}")
                return
            await trio.sleep(2.0)

    def _check(self) -> None:
        report, cluster = self.report, self.cluster
        for machine in cluster.metas():
            machine.pairs.corrupted.clear()  # corruption that no node read must not fail the checks
        violations, report.checked, report.undecided = checks.histories(
            self.history, tuple(self.world.bases), brief=self.options.brief
        )
        counts = self.trace.counts  # `checks.locks` checks locks, and the history checks syncs
        other_ops = sum(counts[n] for n in ("lock taken", "lock refused", "fsync acknowledged"))
        report.checked += other_ops
        report.operations += other_ops
        report.violations += violations
        report.violations += checks.locks(self.world.held)
        report.violations += self.world.guards.violations()
        report.violations += checks.notes(cluster, self.world.notes)
        report.violations += checks.replicas(cluster)
        report.violations += checks.tree(cluster)
        report.violations += stored.missing_fragments(cluster, checks.leaders(cluster))
        report.violations += cluster.watch.violations + self.trace.alarms
        report.violations += self.world.explanations.violations
        self.trace.counts["commands applied"] = cluster.watch.applied
        self.trace.counts["bytes sent"] = cluster.network.bytes


def _texts(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(sorted({_texts(e) for e in error.exceptions}))
    if isinstance(error, trio.TrioInternalError):  # raised by the clock or its callbacks
        return _texts(error.__cause__ or error.__context__ or AssertionError())
    return f"{type(error).__name__}: {error}"
