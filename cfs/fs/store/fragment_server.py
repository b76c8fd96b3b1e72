"""The Python side of the native engine's fragment server.

The engine serves range reads on its own threads, on connections that the node's listener passes to
it. This module tells it where fragments are, and adds its work to the statistics of `store.get`
and to the load of the tenants' volumes. The fragments that it receives go to `native_puts`.
"""

from __future__ import annotations

import resource
import socket
from typing import TYPE_CHECKING

import trio

from cfs.core.api.cluster import effective_scope
from cfs.core.api.methods import BY_NAME, STORE_PUT
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER
from cfs.fs.store.native_puts import serve_puts
from cfs.fs.store.service import StorageService
from cfs.net import engine_events
from cfs.net.certificates import member_of, member_uri
from cfs.net.histogram import BOUNDS_S
from cfs.net.meter import Meter
from cfs.net.tasks import open_tasks
from cfs.net.tls import TlsTransport
from cfs.net.usage import Usage

if TYPE_CHECKING:
    import cfs_engine

CONNECTIONS_MAX = 512
"""Each connection takes a thread and up to 0.6 MiB. Further clients read through RPC."""
DESCRIPTOR_SHARE = 8
"""Connections may use at most the limit of open files divided by this number."""
THROTTLED_S_MAX = 10.0
"""How long the engine leaves a tenant to RPC, which knows when a limit is raised."""
_METHOD = "store.get"


class FragmentServer:
    """Serves a storage node's fragments to the engines of clients."""

    def __init__(
        self,
        *,
        service: StorageService,
        transport: TlsTransport,
        trust: cfs_engine.Trust,
        usage: Usage,
        meter: Meter,
    ) -> None:
        import cfs_engine  # noqa: PLC0415 - optional

        self._service = service
        self._counters = transport.counters
        self._usage = usage
        self._meter = meter
        cluster_id = transport.subject.cluster_id
        callers = {role: member_uri(cluster_id, role, "") for role in BY_NAME[_METHOD].callers}
        unconfined = [
            uri
            for role, uri in callers.items()
            if effective_scope(role, DEFAULT_SCOPE) == WHOLE_CLUSTER
        ]
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = min(CONNECTIONS_MAX, descriptors // DESCRIPTOR_SHARE)
        self._engine = cfs_engine.Server(trust, list(callers.values()), unconfined, limit, BOUNDS_S)
        service.on_changed = self._engine.invalidate
        service.on_removed = self._engine.trim
        transport.protocols[cfs_engine.FRAGMENTS_ALPN] = self._adopt
        transport.protocols[cfs_engine.PUTS_ALPN] = self._adopt

    async def run(self) -> None:
        """Answer the engine's lookups and puts, and collect its statistics until cancelled."""
        put = self._usage.counted(STORE_PUT.name, self._service.handlers[STORE_PUT.name])
        try:
            async with open_tasks() as nursery:
                nursery.start_soon(serve_puts, self._engine, put, self._meter)
                await engine_events.follow(
                    self._engine, lambda: self._take_lookups(nursery), self.collect
                )
        finally:
            self._engine.close()

    def collect(self) -> None:
        """Add the engine's recent reads to the node's statistics."""
        by_member, segments, refused = self._engine.report()
        for uri, (counts, seconds, sent) in by_member.items():
            name, scope = member_of(uri)
            self._usage.add_served(_METHOD, name, counts, seconds, sent)
            if scope.tenant and scope.volume:
                self._meter.charge(scope.volume, sum(counts), sent)
                if wait_s := min(self._meter.wait_s(scope.volume), THROTTLED_S_MAX):
                    self._engine.throttle(scope.volume, round(1000 * wait_s))
        if refused:
            self._counters.add("engine_refused", refused)
        for segment in segments:  # only clients read natively
            self._service.note_read(segment)

    def _adopt(self, sock: socket.socket) -> None:
        try:
            self._engine.adopt(sock.fileno())
        except OSError:
            self._counters.add("engine_refused")

    def _take_lookups(self, nursery: trio.Nursery) -> None:
        for lookup in self._engine.lookups():  # at most one for each connection
            nursery.start_soon(self._answer, lookup)

    async def _answer(self, lookup: cfs_engine.Lookup) -> None:
        if location := await self._service.location(lookup.segment, lookup.index):
            self._engine.found(lookup, *location)
        else:
            lookup.absent()
