"""Measures a real root leader under simulated storage nodes and clients, idle and in repairs.

One metadata node runs in its own process. The others are tasks in this process, each with its own
TLS connection: storage nodes (`bench.synthetic`) send heartbeats, clients ask for free space as
often as a writing mount, and all follow the cluster map. There are no Raft followers and no file
operations. The failed node reports its share of a petabyte, but only `--segments` are rebuilt.

Before that, nodes report that they may have lost fragments, and their inventories are compared:
first one node, then more than the parity in one group, which also reads the shards' references.

Cores are CPU seconds per second of the slowed clock. Raise `--slowdown` until the busiest seconds
of copying reach the rate limit; otherwise this process is the bottleneck.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import multiprocessing
import random
import resource
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import trio
import trio.testing
from msgspec.structs import replace

from bench.synthetic import Stores, segment_id
from bench.usage import cpu_s, memory_mb
from cfs.cli.commands.up import free_port
from cfs.core import levels
from cfs.core.api import meta, root
from cfs.core.api.cluster import NodeState, Profile
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.errors import DeadlineExceeded, Retryable
from cfs.core.kv import MemoryStore
from cfs.core.meta import referenced
from cfs.core.root import commands, records
from cfs.core.root.machine import RootMachine
from cfs.fs.client.buffers.space import lifetime_factor
from cfs.fs.client.limits import Limits
from cfs.fs.membership import heartbeat
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import logs
from cfs.fs.node.meta_node import MetaNode
from cfs.fs.node.process import GC_THRESHOLDS
from cfs.fs.root.bootstrap import Plan, create_cluster
from cfs.fs.root.runtime.vault import Vault
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.pool import Pool
from cfs.net.rpc import Server
from cfs.net.system import SystemClock, SystemEntropy
from cfs.net.tls import TlsTransport

HOST = "127.0.0.1"
PROFILE = Profile(4, 2)
LEADER, VICTIM = 1, 2
GROUPS_PER_NODE = 20
CLIENTS_PER_CERTIFICATE = 100
RAW_BYTES = 10**15 * PROFILE.total // PROFILE.data
IDLE_S = 5
INTERVAL_S = 15
TIMEOUT_S = 600


def main():
    parser = argparse.ArgumentParser(prog="python -m bench.root_load", description=__doc__)
    parser.add_argument("--nodes", type=int, default=300, help="storage nodes, at least 7")
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--segments", type=int, default=60_000, help="segments to rebuild")
    parser.add_argument(
        "--node-rate", type=int, help="node_rate in MiB/s, instead of the default rates"
    )
    parser.add_argument("--references", type=int, default=1_000_000, help="segments in the shard")
    parser.add_argument("--slowdown", type=float, default=1, help="slow all timers, on a busy host")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    gc.set_threshold(*GC_THRESHOLDS)
    with tempfile.TemporaryDirectory() as directory:
        clock = trio.testing.MockClock(rate=1 / options.slowdown)
        trio.run(Driver(Path(directory, "meta"), options).run, clock=clock)


def serve_leader(directory, admissions, placement, options, references, ready):
    """Run the metadata node, and give it the members and placement of a large cluster."""
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)

    def list_references(_kv, start):
        """Stand in for the keys of one shard, which are those of the first segments."""
        first = int.from_bytes(start[8:] + b"\0", "big") or 1
        return (segment_id(1, n) for n in range(first, references + 1))

    referenced._segments = list_references  # noqa: SLF001

    async def serve():
        node = MetaNode(directory)
        logs.configure(node.process.configuration.log, directory)
        replica = node.root_server.replica
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run, nursery)
            while node.process.node_directory.genesis() is not None:  # noqa: ASYNC110 - a file
                await trio.sleep(0.1)
            group = replica.require()
            await group.raise_level(levels.newest())
            await replica.propose(commands.SetLevel(level=levels.newest()))
            await replica.propose(commands.IssueSessions())
            for command in admissions:
                (await group.propose(command))[1].unwrap()
            epoch = records.get_counters(replica.state).placement_epoch
            lists = tuple(enumerate(placement))
            await replica.propose(commands.Place(placement_epoch=epoch, lists=lists))
            await replica.propose(commands.MarkFullyEncoded(epoch=replica.degraded()))
            ready.set()

    trio.run(serve, clock=trio.testing.MockClock(rate=1 / options.slowdown))


class Sample(NamedTuple):
    """The counters at one time, or their increase during an interval."""

    seconds: float
    cpu_s: float
    answers: int
    gib: float

    def since(self, earlier):
        return Sample(*(b - a for a, b in zip(earlier, self, strict=True)))

    def __str__(self):
        return (
            f"{self.seconds:.1f} s, {self.answers / self.seconds:.0f} heartbeats and space "
            f"queries/s, {self.gib / self.seconds:.2f} GiB/s, {self.cpu_s / self.seconds:.2f} cores"
        )


class Member:
    """A simulated member's connection to the root leader."""

    def __init__(self, transport, port):
        self.epoch = self._newest = self.answers = 0
        self.scope = trio.CancelScope()
        self.pool = Pool(
            transport=transport,
            resolve=lambda _node: (HOST, port),
            epoch=lambda: self.epoch,
            on_epoch=self._on_epoch,
        )

    def _on_epoch(self, epoch):
        self._newest, self.epoch = epoch, self.epoch or epoch

    async def call(self, method, request):
        return (await self.pool.call(LEADER, method, request, timeout_s=30))[0]

    async def poll(self, method, request, period_s):
        """Repeat a request, and fetch the cluster map whenever a reply shows that it changed."""
        due = trio.current_time() + random.uniform(0, period_s)
        with self.scope:
            while True:
                await trio.sleep_until(due)
                due = max(due + period_s, trio.current_time())
                with contextlib.suppress(Retryable, DeadlineExceeded):
                    await self.call(method, request())
                    self.answers += 1
                    if (newest := self._newest) > self.epoch:
                        changes = root.GetMap(have_epoch=self.epoch, accepts_delta=True)
                        await self.call("root.map", changes)
                        self.epoch = newest


