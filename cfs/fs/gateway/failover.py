"""Sends a gateway's heartbeats and serves the service addresses that the root leader grants.

See `cfs.core.address_leases` for why an address has one holder. An address is configured with the
lifetime of its lease, so it also disappears from a machine whose gateway is killed or suspended.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address

import trio
from msgspec.structs import replace

from cfs.core.api.gateways import (
    ADDRESS_LEASE_S,
    CLIENTS_MAX,
    HEARTBEAT_S,
    Connection,
    GatewayHeartbeat,
    GatewayOrders,
)
from cfs.core.errors import CfsError
from cfs.fs.gateway.service import Service
from cfs.net import interfaces
from cfs.net.log import LOG
from cfs.net.mandate import Mandate
from cfs.net.periodic import Prompt, run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

RETRY_S = 0.2
ANNOUNCEMENTS = 3
"""How often a gateway announces a newly acquired IP address, in successive heartbeats.

Announcements are repeated because packets may be lost.
"""
PENALTY_S = 30.0
"""How long a gateway declines addresses after it failed to configure one."""
FILE_PROTOCOLS = frozenset({"nfs", "smb"})
"""The protocols that need floating IP addresses. S3 clients use a load balancer."""


@dataclass(slots=True)
class _Held:
    interface: int
    orphaned: list[Connection]
    mandate: Mandate
    announcements: int = ANNOUNCEMENTS
    announced_at: float = -math.inf


class Failover:
    """The heartbeats and floating IP addresses of one gateway."""

    def __init__(
        self,
        services: Sequence[Service],
        send: Callable[[GatewayHeartbeat], Awaitable[GatewayOrders]],
        *,
        version: str,
    ) -> None:
        self.held: dict[str, _Held] = {}
        self._services = services
        self._send = send
        self._version = version
        self._addresses: tuple[str, ...] = ()
        self._dropped: list[Connection] = []
        """The connections to released addresses, until the root leader has been told of them."""
        self._valid_until = -math.inf
        self._renew = Prompt()
        self._changing = trio.Lock()
        self._error = ""
        self._failed_at = -math.inf

    async def run(self, stopped: trio.Event) -> None:
        """Send heartbeats until `stopped` is set, then hand the addresses back."""
        async with open_tasks() as tasks:
            tasks.start_soon(self._send_heartbeats)
            tasks.start_soon(self._enforce_lease)
            await stopped.wait()
            tasks.cancel_scope.cancel()
        await self._release_except(())
        with suppress(CfsError):  # the leases then expire, and the gateway is reported as down
            await self._send(
                GatewayHeartbeat(
                    version=self._version,
                    services=(),
                    connections=tuple(self._dropped),
                    leaving=True,
                )
            )

    async def _send_heartbeats(self) -> None:
        await run_periodically(
            self._heartbeat,
            HEARTBEAT_S,
            worker=Worker("gateway-heartbeat"),
            failure_event="gateway_heartbeat_failed",
            retry_s=RETRY_S,
            tolerate=(CfsError, OSError),
            prompt=self._renew,
        )

    def _is_leased(self) -> bool:
        return trio.current_time() < self._valid_until

    async def _enforce_lease(self) -> None:
        while True:
            if self._is_leased():
                await trio.sleep_until(self._valid_until)
                continue
            async with self._changing:
                if not self._is_leased():
                    await self._release_except(())
            await trio.sleep(RETRY_S)

    async def _heartbeat(self) -> None:
        reports = [service.report() for service in self._services]
        able = (
            any(report.protocol in FILE_PROTOCOLS for report in reports)
            and not any(report.error for report in reports)
            and trio.current_time() >= self._failed_at + PENALTY_S
        )
        usable = _usable(self._addresses) if able else {}
        held = tuple(self.held)
        # Not on the data path's threads, where it could wait until the lease has expired.
        connections = await trio.to_thread.run_sync(interfaces.connections, held) if held else []
        sent, dropped = trio.current_time(), self._dropped
        orders = await self._send(
            GatewayHeartbeat(
                version=self._version,
                held=tuple(self.held),
                eligible=tuple(usable),
                services=tuple(replace(r, clients=r.clients[:CLIENTS_MAX]) for r in reports),
                connections=(*dropped, *connections)[:CLIENTS_MAX],
                error=self._error,
            )
        )
        async with self._changing:
            self._addresses = orders.addresses
            if self._dropped is dropped:  # else the lease has expired meanwhile
                self._dropped = []
            await self._release_except(orders.granted)
            self._valid_until = sent + ADDRESS_LEASE_S
            if trio.current_time() >= self._failed_at + 2 * PENALTY_S:
                self._error = ""
            try:
                for address in orders.granted:
                    await self._hold(address, usable[address], orders.orphaned, sent)
            except (OSError, CfsError) as error:
                self._error = f"cannot serve the address {address}: {error}"
                self._failed_at = trio.current_time()
                LOG.error("service_address_failed", address=address, error=str(error))
                await self._release_except(())

    async def _hold(
        self, address: str, interface: int, orphaned: Sequence[Connection], sent: float
    ) -> None:
        left_s = round(self._valid_until - trio.current_time())
        if left_s <= 0:
            return
        interfaces.lease(interface, address, left_s)
        is_new = address not in self.held
        held = self.held.setdefault(address, _Held(interface, [], Mandate(self._renew)))
        held.mandate.extend(self._valid_until, since=sent)
        if is_new:
            for service in self._services:
                await service.address_gained(address, held.mandate)
            LOG.info("service_address_gained", address=address)
        if added := {c for c in orphaned if c[0] == address}.difference(held.orphaned):
            # A previous holder that was cut off reports its connections late.
            held.orphaned = (sorted(added) + held.orphaned)[: 2 * CLIENTS_MAX]
            held.announcements, held.announced_at = ANNOUNCEMENTS, -math.inf
        # Early renewals must not send all announcements into one burst of packet loss.
        if held.announcements and sent >= held.announced_at + HEARTBEAT_S / 2:
            held.announcements, held.announced_at = held.announcements - 1, sent
            interfaces.announce(interface, address)
            try:
                interfaces.tickle(held.orphaned)
            except OSError as error:  # those clients reconnect after their own timeout
                LOG.warning("clients_not_notified", address=address, error=str(error))

    async def _release_except(self, kept: Sequence[str]) -> None:
        lost = [a for a, held in self.held.items() if a not in kept or held.mandate.is_revoked]
        for address in lost:
            self.held[address].mandate.revoke()
        for service in self._services:
            for address in lost:
                await service.address_lost(address)
        for address in lost:
            with suppress(OSError):  # it expires with its lease
                interfaces.remove(self.held.pop(address).interface, address)
            LOG.info("service_address_lost", address=address)
        if lost:
            # Without its address this machine cannot tell the clients, so the successor must. They
            # are listed only now, because the kernel accepts connections until the address is gone.
            with suppress(OSError):
                self._dropped = (interfaces.connections(lost) + self._dropped)[:CLIENTS_MAX]


def remove_stale_addresses() -> None:
    """Remove the service addresses that a killed gateway has left, before a service listens.

    This process has no lease for them, so it would not drop their calls after a takeover.
    """
    with suppress(OSError):  # without the capability, it has added none either
        interfaces.remove_expiring(math.ceil(ADDRESS_LEASE_S))


def _usable(addresses: Sequence[str]) -> dict[str, int]:
    """Return the interface for each address that lies in one of this machine's subnets."""
    subnets = interfaces.subnets() if addresses else []
    own = {subnet.address.ip for subnet in subnets}
    return {
        str(address): subnet.interface
        for subnet in sorted(subnets, key=lambda subnet: subnet.address.network.prefixlen)
        for address in map(IPv4Address, addresses)
        if address in subnet.address.network and address not in own
    }
