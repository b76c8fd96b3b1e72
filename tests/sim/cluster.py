"""Creates a cluster on simulated machines and restarts its processes as systemd would.

The first metadata node creates the cluster (genesis). The root leader's state machine admits the
others without certificates, because TLS belongs to the transport port. A process that exits is
restarted after a pause, and its exit reason is recorded and checked.
"""

from __future__ import annotations

import contextlib
import dataclasses
import random
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import trio

from cfs.cli.commands.rebuild_meta import starting_terms
from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Profile, Role
from cfs.core.api.root import GetStatus
from cfs.core.errors import CfsError
from cfs.core.root import commands, records
from cfs.core.root.sites import SECRET_FOLLOWS
from cfs.fs.membership.directory import Membership
from cfs.fs.membership.incarnation import EXCLUDED_NAME
from cfs.fs.root.bootstrap import map_after
from cfs.fs.root.cluster.health.detector import lacks_fragments
from cfs.fs.root.runtime.vault import Vault
from tests.sim.clients import SlowKernel
from tests.sim.clocks import EPOCH_NS
from tests.sim.engine import inside
from tests.sim.loans import FakeEngine
from tests.sim.machine import Incarnation, Machine
from tests.sim.network import Network
from tests.sim.operator import Operator
from tests.sim.trace import Trace
from tests.sim.versions import THIS
from tests.sim.watch import FaultySender, Watch

