"""An in-process test cluster: two real metadata services over shared state.

The two `MetaService`s alternate as leader, and one shared store replaces Raft. Messages are encoded
and decoded in both directions. `World` injects faults: lost replies, unresponsive nodes and
partitioned clients. The cluster is at the newest feature level, unless `run` is given another.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import outcome
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.api.journal import Collected
from cfs.core.api.locking import LOCK_GRACE_S, SILENT_SESSION_S
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import BY_NAME, META_COLLECT
from cfs.core.api.snapshots import GetSnapshotsReply, Snapshot
from cfs.core.api.store import StoreStat
from cfs.core.api.volumes import DEFAULT_SCOPE
from cfs.core.errors import CfsError, DeadlineExceeded, NotLeader, Unavailable, from_wire
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands
from cfs.core.meta.shard import Shard
from cfs.core.place.capacity import Capacity
from cfs.core.raft.message import Config
from cfs.fs.client.files import Files
from cfs.fs.client.limits import Limits
from cfs.fs.data.native_reader import Fetch
from cfs.fs.meta.service import MetaService
from cfs.fs.meta.shard import quota_share
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.transactions.leaders import Leaders
from cfs.net.handlers import Context
from tests.system.cluster import full

CHUNK = 65_536
SEEDS = full(3, 1)


class Clock:
    def __init__(self) -> None:
        self.last = 1_700_000_000 * 10**9

    def time_ns(self) -> int:
        now = 1_700_000_000 * 10**9 + int(trio.current_time() * 1e9)
        self.last = max(self.last + 1, now)
        return self.last


class State(MemoryStore):
    applied = 0

    def query(self, function):
        return function(self)


class SharedGroup:
    """The state of one shard that Raft would replicate."""

    def __init__(self, group: int, level: int = levels.newest()) -> None:
        self.group = group
        self.state = State()
        self.machine = Shard(0, group - 1)
        self.leader: int | None = 1
        self.term = 1
        self.level = level
        self.commit_s = 0.001


class Group:
    """A fake Raft replica of a metadata shard, on one test node."""

    journals = SimpleNamespace(end_grants=lambda: None, by_serial=dict)
    removed = False

    def __init__(self, node: int, shared: SharedGroup) -> None:
        self.node = node
        self.shared = shared
        self.group = shared.group
        self.config = Config(voters=(node,))
        """All replicas share their state, so a new leader collects journals only from itself."""
        self.watchers: list[Callable[[Any], None]] = []

    state = property(lambda self: self.shared.state)
    applied = property(lambda self: self.shared.state.applied)
    term = property(lambda self: self.shared.term)
    level = property(lambda self: self.shared.level)
    leader = property(lambda self: self.shared.leader)
    is_leader = property(lambda self: self.shared.leader == self.node)
    ready = is_leader
    others_over_s = property(lambda _self: trio.current_time())

    def readable(self) -> bool:
        return self.is_leader

    async def changed(self) -> None:
        await trio.sleep(0.1)  # tests assign the fields, which announces nothing

    async def read_barrier(self) -> None:
        await trio.lowlevel.checkpoint()
        if not self.is_leader:
            raise NotLeader("moved", leader=self.leader)

    async def propose(self, command: bytes) -> tuple[int, Any]:
        if not self.is_leader:
            raise NotLeader("moved", leader=self.leader)
        await trio.sleep(self.shared.commit_s)
        if not self.is_leader:
            raise Unavailable("moved while proposing")
        state = self.shared.state
        state.applied += 1
        return state.applied, self.shared.machine.apply(state, state.applied, command)

    async def raise_level(self, level: int) -> None:
        self.shared.level = max(self.shared.level, level)

    def collect(self, _context: Context, _request: Any, _payload: Any) -> Collected:
        return Collected(records=tuple(self.journals.by_serial().values()), doubtful=False)

    def watch(self, callback: Callable[[Any], None]) -> None:
        self.watchers.append(callback)


class Host:
    def __init__(self, groups: dict[int, Group]) -> None:
        self.groups = groups


class View:
    def __init__(self, cluster: ClusterMap) -> None:
        self.map = cluster

    async def refresh(self) -> None:
        await trio.lowlevel.checkpoint()


class Peer:
    """A fake client connection, as the metadata service sees it."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.role = Role.CLIENT
        self.newest = levels.newest()
        self.scope = world.scope
        self.closed = trio.Event()
        self.serial = 1
        self.hung_up_at = math.inf
        self.trickled_at = -math.inf
        self.files: Files | None = None

    async def call(self, method: str, request: Any, *, timeout_s: float) -> Any:
        assert method == "client.recall"
        assert self.files is not None
        self.world.log.append((method, self.name, request))
        await trio.sleep(0.0005)
        if self.name in self.world.cut:
            raise Unavailable("cut off")
        gate = self.world.hold_recall
        if gate is not None:
            await gate.wait()
        with trio.move_on_after(timeout_s):
            reply = await self.files.on_recall(None, recode(type(request), request), b"")
            return recode(BY_NAME[method].reply, reply), b""
        raise DeadlineExceeded("recall")


