"""Assembles a storage node: its disks, RPC service and scrubber."""

from __future__ import annotations

from pathlib import Path

import trio

from cfs.core import levels
from cfs.core.api.methods import ROOT_WRITER
from cfs.core.api.moving import Encoding
from cfs.core.api.store import Writer
from cfs.core.errors import DeadlineExceeded, Unavailable
from cfs.fs.data.repacker import Repacker
from cfs.fs.data.sender import intended_encoding
from cfs.fs.gateway import supervisor
from cfs.fs.membership.heartbeat import HeartbeatSender
from cfs.fs.metrics import nodes
from cfs.fs.metrics.page import Page
from cfs.fs.node.ports import Ports
from cfs.fs.node.process import Process
from cfs.fs.node.version import VERSION
from cfs.fs.store.balancer import DiskBalancer
from cfs.fs.store.disk_list import FILE_NAME, DiskList
from cfs.fs.store.drainer import Drainer
from cfs.fs.store.encodings import track_encoding
from cfs.fs.store.fragment_server import FragmentServer
from cfs.fs.store.last_state import ACCESS_FILE, LastStateFiles
from cfs.fs.store.orphans import OrphanFinder
from cfs.fs.store.peers import Peers
from cfs.fs.store.replacing import Replacements
from cfs.fs.store.reporter import Reporter
from cfs.fs.store.scrubber import Scrubber
from cfs.fs.store.service import StorageService
from cfs.fs.store.sorter import DiskSorter
from cfs.fs.store.tier.link import Link
from cfs.fs.store.tier.service import TierService
from cfs.fs.store.transfer import Transfers
from cfs.fs.store.upkeep import Upkeep
from cfs.net.log import LOG
from cfs.net.supervision import keep_running
from cfs.net.tls import TlsTransport


