"""Assembles the SMB service of a gateway."""

from __future__ import annotations

from ipaddress import ip_address

import trio

from cfs.core import levels
from cfs.core.api import smb
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_SMB
from cfs.core.errors import Refused
from cfs.fs.gateway.failover import remove_stale_addresses
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.smb.configuration import Configuration, runtime_directory
from cfs.fs.gateway.smb.samba import check_machine
from cfs.fs.gateway.smb.service import SmbService
from cfs.fs.node.client_node import ClientNode
from cfs.fs.node.quantity import ConfigurationError, parse_address

POLL_TIMEOUT_S = 20.0
ATTEMPT_S = 2.0
"""The timeout of one attempt by an SMB gateway to fetch its shares and renew its lease.

Short enough to find a new root leader before the lease on the shares ends.
"""


class SmbBuilder:
    """Validates the SMB listen address and prerequisites, and later builds the SMB service.

    The service is built when the node has started.
    """

    def __init__(self, listen: str) -> None:
        host, self._port = parse_address(listen)
        try:
            address = ip_address(host or "::")
        except ValueError:
            raise ConfigurationError(
                f"--smb-listen: {host} is not an IP address; write :445 or 192.0.2.1:445"
            ) from None
        self._host = "" if address.is_unspecified else str(address)
        check_machine()

    async def __call__(
        self, node: ClientNode, nursery: trio.Nursery, volumes: ServedVolumes
    ) -> SmbService:
        """Build a gateway's SMB service on a file system client of its own. Raises Refused."""
        process = node.process
        levels.require(smb.LEVEL, process.view.map.level, "SMB")
        if process.member.role != Role.GATEWAY:
            raise Refused(
                f"{process.directory} belongs to a {process.member.role}: only gateways may read "
                "the SMB password hashes; join with the role gateway"
            )

        async def poll(request: smb.Poll) -> smb.PollReply:
            reply: smb.PollReply = await process.leader.call(
                ROOT_SMB, request, timeout_s=POLL_TIMEOUT_S, attempt_s=ATTEMPT_S
            )
            return reply

        remove_stale_addresses()
        configuration = Configuration(runtime_directory(process.directory), self._host, self._port)
        files = await node.add_client(nursery, delegate=False, serves_programs=True)
        return SmbService(
            files=files,
            volumes=volumes,
            configuration=configuration,
            cluster=lambda: process.view.map,
            poll=poll,
            disconnect=process.pool.reset,
        )