class Pool:
    """A fake connection pool that injects faults into a client's calls."""

    def __init__(self, world: World, peer: Peer) -> None:
        self.world = world
        self.peer = peer

    def start_call(self, _node: int, _method: str, _record: Any, on_reply: Any, **_: Any) -> None:
        on_reply(outcome.Error(Unavailable("these replicas keep no journals: commit")))

    async def call(
        self, node: int, method: str, request: Any, payload: Any = b"", *, timeout_s: float
    ) -> tuple[Any, Any]:
        world = self.world
        world.log.append((method, self.peer.name, request))
        await trio.sleep(0.0005)
        if node in world.silent or self.peer.name in world.cut:
            await trio.sleep(timeout_s)
            raise DeadlineExceeded(f"node {node}")
        row = BY_NAME[method]
        with trio.move_on_after(timeout_s):
            try:
                await trio.sleep(world.call_delay(method, request) if world.call_delay else 0)
                reply = await world.serve(node, method, recode(row.request, request), self.peer)
            except CfsError as error:
                raise from_wire(
                    msgspec.msgpack.decode(msgspec.msgpack.encode(error.to_wire()))
                ) from None
            if world.lose and world.lose[0](method, request):
                world.lose.pop(0)
                raise Unavailable("the reply was lost")
            await trio.sleep(world.reply_delay(method, request) if world.reply_delay else 0)
            return recode(row.reply, reply), b""
        raise DeadlineExceeded(f"node {node}")


def recode(kind: Any, value: Any) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)