class Driver:
    """Creates the cluster, simulates its members and prints the root leader's load."""

    def __init__(self, directory, options):
        self.directory, self.options, self.port = directory, options, free_port()
        plan = Plan(
            cluster="load",
            node="meta",
            host=HOST,
            port=self.port,
            profile=PROFILE,
            placement_count=GROUPS_PER_NODE * options.nodes,
        )
        create_cluster(directory, plan, clock=SystemClock(), entropy=SystemEntropy())
        (directory / "cfs.toml").write_text('[log]\nlevel = "warning"\n')
        node_directory, state = NodeDirectory(directory), MemoryStore()
        RootMachine().apply(state, 1, node_directory.genesis()).unwrap()
        self.authority = Vault(node_directory.master_key(), SystemEntropy()).authority(state)
        self.operator = Member(TlsTransport(self.identity("admin", "operator")), self.port)
        self.stores = Stores(PROFILE)
        self.nodes, self.clients = {}, []
        self.lost_ms = Counter()

    def identity(self, role, name):
        key, now_s = new_key(), int(time.time())
        certificate = self.authority.issue(make_request(key), role=role, name=name, now_s=now_s)
        return Identity(key, certificate, self.authority.bundle)

    async def run(self):
        async with trio.open_nursery() as nursery:
            ids = range(VICTIM, VICTIM + self.options.nodes)
            admissions = [c for node_id in ids for c in await self.add_node(nursery, node_id)]
            self.placement = placement = even_placement(ids)
            self.stores.write(placement, VICTIM, self.options.segments)
            spawn = multiprocessing.get_context("spawn")
            ready = spawn.Event()
            last = int.from_bytes(max(self.stores.group_of)[8:], "big")
            references = min(self.options.references, last)
            arguments = self.directory, admissions, placement, self.options, references, ready
            self.leader = spawn.Process(target=serve_leader, args=arguments, daemon=True)
            self.leader.start()
            try:
                with trio.fail_after(TIMEOUT_S):
                    while not ready.is_set():
                        assert self.leader.is_alive()
                        await trio.sleep(0.1)
                    await self.connect(nursery)
                    await self.measure()
            finally:
                self.leader.kill()
                self.leader.join()
            nursery.cancel_scope.cancel()

    async def add_node(self, nursery, node_id):
        """Start a storage node's server, and return the commands that admit it."""
        name = f"s{node_id}"
        identity = self.identity("storage", name)
        transport = TlsTransport(identity)
        self.nodes[node_id] = Member(transport, self.port)
        server = Server(
            listener=await transport.listen(HOST, 0),
            handlers=self.stores.add(node_id).handlers,
            epoch=lambda: 0,
            on_epoch=lambda _epoch: None,
            refused=lambda _serial: False,
        )
        await nursery.start(server.run)
        token = {
            "token_id": name.encode(),
            "role": "storage",
            "serial": identity.subject.serial,
            "expires_ms": identity.subject.not_after_s * 1000,
            "now_ms": int(1000 * time.time()),
        }
        admit = commands.Admit(
            **token,
            key_digest=b"key",
            name=name,
            host=HOST,
            port=server.port,
            domain=name,
            weight=1.0,
        )
        return map(commands.encode, (commands.MintToken(**token), admit))

    async def connect(self, nursery):
        for number in range(self.options.clients):
            if number % CLIENTS_PER_CERTIFICATE == 0:
                transport = TlsTransport(self.identity("client", f"c{number}"))
            self.clients.append(Member(transport, self.port))
        for member in (self.operator, *self.nodes.values(), *self.clients):
            await nursery.start(member.pool.run)
            await member.call("root.space", meta.Empty())
        for node_id, member in self.nodes.items():
            beat = heartbeats(node_id, RAW_BYTES // len(self.nodes), self.lost_ms)
            nursery.start_soon(
                member.poll, "root.heartbeat", beat, heartbeat.period_s(len(self.nodes))
            )
        await self.until(lambda m: all(node.state == NodeState.IN for node in m.nodes))
        await trio.sleep(1)
        space = await self.operator.call("root.space", meta.Empty())
        period_s = Limits().space_age_s * lifetime_factor(space.free)
        for member in self.clients:
            nursery.start_soon(member.poll, "root.space", meta.Empty, period_s)
        gc.freeze()

    async def measure(self):
        if self.options.node_rate is not None:
            await self.admin("set", name="repair_rate", value=0)
            await self.admin("set", name="node_rate", value=self.options.node_rate << 20)
        group = next(members for members in self.placement if VICTIM in members)
        suspects = sorted(group)[: PROFILE.parity + 1]
        await self.compare("inventory of one node", suspects[:1])
        await self.compare(f"inventories of {len(suspects)} nodes", suspects)
        self.nodes[VICTIM].scope.cancel()
        await self.until(lambda m: m.node(VICTIM).state == NodeState.DOWN)
        await trio.sleep(1)
        async with self.phase("idle"):
            await trio.sleep(IDLE_S)
        async with self.phase("rebuild"):
            await self.admin("node_out", node=VICTIM)
            final = await self.until(
                lambda m: not m.moves and not any(VICTIM in members for members in m.placement)
            )
        assert self.stores.missing(final.placement) == 0
        received = self.stores.received
        print(f"{received.total() / 2**30:.0f} GiB rebuilt on {len(received)} nodes")

    async def compare(self, name, node_ids):
        """Let nodes report a possible loss, and wait until they are verified."""
        async with self.phase(name):
            self.lost_ms.update(node_ids)
            await trio.sleep(2 * heartbeat.period_s(len(self.nodes)))
            while (found := await self.admin("findings"))["unverified"]:  # noqa: ASYNC110 - a poll
                await trio.sleep(1)
        assert not found["findings"], found

    def sample(self):
        answers = sum(member.answers for member in (*self.nodes.values(), *self.clients))
        gib = self.stores.received.total() / 2**30
        return Sample(trio.current_time(), cpu_s(self.leader.pid), answers, gib)

    @contextlib.asynccontextmanager
    async def phase(self, name):
        """Print the average load during the block, and that of its most demanding intervals."""
        samples = [self.sample()]

        async def watch():
            while True:
                await trio.sleep(1)
                samples.append(self.sample())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            yield
            nursery.cancel_scope.cancel()
        peak_mb = memory_mb(self.leader.pid, "VmHWM")
        print(f"{name}: {self.sample().since(samples[0])}, peak {peak_mb:.0f} MB", flush=True)
        if spans := [b.since(a) for a, b in zip(samples, samples[INTERVAL_S:], strict=False)]:
            print(f"  fastest copying: {max(spans, key=lambda s: s.gib / s.seconds)}")
            print(f"  most CPU: {max(spans, key=lambda s: s.cpu_s / s.seconds)}")

    async def admin(self, command, **arguments):
        request = root.Admin(command=command, arguments=arguments)
        return (await self.operator.call("root.admin", request)).value

    async def until(self, condition):
        """Return the first cluster map that meets a condition."""
        epoch = 0
        while True:
            current = (await self.operator.call("root.map", root.GetMap(have_epoch=epoch))).map
            if current is not None:
                if condition(current):
                    return current
                epoch = current.epoch
            await trio.sleep(0.1)


def even_placement(node_ids):
    """Deal the nodes out to placement groups; the planner takes much longer for the same result."""
    rng, width, count = random.Random(1), PROFILE.total, GROUPS_PER_NODE * len(node_ids)
    placement = []
    while len(placement) < count:
        deck = rng.sample(node_ids, len(node_ids) // width * width)
        placement += [tuple(deck[at : at + width]) for at in range(0, len(deck), width)]
    return placement[:count]


def heartbeats(node_id, stored, lost_ms):
    """Return a function that builds the heartbeat of a half-full storage node."""
    disk = DiskStat(
        name="disk",
        disk_id=b"%16d" % node_id,
        device=str(node_id),
        size=2 * stored,
        free=stored,
        reserve=0,
    )
    stat = StoreStat(
        capacity=2 * stored, free=stored, stored=stored, allocated=stored, disks=(disk,)
    )
    return lambda: root.Heartbeat(
        node_id=node_id,
        epoch=1,
        started_ms=1,
        store=replace(stat, lost_ms=lost_ms[node_id]),
        now_ms=int(1000 * time.time()),
        newest=levels.newest(),
        level=levels.newest(),
    )


if __name__ == "__main__":
    main()
