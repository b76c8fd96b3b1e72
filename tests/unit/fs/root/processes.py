"""Test nodes that run only the cluster management services, over TLS and with separate clocks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio

from cfs.core.api import root
from cfs.core.api.session import SilentSessions
from cfs.core.errors import Unavailable
from cfs.core.raft.settings import RaftSettings
from cfs.core.root.machine import RootMachine
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.heartbeat import HeartbeatSender
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.member_transport import MemberTransport
from cfs.fs.membership.renewal import Renewal
from cfs.fs.membership.view import ClusterView
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.replicas.peers import PoolSender
from cfs.fs.meta.state.state import State
from cfs.fs.root import bootstrap
from cfs.fs.root.cluster.health.detector import Limits
from cfs.fs.root.server import RootServer
from cfs.net.counters import Counters
from cfs.net.pool import Pool
from cfs.net.ports import WallClock
from cfs.net.rpc import Server
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads
from cfs.net.workers import Workers

FAST = RaftSettings(
    heartbeat_ms=200, election_ms_min=1000, election_ms_max=1500, log_bytes_max=64 << 10
)
"""The shortest Raft timeouts that let a busy machine run all these processes in time."""


class NoShards:
    async def call(self, _group: int, method: Any, *_args: Any, **_kwargs: Any) -> Any:
        if method == "meta.silent":
            return SilentSessions(sessions=(), certificates=())
        raise Unavailable("no shards are served here")

    command = call


class Process:
    """A test node with only the cluster management parts of a metadata or storage node.

    They are assembled as in `cfs serve meta` or `cfs serve storage`.
    """

    def __init__(
        self,
        path: Path,
        *,
        meta: bool,
        clock: WallClock | None = None,
        disk: MemoryDirectory | None = None,
        **more: Any,
    ) -> None:
        """Assemble a test node's cluster management services from its state directory.

        `more` holds extra arguments for the root server.
        """
        self.clock = clock or SystemClock()
        self.node_directory = NodeDirectory(path)
        self.member = self.node_directory.membership()
        cluster_map = self.node_directory.load_map()
        assert cluster_map is not None
        threads = TrioThreads()
        transport = MemberTransport(
            self.node_directory, Counters(), clock=self.clock, threads=threads
        )
        self.view = ClusterView(
            cluster_map,
            node_id=self.member.node_id,
            save=self.node_directory.save_map,
            threads=threads,
        )
        self.pool = Pool(
            transport=transport,
            resolve=self.view.resolve,
            epoch=lambda: self.view.epoch,
            on_epoch=self.view.on_epoch,
            name_of=self.view.name_of,
            refused=self.view.refused,
        )
        self.view.attach(self.pool)
        self.leader = RootLeader(self.pool, self.view)
        self.transport = transport
        self.host: Host | None = None
        self.root_server: RootServer | None = None
        self.handlers: dict[str, Any] = {}
        if meta:
            self.store = LmdbStore(path / "state")
            self.host = Host(
                node=self.member.node_id,
                log=Wal(disk or MemoryDirectory()),
                state=State(self.store),
                machines=lambda _group: RootMachine(),
                threads=threads,
                seed=1,
                settings=FAST,
                send=PoolSender(node=self.member.node_id, pool=self.pool),
            )
            self.root_server = RootServer(
                node_directory=self.node_directory,
                member=self.member,
                host=self.host,
                view=self.view,
                calls=self.pool,
                shards=NoShards(),
                clock=self.clock,
                entropy=SystemEntropy(),
                threads=threads,
                workers=Workers(self.member.name),
                limits=Limits(silence_s=1.0),
                **more,
            )
            self.handlers = {
                **self.root_server.handlers,
                "raft.messages": self.host.on_raft_messages,
                "raft.snapshot": self.host.on_snapshot_chunk,
            }
        self.scope = trio.CancelScope()

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.pool.run)
                await nursery.start(self.view.run)
                renewal = Renewal(
                    node_directory=self.node_directory,
                    view=self.view,
                    leader=self.leader,
                    reload=self.transport.reload,
                    clock=self.clock,
                    threads=TrioThreads(),
                )
                await nursery.start(renewal.run)
                if self.host is not None:
                    bootstrap.start_groups(self.host, self.node_directory)
                    await nursery.start(self.host.run)
                if self.member.port:
                    listener = await self.transport.listen(self.member.host, self.member.port)
                    server = Server(
                        listener=listener,
                        handlers=self.handlers,
                        epoch=lambda: self.view.epoch,
                        on_epoch=self.view.on_epoch,
                        refused=self.view.refused,
                    )
                    await nursery.start(server.run)
                    sender = HeartbeatSender(
                        node_id=self.member.node_id,
                        view=self.view,
                        leader=self.leader,
                        started_ms=0,
                        version="test",
                        host=self.host,
                        clock=self.clock,
                    )
                    await nursery.start(sender.run)
                if self.root_server is not None:
                    await nursery.start(self.root_server.run)
                task_status.started()

    async def admin(self, command: str, **arguments: Any) -> dict[str, Any]:
        reply = await self.leader.call(
            "root.admin", root.Admin(command=command, arguments=arguments), timeout_s=10
        )
        value: dict[str, Any] = reply.value
        return value
