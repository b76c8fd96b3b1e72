"""Assembles a metadata node: Raft host, shard service and cluster-control Raft group."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import lmdb
import trio

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Recall, RecallReply
from cfs.core.api.methods import (
    CLIENT_RECALL,
    RAFT_MESSAGES,
    RAFT_SNAPSHOT,
    ROOT_SESSION,
    ROOT_WRITER,
)
from cfs.core.api.store import IsWriter, Writer
from cfs.core.errors import CfsError, Corrupt
from cfs.core.formats import UNREADABLE
from cfs.core.ids import ROOT_GROUP
from cfs.core.machine import StateMachine
from cfs.core.meta.shard import Shard
from cfs.core.root.machine import RootMachine
from cfs.core.session_numbers import SessionNumbers
from cfs.fs.client.files import Files
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters
from cfs.fs.data.uploader import Uploader
from cfs.fs.disk.real import RealDirectory
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway import supervisor
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.warmer import Warmer
from cfs.fs.membership.audit import AuditReporter
from cfs.fs.membership.heartbeat import HeartbeatSender
from cfs.fs.meta.journal.link_server import LinkServer, NativeLinkServer
from cfs.fs.meta.journal.service import JournalService
from cfs.fs.meta.log.log_owner import NOTE_NAME, require_own_log, votes
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.replicas.examiner import Examiner
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.replicas.peers import PoolSender
from cfs.fs.meta.replicas.rebuild import begin_empty
from cfs.fs.meta.service import MetaService
from cfs.fs.meta.shard.packer import Packer
from cfs.fs.meta.state.exporter import Exporter
from cfs.fs.meta.state.state import State
from cfs.fs.meta.transactions.leaders import Leaders
from cfs.fs.metrics import nodes
from cfs.fs.metrics.cluster import ClusterMetrics
from cfs.fs.metrics.declarations import METRICS
from cfs.fs.metrics.page import Page
from cfs.fs.node import time_note
from cfs.fs.node.audited_methods import report_denial, with_audit
from cfs.fs.node.client_node import connect
from cfs.fs.node.meta_mirror import MetaMirror
from cfs.fs.node.ports import Ports, SystemPorts
from cfs.fs.node.process import Process
from cfs.fs.node.roll_call import RollCall
from cfs.fs.node.shard_supervisor import ShardSupervisor
from cfs.fs.node.site_link import SiteLinks
from cfs.fs.node.version import VERSION
from cfs.fs.node.volume_keys import VolumeKeys
from cfs.fs.root import bootstrap
from cfs.fs.root.cluster.upgrade import MOUNTS_MAX
from cfs.fs.root.server import RootServer
from cfs.fs.root.storage.segments.dispatcher import Dispatcher
from cfs.fs.root.storage.segments.rewriter import DataPath
from cfs.net.handlers import Handler, handles
from cfs.net.log import LOG
from cfs.net.peer import Peer
from cfs.net.retry import any_error, retry
from cfs.net.supervision import keep_running
from cfs.net.tls import TlsTransport

SESSION_RETRY_S = 0.5


class MetaNode:
    """A metadata node of a cluster."""

    IS_MAIN = True
    """Whether this is the node's main process, which can hold the root group."""

    def __init__(self, directory: Path, *, ports: Ports | None = None) -> None:
        self._clients: list[Files] = []
        self.process = process = Process(
            directory,
            handlers=handles(CLIENT_RECALL, self._recall),
            ports=ports,
            is_child=not self.IS_MAIN,
        )
        node = process.member.node_id
        self._incarnation = process.incarnate(
            committed=lambda: {number: group.commit for number, group in self.host.groups.items()}
        )
        begins_empty = process.node_directory.begins_empty()
        self._open(rebuilt=begins_empty)
        begin_empty(self.log, self.state, process.node_directory.rebuilding())
        self.host: Host = self._new_host()
        self.mirror.resume(self.host)
        if begins_empty:
            process.node_directory.write_rebuilding({})
        self._shard_processes = ShardSupervisor(process)
        self.exporter = Exporter(self.host)
        self.examiner = Examiner(self.host, process.node_directory, self.mirror)
        self._session = 0
        self._numbers = SessionNumbers(key=process.node_directory.session_key())
        self._keys = VolumeKeys(process)
        uploader = self._uploader = Uploader(
            pool=process.pool,
            cluster_map=lambda: process.view.map,
            cipher=None,
            threads=process.threads,
            session=lambda: self._session,
            refresh=process.view.refresh,
            keys=VolumeKeys(process).fetch,
        )
        pack_after_s = process.configuration.meta.pack_after_s
        self.packer = Packer(uploader=uploader, clock=process.time.latest, after_s=pack_after_s)
        self.service = MetaService(
            host=self.host,
            clock=process.time.latest,
            shard_count=lambda: process.view.map.shard_count,
            workers=(self._pack,),
            expiry_clock=process.time.earliest,
            level=lambda: process.view.map.level,
            lock_grace_s=lambda: process.view.lock_grace_s,
            silent_session_s=lambda: process.view.silent_session_s,
            belongs=self._belongs,
            is_full=self.host.disk_space.is_full,
            admit=self.host.catch_up.admit,
            is_held=lambda: process.view.map.held,
            require_mirror=self.mirror.require_copy,
        )
        self._journal_links = self._link_server()
        self.journals = JournalService(
            self.host,
            self.service.shard_leader,
            self._belongs,
            self._linked,
            require_mirror=self.mirror.require_copy,
        )
        self.leaders = Leaders(
            node=node,
            pool=process.pool,
            cluster_map=lambda: process.view.map,
            handlers={**self.service.handlers, **self.journals.handlers},
        )
        self.service.transactions.leaders = self.leaders
        self._links = SiteLinks(process.directory, lambda: self.root_server.vault)
        self.root_server: RootServer = self._root_office(uploader)
        self.leaders.serve(self.root_server.handlers)

    def _new_host(self) -> Host:
        process, node = self.process, self.process.member.node_id
        with self._advising():
            self.mirror.check_key(self.log, self.state)
            return Host(
                node=node,
                log=self.log,
                state=self.state,
                machines=self._machine,
                send=PoolSender(node=node, pool=process.pool, disk_full=self._is_disk_full),
                threads=process.threads,
                seed=int.from_bytes(process.entropy.random_bytes(8), "big"),
                inline_log=process.ports.inline_log,
                requests=lambda: process.usage.requests,
            )

    def _link_server(self) -> LinkServer | None:
        process = self.process
        if process.trust is not None and isinstance(process.transport, TlsTransport):
            return NativeLinkServer(process.transport, process.trust, process.usage)
        return process.ports.journal_links

    def _linked(self, peer: Peer) -> str | None:
        return self._journal_links.linked(peer) if self._journal_links else None

    def _belongs(self, session: int, peer: Peer) -> bool:
        return self._numbers.belongs(session, str(peer.role), peer.name, proven=peer.scope.tenant)

    def _is_disk_full(self) -> bool:
        return bool(self.host.disk_space.full_reason)

    def _root_office(self, uploader: Uploader) -> RootServer:
        process = self.process
        return RootServer(
            node_directory=process.node_directory,
            member=process.member,
            host=self.host,
            view=process.view,
            calls=process.pool,
            shards=self.leaders,
            clock=process.clock,
            entropy=process.entropy,
            threads=process.threads,
            data=self._data(uploader),
            connect=self._connect,
            scrub_days=process.configuration.meta.scrub_days,
            links=self._links,
            number=self._numbers.make,
            outgrown=process.outgrown,
            workers=process.workers,
            mirror=self.mirror,
            is_main=self.IS_MAIN and isinstance(process.ports, SystemPorts),
        )

    def _data(self, uploader: Uploader) -> DataPath:
        """Build the reader and uploader with which the cluster leader accesses stored file data."""
        return DataPath(
            reader=Fragments(
                client=FragmentClient(self.process.pool),
                nodes=uploader.nodes,
                refresh=self.process.view.refresh,
                counters=ReadCounters(),
                missing=self.process.missing,
            ),
            uploader=uploader,
            ready=self._ensure_session,
            dispatcher=Dispatcher(
                calls=self.process.pool, uploader=uploader, throttle=self._throttle
            ),
        )

    async def _throttle(self, node: int, count: int) -> None:
        await self.root_server.storage.throttle.receive(node, count)

    def _open(self, *, rebuilt: bool) -> None:
        """Open the metadata node's write-ahead log and state database.

        Raises Corrupt, or Refused if they are missing or foreign.
        """
        process = self.process
        log_directory = self._log_directory = process.ports.log_directory()
        member = process.member
        require_own_log(
            log_directory,
            process.ports.note(NOTE_NAME),
            owner=(member.cluster_id, member.node_id),
            entropy=process.entropy,
            must_be=votes(process.view.map, member.node_id)
            and process.node_directory.genesis() is None,
            rebuilt=rebuilt,
            advice=(
                f"mount its disk, then start {member.name}; if the log is permanently lost: "
                f"{self._remedy()}"
            ),
        )
        with self._advising(lmdb.Error, *UNREADABLE):
            # Only ever released, so every start checks it, and a damaged replica stays out.
            self.store = process.ports.state_store()
            self.mirror = MetaMirror(
                process,
                log_directory,
                self.store,
                is_key_in_use=self._is_key_in_use,
                rebuilt=rebuilt,
            )
            reserve_bytes = process.ports.meta_reserve_bytes
            self.log = self.mirror.open_log(
                partial(Wal, doubt_short_tails=False, reserve_bytes=reserve_bytes)
            )
            self.state = State(self.mirror.store)

    def _is_key_in_use(self, key: bytes) -> bool:
        """Confirm a new master key of the main process."""
        vault = self.root_server.vault
        return key in (vault.next_key, vault.master_key)  # in the order of a promotion

    @contextmanager
    def _advising(self, *other_damage: type[Exception]) -> Iterator[None]:
        """Add the remedy to an error about damaged metadata."""
        damage: tuple[type[Exception], ...] = (Corrupt, *other_damage)
        try:
            yield
        except damage as error:
            fact = error.detail.get("fact", error) if isinstance(error, Corrupt) else error
            name = self.process.member.name
            raise Corrupt(
                f"the metadata of {name} is damaged ({fact}): {self._remedy()}"
            ) from error

    def _remedy(self) -> str:
        directory, me = quoted(self.process.directory), self.process.member.node_id
        if any(group.voters == (me,) for group in self.process.view.map.groups):
            return (
                f"it has no other replica, so stop all nodes here, move {directory} away, and run "
                "'cfs node restore-meta' with the data disks; without a mirror, restore a metadata "
                "backup"
            )
        return (
            "nothing is lost if its peers are intact; run 'cfs node rebuild-meta --dir "
            f"{directory}', then start it"
        )

    async def _run_host(self, *, task_status: trio.TaskStatus[None]) -> None:
        with self._advising():
            await self.host.run(task_status=task_status)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The RPC handlers of a metadata node, by method name."""
        return {
            **self.service.handlers,
            **self.journals.handlers,
            **self.root_server.handlers,
            **self.examiner.handlers,
            **self.exporter.handlers,
            **handles(ROOT_WRITER, self._is_writer),
            **handles(RAFT_MESSAGES, self.host.on_raft_messages),
            **handles(RAFT_SNAPSHOT, self.host.on_snapshot_chunk),
        }

    async def run(self, nursery: trio.Nursery) -> None:
        """Run the metadata node until it is cancelled or hits a fatal error."""
        process = self.process
        process.workers.adopt()
        reporter = AuditReporter(process.leader, process.view)
        server = await process.listen(with_audit(self.handlers, reporter))
        server.on_denied = lambda peer: report_denial(reporter, peer)
        self._heartbeat = HeartbeatSender(
            node_id=process.member.node_id,
            view=process.view,
            leader=process.leader,
            started_ms=process.started_ms,
            version=VERSION,
            clock=process.clock,
            host=self.host,
            meta_bytes=lambda: (self.log.bytes_used(), self.store.bytes_used()),
            counters=self.counters,
            memory=process.ports.memory_bytes,
            requests=process.usage.totals,
            connections=process.connections,
            workers=process.workers.statuses,
            unapplied=process.unapplied_keys,
            older_mounts=lambda: _older_mounts(server.peers),
            peers=lambda: server.peers,
            incarnation=self._incarnation,
            slow_log_ms=lambda: self.host.writer.latency.slow_ms,
        )
        self._cluster = ClusterMetrics(self.root_server)
        await process.observe(nursery, self._show, lambda: nodes.health_error(self._heartbeat))
        note = process.ports.note(time_note.FILE_NAME)
        await nursery.start(time_note.TimeNote(note, process.time, process.threads).run)
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        roll_call = RollCall(process, self._incarnation, self.host)
        await nursery.start(roll_call.run)
        await nursery.start(self._run_host)
        bootstrap.start_groups(self.host, process.node_directory)
        await nursery.start(self.service.run)
        await nursery.start(self.root_server.run)
        await nursery.start(self._heartbeat.run)
        if process.metrics:
            nursery.start_soon(keep_running, self._cluster.run)
        if isinstance(self.store, LmdbStore):
            warmer = Warmer(self.store.file, process.threads, self._process_count)
            nursery.start_soon(keep_running, warmer.run)
        self.mirror.start(nursery, self.host)
        nursery.start_soon(keep_running, reporter.run)
        nursery.start_soon(keep_running, process.load_reporter().run)
        self._start_node_services(nursery)
        nursery.start_soon(keep_running, self.exporter.run)
        nursery.start_soon(keep_running, partial(self._keys.follow, self._uploader))
        nursery.start_soon(keep_running, self.journals.run, self.leaders)
        if self._journal_links is not None:
            nursery.start_soon(keep_running, self._journal_links.run, server, self.host.writer)
        LOG.info("node_serving", role="meta", host=process.member.host, port=server.port)
        supervisor.notify_ready()
        await server.run()

    def _process_count(self) -> int:
        view = self.process.view
        node = view.node(self.process.member.node_id)
        return sum(other.main_id == node.main_id for other in view.map.nodes) if node else 1

    async def hand_over(self) -> None:
        """Transfer the leaderships of all processes of this node before a planned stop."""
        self._shard_processes.stop()
        await self.root_server.hand_over()

    def release(self) -> None:
        """Close the log and the state, and only then unlock them. The event loop must have ended.

        The exit would not do that while a thread of the mirror waits for a hung data disk.
        """
        try:
            self.host.writer.stop()
            self.log.close()  # takes the tail back from the native engine
            if isinstance(self.store, LmdbStore):
                self.store.close(needs_check=True)
            if isinstance(self._log_directory, RealDirectory):
                self._log_directory.close()
        except (CfsError, OSError, lmdb.Error) as error:
            LOG.warning("log_not_unlocked", error=str(error))

    def _start_node_services(self, nursery: trio.Nursery) -> None:
        """Start the services that only the main process of a node runs."""
        nursery.start_soon(keep_running, self.process.renew)
        if isinstance(self.process.ports, SystemPorts):
            nursery.start_soon(keep_running, self._shard_processes.run)
            nursery.start_soon(keep_running, self._links.run, self.root_server.replica)

    def _show(self, page: Page) -> None:
        for exported in self._shard_processes.metrics():
            page.include(exported, METRICS)
        heartbeat = self._heartbeat.last
        if heartbeat is not None:
            writes, packed = self.host.writer.writes, self.packer.packed_chunks
            nodes.meta(page, heartbeat, log_writes=writes, packed=packed)
            self._cluster.show(page)

    def counters(self) -> dict[str, int]:
        """Return this process's counters for the heartbeat."""
        in_engine = self._journal_links.stored_count if self._journal_links else 0
        return {
            **self.process.counters.snapshot(),
            "chunks_packed": self.packer.packed_chunks,
            "journal_records": self.journals.kept_count + in_engine,
            "engine_journal_records": in_engine,
            **self.mirror.counters(),
        }

    async def _connect(self, nursery: trio.Nursery, top: int | None) -> Files:
        """Create a file system client for a job; it runs until `nursery` ends."""

        def register(files: Files) -> None:
            self._clients.append(files)
            nursery.start_soon(forget, files)

        async def forget(files: Files) -> None:
            try:
                await trio.sleep_forever()
            finally:
                self._clients.remove(files)

        return await connect(self.process, nursery, register, beside=True, top=top)

    async def _recall(self, context: object, request: Recall, payload: object) -> RecallReply:
        for files in self._clients:
            if files.client.session.id == request.session:
                return await files.on_recall(context, request, payload)
        return RecallReply()

    def _is_writer(self, _context: object, request: Writer, _payload: object) -> IsWriter:
        is_owner = self._numbers.belongs(request.session, request.role, request.name, proven=True)
        return IsWriter(is_owner=is_owner)

    def _machine(self, group: int) -> StateMachine:
        if group == ROOT_GROUP:
            return RootMachine()
        return Shard(self.process.view.map.site, group - 1)

    async def _pack(self, leader: object) -> None:
        await self._ensure_session()
        await self.packer.run(leader)  # type: ignore[arg-type]

    async def _ensure_session(self) -> None:
        """Wait until the uploader has the client session that it needs to allocate segment ids."""

        async def open_session() -> None:
            if not self._session:
                name = f"packer of {self.process.member.name}"
                reply = await self.process.leader.call(ROOT_SESSION, root.NewSession(client=name))
                # The keys are needed to verify hits in the deduplication index.
                self._uploader.cipher = await self._keys.cipher()
                self._session = reply.session

        await retry(
            open_session,
            pause_s=SESSION_RETRY_S,
            when=any_error,
            on_error=lambda error: LOG.info("packer_waits", error=str(error)),
        )


def _older_mounts(peers: Iterable[Peer]) -> list[str]:
    """Name up to `MOUNTS_MAX` connected mounts and gateways that run an older release."""
    newest, roles = levels.newest(), (Role.CLIENT, Role.READER, Role.GATEWAY)
    names = {p.name for p in peers if p.newest < newest and p.role in roles}
    return sorted(names)[:MOUNTS_MAX]
