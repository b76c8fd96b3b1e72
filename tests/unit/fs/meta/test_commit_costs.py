"""The task steps, frames and syncs of a commit, as listed in docs/design/metadata.md.

Three hosts run with their real log threads and RPC layers. The clock moves only when a test says
so, so no timer adds to a count.
"""

import collections
import contextlib
import contextvars
import threading
import time

import pytest
import trio
import trio.testing

from cfs.core.api import meta
from cfs.core.errors import Unavailable
from cfs.core.raft.settings import RaftSettings
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.log.lone_writer import LoneWriter
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.replicas import host as host_module
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.replicas.peers import PoolSender
from cfs.fs.meta.replicas.ticks import SPARES_S, TICK_S
from cfs.fs.meta.state.state import State
from cfs.net.memory import MemoryConnection, MemoryNetwork, MemoryTransport
from cfs.net.pool import Pool
from cfs.net.rpc import Server
from cfs.net.usage import Usage
from tests.unit.fs.meta.host_cluster import Counter, InlineThreads

NODES = (1, 2, 3)
CLIENT = 4
BATCH = RaftSettings().spare_entries
LONG_S = 120
PROCESS = contextvars.ContextVar("process", default=0)
EPOCHS = {"epoch": lambda: 0, "on_epoch": lambda _epoch: None}