class Data:
    """A fake uploader and fetcher that store chunks in a dict."""

    def __init__(self) -> None:
        self.chunks: dict[bytes, bytes] = {}
        self.fail: list[CfsError] = []
        self.count = 0
        self.session = 900
        self.fail_reads: list[bool] = []
        self.prefetched = self.started_bytes = self._sent_bytes = 0

    def has_key(self, volume: int) -> bool:
        return True

    async def write(
        self, runs: Any, *, avoid: Any = (), storage_class: str = "", volume: int = 0
    ) -> list[list[Extent]]:
        await trio.sleep(0.002)
        if self.fail:
            raise self.fail.pop(0)
        out = []
        for run in runs:
            data = bytes(run.data)
            out.append(
                [
                    self._store(run.offset + at, data[at : at + CHUNK])
                    for at in range(0, len(data), CHUNK)
                ]
            )
        return out

    async def stream(
        self, feed: Any, *, avoid: Any = (), storage_class: str = "", volume: int = 0
    ) -> None:
        rest, offset = b"", feed.offset
        while (part := await feed.next()) is not None:
            rest += bytes(part.slab[part.start : part.stop])
            await trio.sleep(0.002)
            if self.fail:
                raise self.fail.pop(0)
            stop = len(rest) - len(rest) % CHUNK
            for at in range(0, stop, CHUNK):
                feed.on_durable([self._store(offset + at, rest[at : at + CHUNK])])
            rest, offset = rest[stop:], offset + stop
        if rest and feed.whole:
            feed.on_durable([self._store(offset, rest)])

    def sent_bytes(self) -> int:
        return self._sent_bytes

    def progress(self) -> dict[str, bool]:
        return {"": False} if self.fail else {}

    def spare(self, nodes: Any) -> None:
        pass

    def _store(self, offset: int, piece: bytes) -> Extent:
        self.count += 1
        chunk_id = self.count.to_bytes(32, "big")
        self.chunks[chunk_id] = piece
        self._sent_bytes += len(piece)
        segment = self.session.to_bytes(8, "big") + self.count.to_bytes(8, "big")
        return Extent(
            offset=offset,
            length=len(piece),
            kind=ExtentKind.CHUNK,
            chunk_id=chunk_id,
            raw=len(piece),
            key_version=1,
            segment=segment,
            data=2,
            parity=1,
            segment_length=len(piece),
            at=0,
            stored=len(piece),
        )

    def inline(self, offset: int, data: bytes, volume: int = 0) -> Extent:
        self.count += 1
        return Extent(
            offset=offset,
            length=len(data),
            kind=ExtentKind.INLINE,
            chunk_id=self.count.to_bytes(32, "big"),
            raw=len(data),
            key_version=1,
            stored=len(data),
            inline=bytes(data),
        )

    def forget(self, segments: Any) -> None:
        pass

    async def read(self, extents: Any, offset: int, length: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return self.cached(extents, offset, length)

    def cached(self, extents: Any, offset: int, length: int) -> bytes:
        out = bytearray()
        for e in extents:
            low, high = max(offset, e.offset), min(offset + length, e.offset + e.length)
            if low >= high:
                continue
            assert low == offset + len(out), "a gap"
            if e.kind == ExtentKind.HOLE:
                out += bytes(high - low)
            else:
                plain = e.inline if e.kind == ExtentKind.INLINE else self.chunks[e.chunk_id]
                assert len(plain) == e.raw, (e, plain)
                start = e.skip + low - e.offset
                out += plain[start : start + high - low]
        assert len(out) == length, (len(out), length, extents)
        return bytes(out)

    def start_read(self, extents: Any, offset: int, into: memoryview) -> Fetch | None:
        """Fill a buffer a little later, as the engine does, or spoil it if `fail_reads` says so."""
        if any(extent.kind != ExtentKind.CHUNK for extent in extents):
            return None
        fetch, fails = Fetch(), bool(self.fail_reads) and self.fail_reads.pop(0)

        async def fill() -> None:
            await trio.sleep(0.002)
            into[:] = b"?" * len(into) if fails else self.cached(extents, offset, len(into))
            fetch.plains = None if fails else []
            fetch.done.set()

        self.started_bytes += len(into)
        trio.lowlevel.spawn_system_task(fill)
        return fetch

    disk = None
    cache_bytes_max = 64 << 20

    async def warm_up(self, extents: Any) -> tuple[int, int]:
        raise AssertionError(f"no disk cache for {extents}")

    async def prefetch(self, extents: Any) -> None:
        self.prefetched += sum(e.length for e in extents)


class SlowKernel:
    """A fake kernel whose cache invalidations are slow, as they are when pages are locked."""

    async def invalidate(self, ino: int) -> None:
        await trio.sleep(0.003 * (ino % 3))

    async def drop_attributes(self, inos: Any) -> None:
        await trio.sleep(0.0001)

    async def let_go(self, inos: Any) -> None:
        await trio.sleep(0.0001 * len(inos))


STORES = (11, 12, 13)


class World:
    scope = DEFAULT_SCOPE
    """The scope of the clients that connect next."""

    def __init__(self, clock: Any = None, level: int = levels.newest()) -> None:
        self.clock = clock or Clock()
        self.shared = SharedGroup(1, level)
        self.disks_full = False
        self.lock_grace_s = LOCK_GRACE_S
        self.silent_session_s = SILENT_SESSION_S
        self.groups = {n: Group(n, self.shared) for n in (1, 2)}
        self.services = {
            n: MetaService(
                host=Host({1: g}),
                clock=self.clock,
                shard_count=lambda: 1,
                level=lambda: self.map.level,
                lock_grace_s=lambda: self.lock_grace_s,
                silent_session_s=lambda: self.silent_session_s,
                is_full=lambda _group: self.disks_full,
            )
            for n, g in self.groups.items()
        }
        for n, service in self.services.items():
            handlers = {**service.handlers, META_COLLECT: self.groups[n].collect}
            service.transactions.leaders = Leaders(
                node=n, pool=None, cluster_map=lambda: None, handlers=handlers
            )
        nodes = tuple(
            Node(
                node_id=n,
                name=f"{role}{n}",
                role=role,
                host="",
                port=0,
                domain=f"d{n}",
                state=NodeState.IN,
            )
            for n, role in ((1, Role.META), (2, Role.META), *((n, Role.STORAGE) for n in STORES))
        )
        self.map = ClusterMap(
            epoch=1,
            cluster_id=b"",
            name="t",
            site=0,
            shard_count=1,
            profile=Profile(data=2, parity=1),
            key_version=1,
            nodes=nodes,
            groups=(ShardPlacement(group=0, voters=(1,)), ShardPlacement(group=1, voters=(1, 2))),
            placement=(STORES,),
            level=level,
        )
        self.data = Data()
        self.free = 1 << 34
        self.sessions = 0
        self.snapshots: tuple[Snapshot, ...] = ()
        self.silent: set[int] = set()
        self.cut: set[str] = set()
        self.clients: dict[str, Files] = {}
        self.lose: list[Callable[[str, Any], bool]] = []
        self.call_delay: Callable[[str, Any], float] | None = None
        self.reply_delay: Callable[[str, Any], float] | None = None
        self.hold_recall: trio.Event | None = None
        self.log: list[tuple[str, str, Any]] = []
        self.nursery: trio.Nursery

    def raise_level(self, level: int = levels.newest()) -> None:
        """Raise the feature level of the cluster and all its clients."""
        self.map = msgspec.structs.replace(self.map, level=level)
        for files in self.clients.values():
            files.client.router._view.map = self.map

    async def serve(self, node: int, method: str, request: Any, peer: Peer) -> Any:
        if method == "root.session":
            self.sessions += 1
            return root.NewSessionReply(session=self.sessions)
        if method == "root.status":
            return self._status()
        if method == "root.space":
            status = self._status()
            return Capacity().measure(status.map, status.nodes, status.inodes)
        if method == "root.snapshots":
            return GetSnapshotsReply(snapshots=self.snapshots)
        handler = self.services[node].handlers[method]
        context = Context(peer=peer, method=method, deadline=None, epoch=1)
        reply = handler(context, request, b"")
        return await reply if hasattr(reply, "__await__") else reply

    def _status(self) -> root.Status:
        beat = root.Heartbeat(
            node_id=0, epoch=1, started_ms=0, store=StoreStat(capacity=1 << 35, free=self.free)
        )
        nodes = tuple(
            root.NodeStatus(
                node_id=n,
                name="",
                role="storage",
                address="",
                state="in",
                seen_ms_ago=1,
                heartbeat=beat,
            )
            for n in STORES
        )
        return root.Status(
            map=self.map,
            leader=1,
            nodes=nodes,
            logical_bytes=0,
            inodes=7,
            inline_bytes=0,
            health="ok",
        )

    def lead(self, node: int | None) -> None:
        """Make `node` the shard leader; None leaves the shard without one."""
        self.shared.leader = node
        self.shared.term += 1
        for group in self.groups.values():
            for watcher in group.watchers:
                watcher(group)

    async def client(
        self, name: str, session: int | None = None, role: Role = Role.CLIENT, **limits: Any
    ) -> Files:
        peer = Peer(self, name)
        peer.role = role
        files = Files(
            pool=Pool(self, peer),
            view=View(self.map),
            uploader=self.data,
            fetcher=self.data,
            clock=self.clock,
            name=name,
            limits=Limits(**limits),
        )
        peer.files = self.clients[name] = files
        files.attach(SlowKernel())
        await files.start(self.nursery, session=session)
        return files

    def calls(self, method: str, client: str | None = None) -> int:
        return sum(1 for m, c, _ in self.log if m == method and client in {None, c})


def reclaim_at_once(monkeypatch: Any) -> None:
    """Make the shard reclaim a file with its last link, as it does under a quota."""
    monkeypatch.setattr(quota_share.QuotaShares, "version", 1)
    monkeypatch.setattr(quota_share.needs, "lacking", lambda *_: ())
    monkeypatch.setattr(ShardLeader, "may_linger", lambda *_: False)


@contextlib.asynccontextmanager
async def open_world(clock: Any = None, level: int = levels.newest()) -> AsyncIterator[World]:
    world = World(clock, level)
    async with trio.open_nursery() as nursery:
        world.nursery = nursery
        for service in world.services.values():
            await nursery.start(service.run)
        await trio.sleep(0.01)
        init = commands.Batch(world.clock.time_ns(), (commands.InitShard(root=True),))
        await world.groups[1].propose(commands.encode_batch(init))
        yield world
        nursery.cancel_scope.cancel()


def run(scenario: Callable[[World], Any], seeds: int = SEEDS, level: int = levels.newest()) -> None:
    """Run an async test on virtual time, repeating it with differently seeded task orders."""
    before = trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    try:
        for seed in range(seeds):
            trio._core._run._r.seed(seed)
            _run_once(scenario, level)
    finally:
        trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = before


def _run_once(scenario: Callable[[World], Any], level: int) -> None:
    async def main() -> None:
        with trio.fail_after(600):
            async with open_world(level=level) as world:
                await scenario(world)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
