"""The interface between a gateway process and each protocol that it serves."""

from __future__ import annotations

from typing import Protocol

import trio

from cfs.core.api.gateways import ServiceReport


class Service(Protocol):
    """One protocol of a gateway."""

    async def run(self, stopped: trio.Event, *, task_status: trio.TaskStatus[None]) -> None:
        """Serve until `stopped` is set, then store all data. Signals `started` once it listens."""
        ...

    def report(self) -> ServiceReport:
        """Return the state for the next heartbeat. An error moves the service addresses away."""
        ...

    async def address_gained(self, address: str) -> None:
        """Start serving a service address, which is already configured on an interface."""
        ...

    async def address_lost(self, address: str) -> None:
        """Drop the connections and requests of a service address, before another serves it."""
        ...


def listen_address(host: str, port: int) -> str:
    """Format a listen address as the command line takes it."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
