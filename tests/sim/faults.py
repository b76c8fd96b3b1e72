"""Fault schedules, drawn from the seed and executed while the clients work.

A schedule is a list of values, so a failing one can be minimised. Each fault has its own random
seed and reverts itself when its time is over. As in swarm testing, a seed first draws the fault
kinds that it uses.

Schedules stay within the product's guarantees: at most one storage node's data is corrupted or
lost, and no metadata node's log is torn while another's is corrupted. If two replicas may have lost
acknowledged writes, only an operator can decide to continue. Operator actions (`operator`) are part
of the schedule and interleave with the faults.
"""

from __future__ import annotations

import dataclasses
import errno
import random
from typing import Any

import trio

from tests.sim import accidents
from tests.sim.guards import EXPOSED_S
from tests.sim.history import History
from tests.sim.limits import Limits
from tests.sim.machine import RESTART_S
from tests.sim.upgrades import UPGRADE_WORK_S, Upgrades

KINDS = (
    "slow_link",
    "split",
    "one_way",
    "bridge",
    "break",
    "break_all",
    "mischief",
    "kill",
    "power",
    "power_in_call",
    "power_metas",
    "power_all",
    "freeze",
    "client_kill",
    "client_freeze",
    "client_cut",
    "stall",
    "hang",
    "slow_disk",
    "io_error",
    "flip",
    "full",
    "meta_full",
    "clock_jump",
    "hand_over",
    "collect",
    "power_lagging",
    "votes",
    "join",
    "leave",
    "disk_lost",
    "rebalance",
    "snapshot",
    "meta_join",
    "meta_leave",
    "meta_damage",
    "storage_out",
    "quota",
    "upgrade",
)
AFTER_JOURNALS = (
    "leader",
    "leader",
    "leader",
    "power_metas",
    "hand_over",
    "split",
    "meta_damage",
    "meta_leave",
)
HUNG_S = 5.0
NEED_SHORT_GRACE = frozenset({"disk_lost", "storage_out"})
"""Injected faults whose repair ends in time only if missing nodes are declared lost quickly."""


@dataclasses.dataclass(frozen=True)
class Fault:
    """One fault in a simulation's fault injection schedule."""

    at: float
    """When an injected fault starts, in seconds after the simulated clients began working."""
    kind: str
    length: float
    seed: int

    def __str__(self) -> str:
        return f"{self.at:.2f}s {self.kind} {self.length:.2f}s"


def draw(
    rng: random.Random, work_s: float, focus: tuple[str, ...] = (), length_s: float = 0.0
) -> list[Fault]:
    """Generate a random schedule of faults to inject into a simulation.

    `focus` restricts the kinds, and `length_s` fixes the durations.
    """
    if rng.random() < 0.06 and not focus:
        return []
    kinds = focus or rng.sample(KINDS, rng.randrange(1, 8))
    if "upgrade" in kinds:
        work_s = max(work_s, UPGRADE_WORK_S)
    count = rng.randrange(1, 9)
    schedule = []
    for _ in range(count):
        length = rng.choice((0.2, 0.5, 1.0, 2.0, 4.0)) * (0.5 + rng.random())
        at = work_s * 0.85 * rng.random()
        length = length_s or length
        schedule.append(Fault(at, rng.choice(kinds), length, rng.getrandbits(32)))
    schedule.sort(key=lambda fault: (fault.at, fault.seed))
    if rng.random() < 0.06 and not focus:  # drawn last, to preserve earlier draws
        at = work_s * (0.85 + 0.1 * rng.random())
        schedule.append(Fault(at, "profile", 0.0, rng.getrandbits(32)))
    if rng.random() < 0.15 and not focus:  # also last: kept.txt refers to indexes
        for _ in range(rng.randrange(1, 4)):
            length = rng.choice((0.2, 1.0, 2.0))
            at = work_s * 0.85 * rng.random()
            schedule.append(Fault(at, "sync_error", length, rng.getrandbits(32)))
    if rng.random() < 0.1 and not focus:  # also last
        schedule.append(Fault(work_s * rng.random(), "level", 0.0, rng.getrandbits(32)))
    return schedule


def draw_journal_faults(rng: random.Random, work_s: float) -> list[Fault]:
    """Generate extra random faults for a simulation in which fsyncs are journaled."""
    return [
        Fault(work_s * 0.85 * rng.random(), "journal", rng.choice((0.2, 2.0, 5.0)), seed)
        for seed in [rng.getrandbits(32) for _ in range(rng.randrange(3))]
    ]