class StorageNode:
    """A storage node of a cluster."""

    def __init__(self, directory: Path, *, ports: Ports | None = None) -> None:
        self.process = process = Process(directory, ports=ports)
        section = process.configuration.storage
        self.service = StorageService(
            node_id=process.member.node_id,
            cluster_id=process.member.cluster_id,
            disks=process.ports.disks(),
            threads=process.threads,
            clock=process.time,
            entropy=process.entropy,
            cluster_map=lambda: process.view.map,
            reserve_bytes=section.reserve_bytes or None,
            disk_list=DiskList(process.ports.note(FILE_NAME), str(directory)),
            is_writer=self._is_writer,
            disk_threads=process.ports.disk_threads,
            added_disks=process.ports.added_disks,
        )
        self._incarnation = process.incarnate(histories=self.service.histories)
        self.service.on_written = self._incarnation.note_write
        self.service.until_recorded = self._incarnation.until_recorded
        self._loads = self.service.space.totals = process.load_reporter(self.service.space.stored)

        self.fragment_server = None
        if process.trust is not None and isinstance(process.transport, TlsTransport):
            self.fragment_server = FragmentServer(
                service=self.service,
                transport=process.transport,
                trust=process.trust,
                usage=process.usage,
                meter=process.meter,
            )

        peers = Peers(
            node_id=process.member.node_id,
            calls=process.pool,
            cluster_map=lambda: process.view.map,
            handlers=self.service.handlers,
        )
        self.tier = self._tier_service(peers)
        self._drainer = Drainer(self.service, peers)
        self.service.make_room = self._drainer.make_room
        self.scrubber = Scrubber(
            committers=self.service.committers,
            peers=peers,
            reporter=Reporter(process.leader),
            threads=process.threads,
            clock=process.time,
            period_days=section.scrub_days,
            bytes_per_s_max=section.scrub_bytes_per_s,
            client_calls=lambda: self.service.client_calls,
        )
        self.service.suspect = self.scrubber.suspect
        self.service.may_replace = Replacements(
            leader=process.leader, cluster_map=lambda: process.view.map
        ).check
        self.transfers = Transfers(
            node_id=process.member.node_id,
            committers=self.service.committers,
            put=self.service.handlers["store.put"],
            calls=process.pool,
            threads=process.threads,
            cluster_map=lambda: process.view.map,
            hold_epoch=process.view.hold,
            tier=self.tier,
        )
        self._heartbeat = self._heartbeat_sender()

    def _heartbeat_sender(self) -> HeartbeatSender:
        process = self.process
        return HeartbeatSender(
            node_id=process.member.node_id,
            view=process.view,
            leader=process.leader,
            started_ms=process.started_ms,
            version=VERSION,
            clock=process.clock,
            store_stat=lambda: self.tier.with_counters(
                self.scrubber.with_counters(self.service.stat())
            ),
            counters=process.counters.snapshot,
            memory=process.ports.memory_bytes,
            requests=process.usage.totals,
            connections=process.connections,
            workers=process.workers.statuses,
            unapplied=process.unapplied_keys,
            incarnation=self._incarnation,
        )

    async def run(self, nursery: trio.Nursery) -> None:
        """Run the storage node until cancelled."""
        process = self.process
        process.workers.adopt()
        await process.observe(nursery, self._show, lambda: nodes.health_error(self._heartbeat))
        repacker = Repacker(
            calls=process.pool,
            cluster_map=lambda: process.view.map,
            refresh=process.view.refresh,
            threads=process.threads,
            missing=process.missing,
        )
        last_state = LastStateFiles(
            process.ports.note(ACCESS_FILE),
            process.view,
            process.threads,
            lambda: self._heartbeat.was_answered,
        )
        server = await process.listen(
            {
                **self.service.handlers,
                **self.scrubber.handlers,
                **self.transfers.handlers,
                **self._drainer.handlers,
                **DiskBalancer(self.service, self._drainer).handlers,
                **self.tier.handlers,
                **repacker.handlers,
                **last_state.handlers,
                **OrphanFinder(self.service.committers, process.time).handlers,
            }
        )
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        await nursery.start(self.service.run)
        await nursery.start(self._heartbeat.run)
        nursery.start_soon(keep_running, process.renew)
        nursery.start_soon(keep_running, self._loads.run)
        nursery.start_soon(keep_running, self.scrubber.run)
        nursery.start_soon(keep_running, track_encoding, self.service.committers, self._encoding)
        sorter = DiskSorter(
            node_id=process.member.node_id,
            storage=self.service,
            drainer=self._drainer,
            cluster_map=lambda: process.view.map,
        )
        nursery.start_soon(keep_running, sorter.run)
        upkeep = Upkeep(self.service, self._drainer.moving, lambda: process.view.map.level)
        nursery.start_soon(keep_running, upkeep.run)
        if self.fragment_server is not None:
            nursery.start_soon(self.fragment_server.run)
        LOG.info("node_serving", role="storage", host=process.member.host, port=server.port)
        supervisor.notify_ready()
        await server.run()

    async def _is_writer(self, writer: Writer) -> bool:
        try:
            return (await self.process.leader.call(ROOT_WRITER, writer)).is_owner
        except DeadlineExceeded as error:
            raise Unavailable(f"the session of {writer.name} cannot be verified: {error}") from None

    def _encoding(self) -> Encoding | None:
        cluster_map = self.process.view.map
        if cluster_map.level < levels.DISTRIBUTED_JOBS:
            return None
        return intended_encoding(cluster_map)

    def _tier_service(self, peers: Peers) -> TierService:
        process = self.process
        tier = TierService(
            storage=self.service,
            peers=peers,
            link=Link(process.leader, process.ports.buckets(), lambda: process.view.map.level),
            cluster_id=process.member.cluster_id,
            threads=process.threads,
            clock=process.time,
        )
        peers.download = tier.objects.read_whole
        return tier

    def _show(self, page: Page) -> None:
        beat = self._heartbeat.last
        if beat is not None and beat.store is not None:
            writes = {c.disk.name: c.writes for c in self.service.committers()}
            nodes.storage(page, beat.store, writes)
