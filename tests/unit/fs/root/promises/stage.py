"""The real control plane of a root leader, with scripted nodes and shards, on virtual time."""

from __future__ import annotations

import dataclasses
import itertools
import random
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, patch

import msgspec
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from bench.synthetic import Stores
from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.cluster import Profile
from cfs.core.api.methods import InternalReply
from cfs.core.api.root import GroupLoad, Heartbeat
from cfs.core.api.session import SilentSessions
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.errors import Unavailable
from cfs.core.meta.referenced import ReferencedPage
from cfs.core.meta.results import BatchResult
from cfs.core.root import commands
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.view import ClusterView
from cfs.fs.root import bootstrap
from cfs.fs.root.server import RootServer
from cfs.fs.root.storage.segments.relocator import DataPath
from cfs.net.workers import Workers
from tests.unit.fs.root.fakes import NOW_NS, FakeCalls, FakeHost, InlineThreads, SeededEntropy, peer

GIB = 1 << 30
DAY_S = 86_400
WITHIN_S = 90
"""The virtual time in which a line must appear, and in which it must end."""
WORKERS = ("nodes", "placement", "jobs", "repair-scheduler", "weights")
"""The workers that always run. The others cost time, or would need other metadata nodes."""


def disk(name, gib=100, *, used=0.0, **fields):
    stored = int(gib * used * GIB)
    values = {"device": name, "size": gib * GIB, "free": gib * GIB - stored, "stored": stored}
    return DiskStat(name=name, disk_id=name.encode(), reserve=0, **values | fields)


@dataclasses.dataclass
class Node:
    """The contents of a node's heartbeats."""

    node_id: int
    role: str
    disks: list[DiskStat]
    running: bool = True
    ahead_ms: int = 0
    beat: dict = dataclasses.field(default_factory=dict)
    store: dict = dataclasses.field(default_factory=dict)
    replicas: dict = dataclasses.field(default_factory=dict)


class Shards:
    """Shards that hold no file."""

    def __init__(self):
        self.silent = False
        self.totals = {}
        self.maybe_older = {}
        self.certificates = ()
        self.connected = ()

    async def call(self, _group, method, _request, **_options):
        await trio.lowlevel.checkpoint()
        if self.silent:
            raise Unavailable("the shard has no leader")
        if method == "meta.statfs":
            return meta.StatFsReply(inodes=1, logical_bytes=0, inline_bytes=0, **self.totals)
        if method == "meta.silent":
            return SilentSessions(
                sessions=(),
                maybe_older=self.maybe_older,
                certificates=self.certificates,
                connected=self.connected,
            )
        page = ReferencedPage(segments={}, keys_read=0, resume=b"")
        return InternalReply(result=msgspec.msgpack.encode(page))

    async def command(self, _group, _command, **_options):
        return BatchResult(left=False)