class World(trio.abc.Instrument):
    """Three metadata nodes and a client, with what each of them has done."""

    def __init__(self, path):
        self.path = path
        self.clock = trio.testing.MockClock()
        self.network = MemoryNetwork()
        self.counts = collections.Counter()
        self.hosts = {}
        self.cut = set()
        self.disks = {node: threading.Event() for node in NODES}

    def before_task_step(self, task):
        self.counts[task.context.get(PROCESS), "steps"] += 1

    def task_spawned(self, task):
        self.counts[task.context.get(PROCESS), "tasks"] += 1

    def apply(self, kv, index, command):
        self.counts[PROCESS.get(), "executed"] += 1
        return Counter().apply(kv, index, command)

    def costs(self, *processes):
        kinds = ("steps", "tasks", "frames", "syncs")
        return {kind: sum(self.counts[p, kind] for p in processes) for kind in kinds}

    async def connect(self, process, role):
        PROCESS.set(process)
        transport = MemoryTransport(self.network, role=role, name=str(process))
        pool = Pool(transport=transport, resolve=lambda node: ("host", node), **EPOCHS)
        await self.nursery.start(pool.run)
        return transport, pool

    async def start_node(self, node, stack):
        transport, pool = await self.connect(node, "meta")
        log, usage = Wal(MemoryDirectory()), Usage()
        store = stack.enter_context(
            contextlib.closing(LmdbStore(self.path / str(node), sync=False))
        )
        host = self.hosts[node] = Host(
            node=node,
            log=log,
            state=State(store),
            machines=lambda _group: self,
            send=PoolSender(node=node, pool=pool),
            threads=InlineThreads(),
            seed=1,
            requests=lambda: usage.requests,
        )

        def commit(prepared):
            self.disks[node].wait(LONG_S)
            self.counts[node, "syncs"] += 1
            Wal.commit(log, prepared)

        def receive(context, request, payload):
            if not {node, request.sender} & self.cut:
                host.on_raft_messages(context, request, payload)

        async def change(_context, request, _payload):
            return meta.XattrReply(at=(await host.groups[1].propose(request.name))[0])

        log.commit = commit
        self.disks[node].set()
        await self.nursery.start(host.run)
        host.create(1, NODES)
        handlers = usage.wrap({"raft.messages": receive, "meta.getxattr": change})
        listener = await transport.listen("host", node)
        server = Server(listener=listener, handlers=handlers, refused=lambda _: False, **EPOCHS)
        await self.nursery.start(server.run)

    async def settle(self, seconds=0.0):
        """Move the clock, and wait until all tasks and all working disks are idle."""
        self.clock.jump(seconds)
        end = time.monotonic() + LONG_S
        await trio.testing.wait_all_tasks_blocked()
        while any(h.writer._in_flight and self.disks[n].is_set() for n, h in self.hosts.items()):
            assert time.monotonic() < end
            await trio.testing.wait_all_tasks_blocked(0.001)

    async def elect(self):
        for _ in range(100):
            await self.settle(TICK_S)
            ready = [n for n in NODES if n not in self.cut and self.group(n).ready]
            if ready:
                self.leader = ready[0]
                self.followers = [node for node in NODES if node != self.leader]
                return
        pytest.fail("no leader was elected")

    def group(self, node):
        return self.hosts[node].groups[1]

    async def change(self, command=b"key=value"):
        """Send a change, and return a list that receives its outcome."""
        replies = []
        request = meta.GetXattr(shard=0, session=0, ino=1, name=command)
        self.pool.start_call(self.leader, "meta.getxattr", request, replies.append, timeout_s=60)
        await self.settle()
        return replies

    async def changes(self, count):
        for _ in range(count):
            (reply,) = await self.change()
            reply.unwrap()


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a test after a series of changes, with two entries withheld."""
    world = World(tmp_path)
    send_now = MemoryConnection.send_now

    def counted(connection, part):
        world.counts[PROCESS.get() or CLIENT, "frames"] += 1
        return send_now(connection, part)

    async def main(test):
        with contextlib.ExitStack() as stack:
            async with trio.open_nursery() as world.nursery:
                for node in NODES:
                    await world.start_node(node, stack)
                _, world.pool = await world.connect(CLIENT, "client")
                await world.elect()
                await world.settle(TICK_S)
                await world.changes(1 + 3 * BATCH + 2)
                PROCESS.set(0)
                world.counts.clear()
                try:
                    await test(world)
                finally:
                    for disk in world.disks.values():
                        disk.set()
                world.nursery.cancel_scope.cancel()

    monkeypatch.setattr(MemoryConnection, "send_now", counted)
    monkeypatch.setattr(host_module, "WAIT_S", LONG_S)
    return lambda test: trio.run(main, test, clock=world.clock, instruments=[world])


def spare_and_needed(world):
    return sorted(world.followers, key=lambda node: world.group(node).last_index)


def test_the_costs_of_one_commit(run):
    async def test(world):
        spare, needed = spare_and_needed(world)
        await world.changes(1)
        assert world.costs(CLIENT) == {"steps": 1, "tasks": 0, "frames": 1, "syncs": 0}
        assert world.costs(world.leader) == {"steps": 4, "tasks": 0, "frames": 2, "syncs": 1}
        assert world.costs(needed) == {"steps": 1, "tasks": 0, "frames": 1, "syncs": 1}
        assert world.costs(spare) == {"steps": 0, "tasks": 0, "frames": 0, "syncs": 0}
        assert world.counts[world.leader, "executed"] == 1

    run(test)


def test_a_spare_syncs_once_for_a_batch_and_reuses_its_results(run):
    async def test(world):
        await world.changes(BATCH)
        total = BATCH + 1
        costs = world.costs(*world.followers)
        assert costs == {"steps": total, "tasks": 0, "frames": total, "syncs": total}
        assert all(world.counts[node, "executed"] <= 1 for node in world.followers)
        await world.settle(SPARES_S)
        assert len({world.group(node).last_index for node in NODES}) == 1

    run(test)


def test_a_large_entry_is_not_withheld(run):
    async def test(world):
        assert await world.change(b"key=" + bytes(RaftSettings().spare_bytes))
        assert len({world.group(node).last_index for node in NODES}) == 1

    run(test)


def test_a_spare_replaces_a_follower_whose_disk_hangs(run, monkeypatch):
    async def test(world):
        monkeypatch.setattr(host_module, "WAIT_S", 0.01)
        _, needed = spare_and_needed(world)
        world.disks[needed].clear()
        replies = await world.change()
        assert not replies
        await world.settle(SPARES_S)
        assert replies[0].unwrap()
        await world.changes(2)

    run(test)


def test_changes_that_arrive_together_share_their_syncs(run):
    async def test(world):
        for syncs in (2, 1, 1):  # the first change still takes its writer to be alone
            world.counts.clear()
            for _ in range(8):
                world.nursery.start_soon(world.group(world.leader).propose, b"key=value")
            await world.settle()
            assert world.counts[world.leader, "syncs"] == syncs

    run(test)


def test_an_entry_that_was_executed_ahead_but_never_committed_leaves_no_trace(run):
    async def test(world):
        old = world.leader
        world.cut.add(old)
        replies = await world.change(b"lost=1")
        assert world.counts[old, "executed"] == 1
        assert world.group(old).state.get(b"lost") is None
        await world.elect()
        assert await world.change(b"kept=" + bytes(40_000))  # too large for a shared write set
        world.cut.clear()
        for _ in range(20):
            await world.settle(TICK_S)
        assert isinstance(replies[0].error, Unavailable)
        assert world.group(old).state.get(b"lost") is None
        assert len({world.group(node).digest for node in NODES}) == 1

    run(test)


@pytest.mark.parametrize(
    ("writer", "requests", "overlaps", "is_alone"),
    [(1, 1, False, True), (2, 1, False, False), (1, 2, False, False), (1, 1, True, False)],
)
def test_any_other_work_keeps_the_loop_from_blocking(writer, requests, overlaps, is_alone):
    lone_writer = LoneWriter(iter((1, 2, 3, 3 + requests)).__next__)
    for _ in range(3):
        lone_writer.note(1)
    lone_writer.note(writer, overlaps=overlaps)
    assert lone_writer.is_alone(writer) == is_alone
