"""Three Raft hosts in one process: in-memory links that can be cut, disks that outlive a host."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple

import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.methods import RaftMessages, SnapshotChunk
from cfs.core.errors import CfsError, Unavailable
from cfs.core.kv import Writer
from cfs.core.raft.settings import RaftSettings
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.disk.port import Directory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.log.wal import SEGMENT_BYTES, Wal
from cfs.fs.meta.replicas.host import Group, Host
from cfs.fs.meta.state.state import State

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")

FAST = RaftSettings(
    heartbeat_ms=60,
    election_ms_min=250,
    election_ms_max=500,
    lease_margin_ms=60,
    log_bytes_max=64 << 10,
)


class InlineThreads:
    """A fake thread pool that runs calls inline, for tests on virtual time."""

    async def run(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        await trio.lowlevel.checkpoint()
        return function(*args)


def run_virtually(main: Callable[[], Any], monkeypatch: Any) -> None:
    """Run Raft hosts on virtual time, without syncing their state; they need `inline_log`."""
    monkeypatch.setitem(globals(), "TrioThreads", InlineThreads)
    monkeypatch.setitem(globals(), "LmdbStore", functools.partial(LmdbStore, sync=False))
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def until(condition: Callable[[], bool], seconds: float = 8) -> None:
    """Poll until `condition()` is true; fail after `seconds`."""
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await trio.sleep(0.005)


class TrioThreads:
    """A thread pool implemented with `trio.to_thread`."""

    async def run(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        return await trio.to_thread.run_sync(function, *args)


class Counter:
    """A test state machine: `key=value` puts, `-key` deletes, `?=` counts the keys."""

    def apply(self, kv: Writer, index: int, command: bytes) -> Any:
        if command == b"boom":
            kv.put(b"half", b"done")
            raise RuntimeError("a bug")
        if command.startswith(b"-"):
            kv.delete(command[1:])
        else:
            key, _, value = command.partition(b"=")
            kv.put(key, value)
        return index, sum(1 for _ in kv.scan(b"", b"\xff")) if command == b"?=" else None


class Node:
    """A test node that hosts Raft replicas, with its disk."""

    def __init__(self, cluster: Cluster, node: int, path: Path, directory: Directory) -> None:
        self.cluster = cluster
        self.node = node
        self.path = path
        self.directory = directory
        self.host: Host | None = None
        self.scope = trio.CancelScope()
        self.failure: BaseException | None = None
        self.ended = trio.Event()

    async def start(self, nursery: trio.Nursery, settings: RaftSettings = FAST, **wal: Any) -> Host:
        store = LmdbStore(self.path)
        log = Wal(self.directory, **wal)
        self.host = Host(
            node=self.node,
            log=log,
            state=State(store),
            machines=lambda _group: Counter(),
            send=self,
            threads=TrioThreads(),
            seed=self.cluster.seed,
            settings=settings,
            inline_log=self.cluster.inline_log,
        )
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        await nursery.start(self._run, self.host, store, log)
        return self.host

    async def _run(self, host: Host, store: LmdbStore, log: Wal, *, task_status: Any) -> None:
        try:
            with self.scope:
                await host.run(task_status=task_status)
        except Exception as error:  # noqa: BLE001 - tests inspect the failure
            self.failure = error
        finally:
            self.host = None
            store.close()
            log.close()
            self.ended.set()

    async def stop(self) -> None:
        self.scope.cancel()
        await self.ended.wait()

    def send(self, node: int, messages: list[bytes], outcomes: Sequence[bytes] = ()) -> None:
        target = self.cluster.reach(self.node, node)
        if target is not None:
            request = RaftMessages(
                sender=self.node,
                messages=tuple(messages),
                outcomes=tuple(outcomes),
                disk_full=bool(self.host and self.host.disk_space.full_reason),
            )
            target.on_raft_messages(None, request, b"")

    async def send_snapshot(self, node: int, chunk: SnapshotChunk, payload: bytes) -> None:
        target = self.cluster.reach(self.node, node)
        if target is None:
            raise Unavailable("cut")
        self.cluster.pieces += 1
        await target.on_snapshot_chunk(None, chunk, payload)


class Cluster:
    """An in-process test cluster of Raft nodes, numbered from 1 to `count`."""

    def __init__(
        self,
        path: Path,
        *,
        count: int = 3,
        seed: int = 1,
        disk: Any = None,
        inline_log: bool = False,
    ) -> None:
        self.seed = seed
        self.pieces = 0
        self.inline_log = inline_log
        self.cut: set[int] = set()
        make = disk or (lambda _path: MemoryDirectory())
        self.nodes = {
            n: Node(self, n, path / f"kv{n}", make(path / f"wal{n}")) for n in range(1, count + 1)
        }

    def reach(self, sender: int, receiver: int) -> Host | None:
        if {sender, receiver} & self.cut or receiver not in self.nodes:
            return None
        return self.nodes[receiver].host

    def group(self, node: int, group: int = 1) -> Group:
        host = self.nodes[node].host
        assert host is not None
        return host.groups[group]

    def live(self, group: int = 1) -> list[Group]:
        hosts = [n.host for n in self.nodes.values() if n.host and n.node not in self.cut]
        return [h.groups[group] for h in hosts if group in h.groups]

    async def leader(self, group: int = 1) -> Group:
        """Wait until a Raft group has a leader that can serve reads, and return that replica."""
        with trio.fail_after(8):
            while True:
                for replica in self.live(group):
                    if replica.ready and replica.readable():
                        return replica
                await trio.sleep(0.01)

    async def propose(self, command: bytes, group: int = 1) -> tuple[int, Any]:
        """Propose a command on the current Raft leader, retrying until it is applied."""
        with trio.fail_after(8):
            while True:
                with contextlib.suppress(CfsError):
                    return await (await self.leader(group)).propose(command)
                await trio.sleep(0.01)

    async def raise_level(self, group: int = 1) -> None:
        """Bring a Raft group to the newest feature level, as its first leader does."""
        with trio.fail_after(60):
            while any(replica.level < levels.newest() for replica in self.live(group)):
                with contextlib.suppress(CfsError):
                    await (await self.leader(group)).raise_level(levels.newest())
                await trio.sleep(0.01)

    async def settled(self, group: int = 1) -> list[Group]:
        """Wait until all live replicas applied the same Raft log index."""
        leader = await self.leader(group)
        await until(lambda: {g.applied for g in self.live(group)} == {leader.last_index})
        return self.live(group)


@contextlib.asynccontextmanager
async def running(
    path: Path,
    *,
    groups: tuple[int, ...] = (1,),
    settings: RaftSettings = FAST,
    segment_bytes: int = SEGMENT_BYTES,
    reserve_bytes: int = 0,
    **options: Any,
) -> AsyncIterator[tuple[Cluster, trio.Nursery]]:
    """Run three nodes that each hold a replica of the given Raft groups."""
    cluster = Cluster(path, **options)
    async with trio.open_nursery() as nursery:
        for node in cluster.nodes.values():
            host = await node.start(
                nursery, settings, segment_bytes=segment_bytes, reserve_bytes=reserve_bytes
            )
            for group in groups:
                host.create(group, tuple(cluster.nodes))
        for group in groups:
            await cluster.raise_level(group)
        yield cluster, nursery
        for node in cluster.nodes.values():
            if node.host is not None:
                await node.stop()