def draw_stalls(rng: random.Random, work_s: float) -> list[Fault]:
    """Generate pauses of clients that outlast their leases but not their locks."""
    return [
        Fault(work_s * 0.85 * rng.random(), "client_stall", rng.choice((4.0, 6.0, 9.0)), seed)
        for seed in [rng.getrandbits(32) for _ in range(rng.choice((0, 0, 0, 0, 0, 1, 2)))]
    ]


def draw_accidents(rng: random.Random, work_s: float) -> list[Fault]:
    """Generate the operator's accidents."""
    return [
        Fault(work_s * 0.6 * rng.random(), kind, length, rng.getrandbits(32))
        for kind, length in accidents.draw(rng)
    ]


class Nemesis(accidents.Accidents):
    """Executes a fault schedule on a cluster."""

    def __init__(self, cluster: Any, history: History, world: Any) -> None:
        self.cluster = cluster
        self.history = history
        self.world = world
        self.network = cluster.network
        self.counts = cluster.trace.counts
        self.damaged: str | None = None
        self.tearing = 0
        """Number of simulated metadata nodes about to suffer a torn write in their Raft log."""
        self.operator = cluster.operator
        self.limits = Limits(cluster.operator, self.counts)
        self.upgrades = Upgrades(cluster, cluster.operator, world)
        self._joined = 0
        self._leaving = trio.Lock()

    async def run(self, schedule: list[Fault]) -> None:
        """Inject all faults of a schedule and return when they have been reverted."""
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for fault in sorted(schedule, key=lambda fault: fault.at):
                await trio.sleep_until(began + fault.at)
                self.cluster.trace.line(f"fault {fault}")
                self.counts[f"fault {fault.kind}"] += 1
                nursery.start_soon(self._inject, fault)

    async def _inject(self, fault: Fault) -> None:
        await getattr(self, "_" + fault.kind)(random.Random(fault.seed), fault.length)

    # --- target selection

    def _nodes(self) -> list[Any]:
        return [*self.cluster.metas(), *self.cluster.storages()]

    def _names(self) -> list[str]:
        return list(self.cluster.machines)

    def _leader(self, rng: random.Random) -> Any:
        """Choose a metadata machine, preferring one that leads a Raft group."""
        metas = [m for m in self.cluster.metas() if m.up]
        leading = [
            m
            for m in metas
            if m.node is not None and any(g.is_leader for g in m.node.host.groups.values())
        ]
        return rng.choice(
            leading if leading and rng.random() < 0.7 else metas or self.cluster.metas()
        )

    def _any(self, rng: random.Random) -> Any:
        if rng.random() < 0.6:
            return self._leader(rng)
        return rng.choice(self.cluster.storages())

    # --- links

    async def _slow_link(self, rng: random.Random, length: float) -> None:
        names = self._names()
        links = [(a, b) for a in names for b in names if a != b and rng.random() < 0.3]
        more = rng.choice((0.005, 0.05, 0.3))
        for link in links:
            self.network.slow[link] = more
        await trio.sleep(length)
        for link in links:
            self.network.slow.pop(link, None)

    async def _blocked(self, links: list[tuple[str, str]], length: float) -> None:
        for link in links:
            self.network.block(*link)
        await trio.sleep(length)
        for link in links:
            self.network.unblock(*link)

    async def _split(self, rng: random.Random, length: float) -> None:
        names = self._names()
        if rng.random() < 0.5:
            side = {self._leader(rng).name}
        else:
            side = {name for name in names if rng.random() < 0.4}
        links = [(a, b) for a in names for b in names if (a in side) != (b in side)]
        await self._blocked(links, length)

    async def _one_way(self, rng: random.Random, length: float) -> None:
        target = self._any(rng).name
        others = [name for name in self._names() if name != target and rng.random() < 0.7]
        links = [(target, o) if rng.random() < 0.5 else (o, target) for o in others]
        if rng.random() < 0.5:
            links = [(target, o) for o in others]
        await self._blocked(links, length)

    async def _bridge(self, rng: random.Random, length: float) -> None:
        names = self._names()
        rng.shuffle(names)
        bridge = names[0]
        half = set(names[1 : 1 + len(names) // 2])
        links = [
            (a, b)
            for a in names
            for b in names
            if a != b and bridge not in (a, b) and (a in half) != (b in half)
        ]
        await self._blocked(links, length)

    async def _break(self, rng: random.Random, length: float) -> None:
        for _ in range(rng.randrange(1, 6)):
            pairs = list(dict.fromkeys(self.network.connections.values()))
            if pairs:
                out, back = rng.choice(pairs)
                self.network.break_pair(out, back, reset=rng.random() < 0.5, part=True)
            await trio.sleep(length * rng.random() / 4)

    async def _break_all(self, rng: random.Random, length: float) -> None:
        del length
        name = rng.choice(self._names())
        self.network.break_connections(name, reset=rng.random() < 0.5, part=True)

    async def _mischief(self, rng: random.Random, length: float) -> None:
        mischief = self.cluster.message_faults
        for kind in ("drop", "repeat", "reorder"):
            mischief[kind] = rng.choice((0.0, 0.05, 0.3))
        await trio.sleep(length)
        mischief.clear()

    # --- processes and machines

    async def _down(self, machines: list[Any], length: float) -> None:
        """Prevent stopped simulated machines from restarting for `length` seconds."""
        names = {m.name for m in machines} - self.cluster.held_down
        self.cluster.held_down |= names
        await trio.sleep(length)
        self.cluster.held_down -= names

    async def _kill(self, rng: random.Random, length: float) -> None:
        machine = self._any(rng)
        machine.kill()
        await self._down([machine], length)

    async def _just_synced(self, rng: random.Random) -> Any:
        """Pick a fault's target by waiting for the next client machine to complete a sync.

        In 30% of the calls, return None without waiting.
        """
        if rng.random() < 0.3:
            return None
        before = self.counts["changes made durable"]
        with trio.move_on_after(1.5):
            while self.counts["changes made durable"] == before:  # noqa: ASYNC110 - a counter
                await trio.sleep(0.001)
            return self.cluster.machines.get(self.cluster.trace.synced_by.partition(".")[0])
        return None

    def _cut(self, machine: Any, rng: random.Random | None) -> None:
        """Cut a simulated machine's power, with torn writes unless a metadata node is corrupt."""
        intact = not any(meta.corrupted for meta in self.cluster.metas())
        machine.cut_power(rng if intact else None)

    async def _power(self, rng: random.Random, length: float) -> None:
        await self._just_synced(rng)
        machine = self._any(rng)
        self._cut(machine, rng)
        await self._down([machine], length)

    async def _power_in_call(self, rng: random.Random, length: float) -> None:
        machine = self._any(rng)
        calls = rng.choice((1, 2, 3, 5, 10, 30))
        machine.disk.cut_power_in(calls, lambda: self._cut(machine, rng))
        await trio.sleep(length)
        machine.disk.power_cut = None

    async def _power_metas(self, rng: random.Random, length: float) -> None:
        machines = self.cluster.metas()
        await self._just_synced(rng)
        for machine in machines:
            self._cut(machine, rng if rng.random() < 0.7 else None)
        await self._down(machines, min(length, 2.0))

    async def _power_all(self, rng: random.Random, length: float) -> None:
        machines = self._nodes()
        await self._just_synced(rng)
        for machine in machines:
            self._cut(machine, rng if rng.random() < 0.7 else None)
        await self._down(machines, min(length, 2.0))

    async def _votes(self, rng: random.Random, length: float) -> None:
        """Inject a partition and crashes that test whether a Raft node remembers its vote.

        Let metadata nodes reach only one Raft voter, which often crashes after voting.
        """
        metas = self.cluster.metas()
        rng.shuffle(metas)
        voter, others = metas[0], metas[1:]
        links = [(a.name, b.name) for a in others for b in others if a is not b]
        for link in links:
            self.network.block(*link)
        voter.kill()
        voter.restart_s = 0.02
        until, seen = trio.current_time() + length, None
        while trio.current_time() < until:
            if voter.node is not None:
                groups = voter.node.host.groups.values()
                votes = [(g.group, g.term, g.machine._replica.vote) for g in groups]
                if seen is not None and votes != seen and rng.random() < 0.5:
                    await trio.sleep(0.004 * rng.random())
                    voter.kill()
                    votes = None
                seen = votes
            await trio.sleep(0.002)
        voter.restart_s = RESTART_S
        for link in links:
            self.network.unblock(*link)

    async def _freeze(self, rng: random.Random, length: float) -> None:
        machine = self._any(rng)
        await self._frozen(machine, length)

    async def _frozen(self, machine: Any, length: float) -> None:
        if machine.up and not machine.frozen:
            machine.freeze()
            await trio.sleep(length)
            machine.thaw()

    async def _client_kill(self, rng: random.Random, length: float) -> None:
        del length
        machine = await self._just_synced(rng) or rng.choice(self.cluster.clients())
        if rng.random() < 0.5:
            machine.kill()
        else:
            machine.cut_power(None)

    async def _journal(self, rng: random.Random, length: float) -> None:
        """Stop a client in the middle of an fsync journal write, then inject metadata faults."""
        self.world.journaled = None
        with trio.move_on_after(3.0):
            while self.world.journaled is None:  # noqa: ASYNC110 - polls other tasks
                await trio.sleep(0.0005)
        if (journaled := self.world.journaled) is None:
            return
        client, number = self.cluster.machines[journaled[0]], journaled[1] + 1
        await trio.sleep(rng.choice((0.0, 0.004)) * rng.random())
        self.counts["journals left open"] += 1
        async with trio.open_nursery() as nursery:
            if rng.random() < 0.7:
                client.kill()
            else:
                nursery.start_soon(self._frozen, client, length)
            for _ in range(rng.randrange(3)):
                kind = rng.choice(AFTER_JOURNALS)
                if kind == "leader":
                    nursery.start_soon(self._leader_dies, number, rng, length)
                else:
                    nursery.start_soon(self._inject, Fault(0.0, kind, length, rng.getrandbits(32)))
                await trio.sleep(rng.choice((0.01, 2.5)) * rng.random())

    async def _leader_dies(self, number: int, rng: random.Random, length: float) -> None:
        for machine in self.cluster.metas():
            group = machine.node.host.groups.get(number) if machine.node else None
            if group is not None and group.is_leader:
                self._cut(machine, rng)
                await self._down([machine], length)
                return

    async def _client_freeze(self, rng: random.Random, length: float) -> None:
        await self._frozen(rng.choice(self.cluster.clients()), length)

    async def _client_stall(self, rng: random.Random, length: float) -> None:
        """Pause or isolate a client, while the others go on and leaders may change."""
        client = rng.choice(self.cluster.clients())
        if self.world.plan.guards:
            self.world.stop_at = max(self.world.stop_at, self.history.clock.now + EXPOSED_S)
            exposed = await self.world.guards.exposed_client()
            client = self.cluster.machines.get(exposed, client)
        links = [(client.name, m.name) for m in self.cluster.metas()]
        self.world.stop_at = max(self.world.stop_at, self.history.clock.now + length + 1)
        async with trio.open_nursery() as nursery:
            if rng.random() < 0.5:
                nursery.start_soon(self._frozen, client, length)
            else:
                nursery.start_soon(self._blocked, links + [link[::-1] for link in links], length)
            for _ in range(rng.randrange(3)):
                await trio.sleep(length * rng.choice((0.5, 1.0)) * rng.uniform(0.5, 1.0))
                kind = rng.choice(("hand_over", "hand_over", "kill", "mischief"))
                nursery.start_soon(self._inject, Fault(0.0, kind, 1.0, rng.getrandbits(32)))

    async def _client_cut(self, rng: random.Random, length: float) -> None:
        client = rng.choice(self.cluster.clients()).name
        metas = [m.name for m in self.cluster.metas()]
        if rng.random() < 0.5:
            metas = [rng.choice(metas)]
        both = rng.random() < 0.7
        links = [(client, m) for m in metas] + ([(m, client) for m in metas] if both else [])
        await self._blocked(links, length)

    # --- disks

    async def _stall(self, rng: random.Random, length: float) -> None:
        machine = self._any(rng)
        await self._stall_disk(machine, length)

    async def _stall_disk(self, machine: Any, length: float) -> None:
        machine.stalled = True
        await trio.sleep(length)
        machine.stalled = False

    async def _hang(self, rng: random.Random, length: float) -> None:
        """Stall a leader's disk for longer than the leader's disk timeout."""
        await self._stall_disk(self._leader(rng), HUNG_S + length)

    async def _slow_disk(self, rng: random.Random, length: float) -> None:
        machine = self._any(rng)
        machine.slow = rng.choice((10, 50))
        await trio.sleep(length)
        machine.slow = 1.0

    async def _io_error(self, rng: random.Random, length: float) -> None:
        machine = self._any(rng)
        await self._tearing(self._fail_call, machine, rng, length)

    async def _fail_call(self, machine: Any, rng: random.Random, length: float) -> None:
        machine.disk.fail(rng.randrange(1, 20), errno.EIO, for_ever=rng.random() < 0.3)
        await trio.sleep(length)
        machine.disk.heal()
        if machine.role == "storage":  # a fenced disk is tried again when the node restarts
            machine.kill()

    async def _sync_error(self, rng: random.Random, length: float) -> None:
        """Fail one disk sync; the machine may lose power after the node has restarted."""
        await self._tearing(self._fail_sync, self._any(rng), rng, length)

    async def _tearing(self, fail: Any, machine: Any, rng: random.Random, length: float) -> None:
        """Inject a disk fault that may leave a torn write in a node's log."""
        if machine.role == "meta" and any(meta.corrupted for meta in self.cluster.metas()):
            return  # never tear one log while another is corrupted
        tears = machine.role == "meta"
        self.tearing += tears
        try:
            await fail(machine, rng, length)
        finally:
            self.tearing -= tears

    async def _fail_sync(self, machine: Any, rng: random.Random, length: float) -> None:
        disk = machine.disk
        disk.spares = rng.randrange if rng.random() < 0.5 else None
        faults = disk.faults
        disk.fail_sync()
        with trio.move_on_after(length):
            while disk.faults == faults:  # noqa: ASYNC110 - a counter
                await trio.sleep(0.005)
        disk.heal()
        if machine.role == "storage":  # a fenced disk is tried again when the node restarts
            machine.kill()
        await trio.sleep(2 * length * rng.random())
        if machine.disk is disk and rng.random() < 0.7:
            self.counts["power lost after a failed sync"] += 1
            self._cut(machine, None)

    async def _flip(self, rng: random.Random, length: float) -> None:
        del length
        stores = [m for m in self.cluster.storages() if self.damaged in (None, m.name)]
        if not stores:  # the only node that may be corrupted is permanently lost
            return
        machine = rng.choice(stores)
        self.damaged = machine.name
        for name in [n for n in machine.disk._names if n.endswith(".volume")]:
            size = len(machine.disk._names[name].now)
            for _ in range(rng.randrange(1, 4) if size else 0):
                machine.disk.flip(name, rng.randrange(size), 1 << rng.randrange(8))
                self.counts["bits flipped"] += 1

    async def _full(self, rng: random.Random, length: float) -> None:
        await self._filled(rng.choice(self.cluster.storages()), rng, length)

    async def _meta_full(self, rng: random.Random, length: float) -> None:
        await self._filled(self._leader(rng), rng, 2 * length)

    async def _filled(self, machine: Any, rng: random.Random, length: float) -> None:
        machine.disk.capacity = machine.disk._used() + rng.choice((0, 1 << 14, 3 << 20))
        await trio.sleep(length)
        machine.disk.capacity = machine.capacity

    async def _power_lagging(self, rng: random.Random, length: float) -> None:
        """Cut the power of all metadata nodes while some lag in writing their logs."""
        machines = self.cluster.metas()
        lagging = [m for m in machines if rng.random() < 0.8]
        for machine in lagging:
            machine.slow = rng.choice((20, 50, 100))
        await trio.sleep(0.1)
        before = self.counts["changes made durable"]
        with trio.move_on_after(3.0):
            while self.counts["changes made durable"] == before:  # noqa: ASYNC110 - a counter
                await trio.sleep(0.0005)
        for machine in machines:
            machine.slow = 1.0
            machine.cut_power(None)
        first_back = [m for m in machines if m not in lagging] or machines[:1]
        await self._down([m for m in machines if m not in first_back], min(length, 1.0))
        await self._down(first_back, 1.0)

    # --- other faults

    async def _clock_jump(self, rng: random.Random, length: float) -> None:
        del length
        names = self._names()
        machine = self.cluster.machines[rng.choice(names)]
        if rng.random() < 0.4:
            machine = self._leader(rng)
        machine.wall.offset_ns += rng.choice((-1, 1)) * rng.choice((10**8, 10**10, 10**13))

    async def _hand_over(self, rng: random.Random, length: float) -> None:
        machine = self._leader(rng)
        if machine.node is None:
            return
        groups = [g for g in machine.node.host.groups.values() if g.is_leader]
        if groups:
            group = rng.choice(groups)
            others = [v for v in group.config.voters if v != machine.node.host.node]
            if others:
                raft = machine.life.version.module("cfs.core.raft.message")
                group._push(raft.Transfer(peer=rng.choice(others)))
        await trio.sleep(length / 10)

    async def _collect(self, rng: random.Random, length: float) -> None:
        until = trio.current_time() + length
        while trio.current_time() < until:
            for machine in self.cluster.metas():
                if machine.node is not None:
                    machine.node.root_server.storage.collector.wake()
            await trio.sleep(0.3 * rng.random())