PORT = 7000
CLUSTER_ID = bytes(range(16))
PROFILE = Profile(2, 1)
START_S = 3.0
"""A lease term. Until it has passed, the first leaders hold back work that scripts provoke."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Shape:
    """The node, client and shard counts, erasure profile and capacity of a simulated cluster."""

    metas: int = 3
    storages: int = 3
    clients: int = 2
    shards: int = 2
    groups: int = 8
    profile: Profile = PROFILE
    capacity: int = 1 << 30
    disks: tuple[tuple[int, ...], ...] = ()
    """The sizes of the disks of the first storage nodes. The others have one of `capacity`."""
    level: int = levels.newest()
    """The feature level at which the cluster is created."""

    @staticmethod
    def draw(rng: random.Random) -> Shape:
        storages = rng.choice((3, 3, 4, 4, 5, 6, 8))
        return Shape(
            metas=rng.choice((3, 3, 3, 5)),
            storages=storages,
            clients=rng.choice((2, 2, 3, 4)),
            shards=rng.choice((1, 2, 2, 3, 4)),
            groups=rng.choice((4, 8, 16)),
            profile=Profile(4, 2) if storages >= 6 else Profile(2, 1),
        )


class Cluster:
    """A simulated cluster: its machines and the network between them."""

    def __init__(
        self,
        *,
        seed: str,
        shape: Shape,
        clock: Any,
        trace: Trace,
        name: str = "",
        primary: Cluster | None = None,
        network: Network | None = None,
    ) -> None:
        """Set up a simulated cluster that has no machines yet.

        `name` prefixes machine names if sites share `network`.
        """
        self.name = name
        self.primary = primary
        self.cluster_id = (name.encode() + CLUSTER_ID)[: len(CLUSTER_ID)]
        self.seed = seed
        self.shape = shape
        self.clock = clock
        self.trace = trace
        self.network = network or Network(clock, random.Random(f"{seed}/network"), trace)
        self.machines: dict[str, Machine] = {}
        self.watch = Watch(self)
        self.nursery: trio.Nursery
        self.sender_rng = random.Random(f"{seed}/sender")
        self.message_faults: dict[str, float] = {}
        """Probabilities of `drop`, `repeat` and `reorder` for one-way Raft batches."""
        self.drift: float | None = None
        """Largest drift of monotonic clocks; None means that they show simulator time."""
        self.clocks_off_ns = 0
        """How far the cluster's wall clocks are ahead of simulator time."""
        self.version = THIS
        """The CFS release that is installed on machines added to the simulated cluster."""
        self.level_raise_requested = False
        """Whether finalizing an upgrade was requested, so the old release may be refused."""
        self.held_down: set[str] = set()
        self.parities = {shape.profile.parity}
        """The numbers of parity fragments in all erasure profiles that the cluster has used."""
        self.waits_for = ""
        self.operator = Operator(self)
        self._serial = 0
        self._rng = random.Random(f"{seed}/cluster")

    # --- creation

    def machine(self, role: str, name: str) -> Machine:
        self._serial += 1
        machine = Machine(
            name=name,
            role=role,
            serial=self._serial,
            seed=self.seed,
            network=self.network,
            trace=self.trace,
            capacity=self.shape.capacity,
        )
        machine.drift = self.drift
        machine.wall.offset_ns = self.clocks_off_ns
        machine.version = self.version
        self.machines[name] = machine
        return machine

    async def make(self, nursery: trio.Nursery) -> None:
        """Create the cluster and wait until it is healthy."""
        self.nursery = nursery
        shape = self.shape
        name = f"{self.name}meta1"
        first = self.machine("meta", name)
        self.master_key = first.entropy.random_bytes(32)
        vault = Vault(self.master_key, first.entropy)
        volume_key, inherited = vault.new_volume_key(1), {}
        if self.primary is not None:
            keys = self.primary.root_server().vault.volume_keys(self.primary.root().state)
            volume_key = vault.wrap_volume_key(1, keys.get(1) or bytes(len(keys[max(keys)])))
            inherited = {SECRET_FOLLOWS: self.primary.title.encode()}
        genesis = commands.CreateCluster(
            cluster_id=self.cluster_id,
            name=self.title,
            site=0,
            shard_count=shape.shards,
            placement_count=shape.groups,
            profile=shape.profile,
            ca_bundle=b"",
            created_ms=EPOCH_NS // 1_000_000,
            node=Node(
                node_id=1,
                name=name,
                role=Role.META,
                host=name,
                port=PORT,
                domain=name,
                state=NodeState.IN,
                serial=first.serial,
            ),
            certificate_expires_ms=EPOCH_NS // 1_000_000 + 10**11,
            secrets={records.SECRET_CA: b"", **inherited},
            volume_key=volume_key,
        )
        self.first_map = msgspec.structs.replace(map_after(genesis), level=shape.level)
        self.enrol(first, 1, genesis=commands.encode(genesis))
        await self.start(name)
        nursery.start_soon(self._supervise, first)
        for number in range(2, shape.metas + 1):
            await self.admit("meta", f"{self.name}meta{number}")
        for number in range(1, shape.storages + 1):
            sizes = shape.disks[number - 1] if number <= len(shape.disks) else ()
            await self.admit("storage", f"{self.name}storage{number}", sizes)
        await self.wait_healthy(120)
        nursery.start_soon(self.watch.run)
        await trio.sleep(START_S)

    @property
    def title(self) -> str:
        """The name of the simulated cluster."""
        return f"site-{self.name[:-1]}" if self.name else "sim"

    def enrol(self, machine: Machine, node_id: int = 0, **extra: Any) -> None:
        """Write a machine's node directory, including the newest cluster map."""
        name = machine.name
        member = Membership(
            node_id=node_id,
            name=name,
            role=machine.role,
            cluster_id=self.cluster_id,
            host=name,
            port=PORT,
            domain=name,
        )
        machine.home.enrol(member, self.newest_map(), master_key=self.master_key, **extra)

    def newest_map(self) -> Any:
        """Return the newest cluster map that any metadata node has stored."""
        maps = [m.home.load_map() for m in self.metas() if m.files]
        return max((m for m in maps if m), key=lambda m: m.epoch, default=self.first_map)

    async def admit(self, role: str, name: str, disks: Sequence[int] = ()) -> None:
        """Admit a new node and start it. `disks` are the sizes of its disks."""
        machine = self.machine(role, name)
        if disks:
            machine.capacity = machine.disk.capacity = disks[0]
        for size in disks[1:]:
            machine.add_disk(size)
        token = self._rng.randbytes(16)
        now_ms = EPOCH_NS // 1_000_000 + int(self.clock.now * 1000)
        mint = commands.MintToken(
            token_id=token,
            role=role,
            expires_ms=now_ms + 10**8,
            serial=machine.serial,
            now_ms=now_ms,
        )
        admit = commands.Admit(
            token_id=token,
            key_digest=token,
            now_ms=now_ms,
            role=role,
            name=name,
            host=name,
            port=PORT,
            domain=name,
            weight=1.0,
            serial=machine.serial,
            expires_ms=now_ms + 10**11,
        )
        await self.operate(mint, lambda: self._minted(token))
        node_id = await self.operate(admit, lambda: self._node_id(name))
        self.enrol(machine, node_id)
        await self.start(name)
        self.nursery.start_soon(self._supervise, machine)

    def remove(self, machine: Machine) -> None:
        """Permanently stop a simulated node removed from the cluster; it may already be down."""
        self.machines.pop(machine.name, None)
        machine.kill()

    def lose(self, machine: Machine) -> None:
        """Power off a simulated machine permanently."""
        del self.machines[machine.name]
        machine.cut_power(None)

    def thaw(self) -> None:
        """Resume all frozen processes, or the end of a run would wait for them."""
        for machine in self.machines.values():
            machine.thaw()

    def new_client(self, name: str) -> Machine:
        """Create a simulated client machine without starting it."""
        machine = self.machine("client", name)
        self.enrol(machine)
        return machine

    def _minted(self, token: bytes) -> int | None:
        state = self.root().state
        tokens = records.get_all(state, records.TokenRecord, records.TOKEN_PREFIX)
        return 0 if any(t.token_id == token for t in tokens) else None

    def _node_id(self, name: str) -> int | None:
        nodes = self.root().nodes()
        return next((r.node.node_id for r in nodes if r.node.name == name), None)

    async def operate(
        self, command: Any, find_result: Callable[[], int | None] = lambda: None
    ) -> int:
        """Propose a command to the root Raft group, retrying until it succeeds.

        `find_result` returns the result of a command whose response was lost.
        """
        with trio.fail_after(60):
            while True:
                replica = self.root()
                if replica is not None:
                    with contextlib.suppress(CfsError):
                        if (result := find_result()) is not None:
                            return result
                        return await replica.propose(command)
                await trio.sleep(0.1)

    def root(self) -> Any:
        """Return the leader replica of the root Raft group, or None if there is no leader."""
        server = self.root_server()
        return server.replica if server is not None else None

    @property
    def profile(self) -> Profile:
        """The cluster's erasure profile; the initial one if the root Raft group is leaderless."""
        root = self.root()
        profile: Profile = self.shape.profile if root is None else root.cluster().profile
        return profile

    def losses(self) -> int:
        """Return how many storage node losses the cluster can currently survive."""
        root = self.root()
        healthy = root is not None and not root.degraded()
        return self.profile.parity if healthy else min(self.parities)

    def root_server(self) -> Any:
        """Return the cluster management server on the root Raft group's leader, or None."""
        for machine in self.metas():
            if machine.node is not None and machine.node.root_server.replica.leads:
                return machine.node.root_server
        return None

    # --- running

    async def start(self, name: str) -> None:
        machine = self.machines[name]
        mains = {"meta": self._meta, "storage": self._storage}
        await machine.start(self.nursery, mains[machine.role])

    async def start_outsider(self, machine: Machine) -> None:
        """Start a node that is no member, so that neither the supervisor nor the watch follows."""

        async def main(machine: Machine, life: Incarnation) -> None:
            kind = "meta_node.MetaNode" if machine.role == "meta" else "storage_node.StorageNode"
            life.node = life.process(machine, kind)
            async with trio.open_nursery() as nursery:
                await life.node.run(nursery)

        await machine.start(self.nursery, main)

    async def _meta(self, machine: Machine, life: Incarnation) -> None:
        node = life.process(machine, "meta_node.MetaNode")
        node.host.sender = FaultySender(self, machine, node.host.sender)
        self.watch.adopt(machine, node)
        life.node = node
        async with trio.open_nursery() as nursery:
            await node.run(nursery)

    async def _storage(self, machine: Machine, life: Incarnation) -> None:
        node = life.process(machine, "storage_node.StorageNode")
        life.node = node
        async with trio.open_nursery() as nursery:
            await node.run(nursery)

    async def client(self, machine: Machine, work: Any) -> None:
        """Start a client process, run a workload function in it, and wait for its exit."""

        async def main(_machine: Machine, life: Incarnation) -> None:
            node = life.process(machine, "client_node.ClientNode")
            async with trio.open_nursery() as nursery:
                files = await node.start(nursery)
                if machine.kernel_s:
                    files.attach(SlowKernel(machine.rng, machine.kernel_s))
                if hasattr(files, "lend_to"):  # older releases have no engine
                    FakeEngine(self, files)
                life.node = node
                await work(files, life)
                nursery.cancel_scope.cancel()

        life = await machine.start(self.nursery, main)
        await life.ended.wait()

    async def _supervise(self, machine: Machine) -> None:
        """Restart a simulated node whenever its process exits."""
        while True:
            assert machine.life is not None
            await machine.life.ended.wait()
            if machine.name not in self.machines:
                return
            if machine.excluded and all(n.name != machine.name for n in self.newest_map().nodes):
                return  # it was removed before it learned that it had left its groups
            early = machine.outdated and not self.level_raise_requested
            if machine.failures and (early or not machine.exit_explained):
                raise AssertionError(f"{machine.name} exited unexpectedly: {machine.failures[-1]}")
            await trio.sleep(machine.restart_s)
            while machine.name in self.held_down:  # noqa: ASYNC110 - polls other tasks
                await trio.sleep(0.2)
            if machine.name not in self.machines:
                return
            if machine.failures and machine.needs_rebuild:
                await self._rebuild(machine)
            elif machine.failures and machine.misses_disk:
                machine.replace_disk()
                self.trace.counts["disks replaced"] += 1
            elif machine.cloned and machine.excluded:  # its copy had taken over
                machine.notes.pop(EXCLUDED_NAME, None)
            elif machine.failures and machine.outdated:
                machine.version = self.version
                self.trace.counts["old software refused"] += 1
            machine.failures.clear()  # the fault that excused this exit may be over by the next
            await self.start(machine.name)

    async def _rebuild(self, machine: Machine) -> None:
        """Emulate `cfs node rebuild-meta`, retrying while it is refused."""
        while True:
            try:
                status = await self.operator.call("root.status", GetStatus())
                terms = starting_terms(status, machine.home.membership().node_id)
            except CfsError as error:
                self.trace.line(f"{machine.name} is not rebuilt yet: {error}")
                await trio.sleep(1.0)
                continue
            break
        machine.home.write_rebuilding(terms, begins_empty=True)
        machine.empty()
        self.trace.counts["metadata nodes rebuilt"] += 1

    # --- inspection

    def metas(self) -> list[Machine]:
        return [m for m in self.machines.values() if m.role == "meta"]

    def storages(self) -> list[Machine]:
        return [m for m in self.machines.values() if m.role == "storage"]

    def clients(self) -> list[Machine]:
        return [m for m in self.machines.values() if m.role == "client"]

    async def wait_healthy(self, limit_s: float) -> None:
        """Wait until every node is in service and every Raft group has voters and a leader."""
        with trio.fail_after(limit_s):
            while (why := self.unhealthy_reason()) is not None:
                self.waits_for = why
                await trio.sleep(0.2)

    def unhealthy_reason(self) -> str | None:
        """Describe why the cluster is not healthy yet; None if it is healthy."""
        shape = self.shape
        root = self.root()
        if root is None:
            return "a root leader"
        cluster_map = root._view.map
        states = {n.name: n.state for n in cluster_map.nodes}
        for machine in self.metas() + self.storages():
            if not machine.up:
                return f"{machine.name} to be started"
            if machine.swapped:
                return f"{machine.name} to refuse a disk that is not its own"
            if states.get(machine.name) != NodeState.IN:
                return f"{machine.name} is {states.get(machine.name)}"
        width = cluster_map.profile.total
        if shape.disks:  # the scenario decides when it expects stacks
            width = min(width, shape.storages)
        if any(len(members) < width for members in cluster_map.placement):
            return "placement"
        if (why := self._pending_data_work()) is not None:
            return why
        wanted = min(shape.metas, 5)
        for number in range(shape.shards + 1):
            if len(next(g for g in cluster_map.groups if g.group == number).voters) < min(
                wanted, 3
            ):
                return f"voters of group {number} in the map"
            replicas = [
                (m.node.host.node, m.node.host.groups[number])
                for m in self.metas()
                if m.node is not None and number in m.node.host.groups
            ]
            leaders = [g for _, g in replicas if g.is_leader and g.ready]
            if not leaders:
                return f"a leader of group {number}"
            leader = max(leaders, key=lambda g: g.term)
            placed = next(g for g in cluster_map.groups if g.group == number)
            if set(leader.config.voters) != set(placed.voters) or leader.config.learners:
                return f"members of group {number}"
            if not leader.machine.config_settled:
                return f"a settled membership of group {number}"
            for node, group in replicas:
                if node in placed.voters and group.applied < leader.commit:
                    return f"node {node} to catch up in group {number}"
        return None

    def _pending_data_work(self) -> str | None:
        """Describe unfinished disk rebuilds and running jobs; None if there are none."""
        leading = next(
            (m for m in self.metas() if m.node and m.node.root_server.replica.leads), None
        )
        if leading is None:
            return "a root leader"
        with inside(leading):
            return self._pending_repairs(leading.node.root_server)

    def _pending_repairs(self, server: Any) -> str | None:
        scheduler = server.storage.scheduler
        for record in server.replica.nodes():
            if record.node.role == Role.STORAGE and record.node.name in self.machines:
                report = scheduler.store_of(record.node.node_id)
                if not record.disks or report is None:
                    return f"the disks of {record.node.name}"
                if set(record.disks) - set(report.usable_disks) or lacks_fragments(record, report):
                    return f"the repair of {record.node.name}"
                if record.is_unconfirmed:
                    return f"the comparison of {record.node.name}"
        running = [job.kind for job in server.jobs.describe() if job.state == "running"]
        return f"the end of {running}" if running else None
