"""Assembles the NFS service of a gateway."""

from __future__ import annotations

from functools import partial

import trio

from cfs.core import levels
from cfs.core.api.gateways import GATEWAYS_LEVEL
from cfs.core.api.methods import ROOT_KEYS
from cfs.core.api.root import GetVolumeKeys
from cfs.fs.gateway.failover import remove_stale_addresses
from cfs.fs.gateway.nfs.service import NfsService
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.metrics import nfs
from cfs.fs.node.client_node import ClientNode


async def build(
    node: ClientNode,
    nursery: trio.Nursery,
    volumes: ServedVolumes,
    *,
    host: str,
    port: int,
    portmapper: bool,
) -> NfsService:
    """Create a gateway's NFS service with a file system client of its own.

    The S3 service's client sees hidden state.
    """
    process = node.process
    levels.require(GATEWAYS_LEVEL, process.view.map.level, "NFS")
    remove_stale_addresses()

    fetch = partial(process.leader.call, ROOT_KEYS, GetVolumeKeys(nfs=True, keys=False))
    files = await node.add_client(nursery, delegate=False)
    service = NfsService(
        files,
        fetch,
        volumes,
        host=host,
        port=port,
        portmapper=portmapper,
        disconnect=process.pool.reset,
    )
    node.collectors.append(partial(nfs.show, service=service))
    return service