class Stage(FakeCalls):
    """A cluster with the metadata nodes m1, m2, ... and the storage nodes s1, s2, ...

    `machines` has the sizes in GiB of each storage node's disks.
    """

    def __init__(self, path, *, machines=((100,),) * 4, profile=(2, 1), metas=3, level=0):
        super().__init__()
        self._machines, self._metas, self._serials = machines, metas, itertools.count(1)
        self.nodes = {"m1": Node(1, "meta", [])}
        self.leap_ms = 0
        self.is_slow = False
        """Whether the storage nodes' answers wait, so that no job can end."""
        self.shards, self._stores = Shards(), Stores(Profile(*profile))
        plan = bootstrap.Plan(
            cluster="test",
            node="m1",
            host="m1",
            port=7001,
            profile=Profile(*profile),
            shard_count=1,
            placement_count=8,
            level=level or levels.newest(),
        )
        entropy, host = SeededEntropy(), FakeHost(1)
        member = bootstrap.create_cluster(path, plan, clock=self, entropy=entropy)
        directory = NodeDirectory(path)
        bootstrap.start_groups(host, directory)
        self.view = ClusterView(directory.load_map(), node_id=1, clock=self)
        self.server = RootServer(
            node_directory=directory,
            member=member,
            host=host,
            view=self.view,
            calls=self,
            shards=self.shards,
            clock=self,
            entropy=entropy,
            threads=InlineThreads(),
            workers=Workers("m1"),
            data=DataPath(MagicMock(), MagicMock(), AsyncMock(), None),
            connect=MagicMock(),
            links=MagicMock(forget=AsyncMock()),
        )
        self.replica = self.server.replica

    async def start(self, nursery, workers):
        """Create the cluster, and let a client use it."""
        self.nursery, runtime = nursery, self.server.run.__self__
        runtime._features = [
            dataclasses.replace(f, workers=[d for d in f.workers if d.worker.name in workers])
            for f in runtime._features
        ]
        await nursery.start(self.server.run)
        await trio.sleep(0.1)
        for number in range(2, self._metas + 1):
            await self.add(f"m{number}")
        for number, sizes in enumerate(self._machines, 1):
            await self.add(f"s{number}", *sizes)
        nursery.start_soon(self._send_heartbeats)
        await trio.sleep(2.1)  # so that a story never acts at the instant of a heartbeat
        await self.replica.propose(commands.IssueSessions())

    def time_ns(self):
        return NOW_NS + round(trio.current_time() * 1e9) + self.leap_ms * 10**6

    def skip(self, seconds):
        """Let time pass without running anything."""
        trio.lowlevel.current_clock().jump(seconds)

    async def call(self, node, method, request, payload=b"", *, timeout_s):
        while self.is_slow:  # noqa: ASYNC110 - a story changes it
            await trio.sleep(0.5)
        return await super().call(node, method, request, payload, timeout_s=timeout_s)

    async def add(self, name, *sizes, domain=""):
        """Let a node join. It is a storage node if it has disks."""
        role, serial, now_ms = "storage" if sizes else "meta", next(self._serials), self.now_ms
        common = {"token_id": name.encode(), "role": role, "serial": serial, "now_ms": now_ms}
        common["expires_ms"] = now_ms + 1000 * 365 * DAY_S
        await self.replica.propose(commands.MintToken(**common))
        node_id = await self.replica.propose(
            commands.Admit(
                **common,
                key_digest=b"k",
                name=name,
                host=name,
                port=7,
                domain=domain or name,
                weight=1.0,
            )
        )
        disks = [disk(f"/{name}/{number}", gib) for number, gib in enumerate(sizes, 1)]
        self.handlers[node_id] = self._stores.add(node_id).handlers
        self.nodes[name] = Node(node_id, role, disks)
        return self.nodes[name]

    @property
    def now_ms(self):
        return self.time_ns() // 10**6

    async def admin(self, command, /, **arguments):
        return await self.server.admin.run(command, arguments, by="ann")

    async def rpc(self, method, request, role="admin", name="ann"):
        context = SimpleNamespace(peer=peer(role, name), method=method, deadline=None, epoch=0)
        reply = self.server.handlers[method](context, request, b"")
        return reply if isinstance(reply, msgspec.Struct) else await reply

    async def stop(self, *names):
        """Stop nodes, and wait until they are down."""
        for name in names:
            self.nodes[name].running = False
        await trio.sleep(4)

    def resume(self, *names):
        for name in names:
            self.nodes[name].running = True

    def change_disk(self, name, number=0, **fields):
        disks = self.nodes[name].disks
        disks[number] = replace(disks[number], **fields)

    def fill(self, share):
        """Make every disk so full."""
        for node in self.nodes.values():
            node.disks = [disk(d.name, d.size // GIB, used=share) for d in node.disks]

    async def lines(self, *kinds):
        """Return the status's lines of some kinds, or of all, by kind."""
        status, found = await self.server.status.build(), {}
        for kind, line in zip(status.problem_kinds, status.problems, strict=True):
            if kind in kinds or not kinds:
                found[kind] = f"{found.get(kind, '')}{line}\n"
        return found

    async def until(self, kinds, expected):
        """Wait until exactly the `expected` ones of some kinds are reported."""
        for _ in range(WITHIN_S):
            if (lines := await self.lines(*kinds)).keys() == set(expected):
                return lines
            await trio.sleep(1)
        jobs = [(job.kind, job.state, job.last_error) for job in self.server.jobs.describe()]
        raise AssertionError(f"expected {expected} of {kinds}: {await self.lines()}, {jobs}")

    async def _send_heartbeats(self):
        while True:
            for name, node in list(self.nodes.items()):
                if node.running and self.view.node(node.node_id):
                    await self.rpc("root.heartbeat", self._heartbeat(node), node.role, name)
            await trio.sleep(1)

    def _heartbeat(self, node):
        load = {"term": 1, "leader": 1, "applied": 9, "committed": 9, "last": 9}
        load |= {"role": "leader" if node.node_id == 1 else "follower", **node.replicas}
        groups = (g.group for g in self.view.map.groups if node.node_id in g.voters + g.learners)
        fields = {"version": "1.2.0", "newest": levels.newest(), "level": self.view.map.level}
        store = StoreStat(disks=tuple(node.disks), stored=sum(d.stored for d in node.disks))
        return Heartbeat(
            node_id=node.node_id,
            epoch=self.view.epoch,
            started_ms=1,
            now_ms=self.now_ms + node.ahead_ms,
            groups=tuple(GroupLoad(group=group, **load) for group in groups),
            store=replace(store, **node.store) if node.disks else None,
            **fields | node.beat,
        )


def staged(*, workers=(), **layout):
    """Turn an async function of a `Stage` into a test."""

    def decorate(scenario):
        async def main(path):
            async with trio.open_nursery() as nursery:
                stage = Stage(path, **layout)
                await stage.start(nursery, (*WORKERS, *workers))
                await scenario(stage)
                nursery.cancel_scope.cancel()

        def test(tmp_path):
            order = {"_ALLOW_DETERMINISTIC_SCHEDULING": True, "_r": random.Random(1)}
            with patch.multiple(trio._core._run, **order):
                trio.run(main, tmp_path / "m1", clock=MockClock(autojump_threshold=0))

        return test

    return decorate


def promise(*kinds, **options):
    """Turn a story into a test that it raises and ends these kinds of problems."""

    def decorate(story):
        async def scenario(stage):
            steps = story(stage)
            advice = await anext(steps)
            await stage.until(kinds, kinds)
            await trio.sleep(1)
            lines = await stage.lines(*kinds)
            assert lines.keys() == set(kinds), "a line has ended before its cause"
            assert advice in "".join(lines.values())
            assert await anext(steps, None) is None, "a story yields once"
            await stage.until(kinds, ())

        return staged(**options)(scenario)

    return decorate
