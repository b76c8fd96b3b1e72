"""The interface between a gateway process and each protocol that it serves."""

from __future__ import annotations

from typing import Protocol

import trio

from cfs.core.api.gateways import ServiceReport
from cfs.net.mandate import Mandate


class Service(Protocol):
    """The interface of one protocol server, such as NFS or SMB, inside a gateway."""

    async def run(self, stopped: trio.Event, *, task_status: trio.TaskStatus[None]) -> None:
        """Serve a gateway protocol until told to stop, then flush all buffered data.

        Signals `started` once it listens, and stops when `stopped` is set.
        """
        ...

    def report(self) -> ServiceReport:
        """Return this protocol's status for the gateway's next heartbeat.

        An error moves the service addresses away.
        """
        ...

    async def address_gained(self, address: str, mandate: Mandate) -> None:
        """Start serving a floating IP address, which is already configured on an interface.

        After a suspension, waiting requests can run before `address_lost`, so ask `mandate`.
        """
        ...

    async def address_lost(self, address: str) -> None:
        """Drop the connections and requests of a floating IP address, before another serves it."""
        ...


def listen_address(host: str, port: int) -> str:
    """Format a listen address as the command line takes it."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
