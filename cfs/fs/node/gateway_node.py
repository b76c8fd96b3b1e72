"""Assembles a gateway process from the services of its protocols."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import trio

from cfs.core.api.cluster import Role
from cfs.core.api.gateways import GATEWAYS_LEVEL, GatewayHeartbeat, GatewayOrders
from cfs.core.api.meta import Empty
from cfs.core.api.methods import ROOT_GATEWAY, ROOT_VOLUMES
from cfs.core.api.volumes import Volumes
from cfs.core.api.workers import for_heartbeat
from cfs.core.errors import Refused
from cfs.fs.client.files import Files
from cfs.fs.client.volume_rates import create_shared
from cfs.fs.gateway import supervisor
from cfs.fs.gateway.failover import Failover
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.service import Service
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.client_node import ClientNode
from cfs.fs.node.process import Process
from cfs.fs.node.version import VERSION
from cfs.net.tasks import open_tasks

START_S = 10.0
"""How long a starting gateway waits for a cluster that is busy or still starting."""
HEARTBEAT_TIMEOUT_S = 2.5
"""Half of an address lease, so that a second heartbeat can still renew it."""

Builder = Callable[[ClientNode, trio.Nursery, ServedVolumes], Awaitable[Service]]
"""Creates one protocol's service on a started node. The nursery outlives the service."""


async def serve(
    nursery: trio.Nursery,
    directory: Path,
    builders: Sequence[Builder],
    metrics: str = "",
    cache: CacheSettings | None = None,
) -> None:
    """Run a gateway until `nursery` is cancelled, then finish requests and store their data."""
    node = ClientNode(directory, cache=cache)
    node.process.metrics = metrics or node.process.metrics
    async with open_gateway(nursery, node, create_shared()) as (own, volumes, stopped):
        services = [await build(node, own, volumes) for build in builders]
        await _run_services(node.process, services, stopped)


@asynccontextmanager
async def open_gateway(
    nursery: trio.Nursery, node: ClientNode, rates: int
) -> AsyncIterator[tuple[trio.Nursery, ServedVolumes, trio.Event]]:
    """Start the client of a gateway's process, and store its data after the block.

    Yields a nursery for the client's lifetime, the volumes, and an event. The cancellation of
    `nursery` only sets that event.
    """
    stopped = trio.Event()

    async def watch() -> None:
        try:
            await trio.sleep_forever()
        finally:
            stopped.set()

    nursery.start_soon(watch)
    with trio.CancelScope(shield=True):
        async with trio.open_nursery() as own:
            node.process.file_clock = node.process.time.latest
            await node.observe(own, lambda _page: None)
            files = await node.start(own, wait_s=START_S, serves_programs=False)
            yield own, _volumes_of(node.process, files, own, rates), stopped
            await files.close()
            own.cancel_scope.cancel()


def _volumes_of(process: Process, files: Files, nursery: trio.Nursery, rates: int) -> ServedVolumes:
    """Follow the table of volumes if this gateway may serve them. Raises Refused for a tenant."""
    if process.node_directory.identity().subject.scope.tenant:
        raise Refused(
            f"{process.directory} belongs to a client of one volume, which cannot be a gateway; "
            "join with the role gateway"
        )
    if process.member.role != Role.GATEWAY or not files.client.reaches_volumes:
        return ServedVolumes(shared=rates)
    volumes = all_volumes(process, rates)
    nursery.start_soon(volumes.follow, lambda: process.view.map.volume_epoch)
    return volumes


def all_volumes(process: Process, rates: int | None = None) -> ServedVolumes:
    """Return the table of volumes of a gateway or an administrator."""

    async def fetch() -> Volumes:
        table: Volumes = await process.leader.call(ROOT_VOLUMES, Empty(), timeout_s=20)
        return table

    return ServedVolumes(fetch, rates)


async def _run_services(process: Process, services: Sequence[Service], stopped: trio.Event) -> None:
    async def send(heartbeat: GatewayHeartbeat) -> GatewayOrders:
        if process.view.map.level < GATEWAYS_LEVEL:
            return GatewayOrders()
        heartbeat = msgspec.structs.replace(
            heartbeat, workers=for_heartbeat(process.workers.statuses())
        )
        orders: GatewayOrders = await process.leader.call(
            ROOT_GATEWAY, heartbeat, timeout_s=HEARTBEAT_TIMEOUT_S
        )
        return orders

    async with open_tasks() as tasks:
        for service in services:
            await tasks.start(service.run, stopped)
        supervisor.notify_ready()
        await Failover(services, send, version=VERSION).run(stopped)
