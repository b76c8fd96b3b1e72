"""Decides which gateway serves each floating IP address, for one term of a root Raft leader.

An address never has two holders. A gateway stops serving it `ADDRESS_LEASE_S` after it *sent* its
last answered heartbeat. The leader gives it to another only when the holder reports that it has let
go, or `TAKEOVER_S` after it *received* that heartbeat. Nothing is stored: a new leader confirms the
leases that gateways report, and waits `TAKEOVER_S` before it grants any other address.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cfs.core.api.gateways import (
    ADDRESS_LEASE_S,
    CLIENTS_MAX,
    HEARTBEAT_S,
    Connection,
    GatewayHeartbeat,
    GatewayOrders,
)

TAKEOVER_S = ADDRESS_LEASE_S + 1.5
"""The time from a gateway's last lease renewal until another may take its IP address.

Includes the time that a kernel needs to remove the expired address of a killed gateway.
"""
RESPONSIVE_S = 2.5 * HEARTBEAT_S
"""The maximum age of a gateway's last heartbeat for it to be assigned another IP address."""
STABLE_S = 30.0
"""How long a gateway must have been up before addresses move to it only to even out the load."""


@dataclass(slots=True)
class Seen:
    """A gateway's last heartbeat, its arrival time, and since when the gateway has been up."""

    heartbeat: GatewayHeartbeat
    at: float
    since: float


@dataclass(slots=True)
class _Lease:
    holder: str
    until: float
    connections: tuple[Connection, ...] = ()
    withdrawn: bool = False


class AddressLeases:
    """The gateways that send heartbeats, and their leases. Times are monotonic seconds."""

    def __init__(self, now: float) -> None:
        self.gateways: dict[str, Seen] = {}
        self.settled_at = now + TAKEOVER_S
        """The time by which all IP address leases from earlier Raft leaders have expired."""
        self.avoided: frozenset[str] = frozenset()
        """The gateways in maintenance, which serve an address only if no other can."""
        self._leases: dict[str, _Lease] = {}
        self._dropped: list[Connection] = []
        """The connections that gateways report after releasing an address, for its next holder."""

    def heartbeat(
        self, now: float, name: str, heartbeat: GatewayHeartbeat, addresses: Sequence[str]
    ) -> GatewayOrders:
        """Record a heartbeat, and return which of the site's `addresses` its sender may serve."""
        since = self.gateways[name].since if self.is_up(now, name) else now
        self.gateways[name] = Seen(heartbeat, now, since)
        self._leases = {a: x for a, x in self._leases.items() if a in addresses or now < x.until}
        self._assign(now, heartbeat.held, name, addresses)
        granted = tuple(a for a in addresses if self._renew(now, name, a))
        dropped = [c for c in heartbeat.connections if c[0] not in heartbeat.held]
        self._dropped = [c for c in dropped + self._dropped if c[0] in addresses][:CLIENTS_MAX]
        orphaned = [c for c in self._dropped if c[0] in granted]
        for address in granted:
            lease = self._leases[address]
            if address in heartbeat.held:
                lease.connections = tuple(c for c in heartbeat.connections if c[0] == address)
                self._dropped = [c for c in self._dropped if c[0] != address]
            else:
                orphaned += lease.connections
        if heartbeat.leaving:
            del self.gateways[name]
        return GatewayOrders(addresses=tuple(addresses), granted=granted, orphaned=tuple(orphaned))

    def is_up(self, now: float, name: str) -> bool:
        """Return whether a gateway is sending heartbeats."""
        return name in self.gateways and now < self.gateways[name].at + TAKEOVER_S

    def server_of(self, now: float, address: str) -> str:
        """Return the gateway that has confirmed serving an address, or ""."""
        lease = self._leases.get(address)
        if lease is None or now >= lease.until or lease.holder not in self.gateways:
            return ""
        return lease.holder if address in self.gateways[lease.holder].heartbeat.held else ""

    def _assign(self, now: float, held: Sequence[str], name: str, addresses: Sequence[str]) -> None:
        """Assign all unleased floating IP addresses to gateways when a heartbeat arrives.

        Also confirms the leases that the sender has from an earlier leader.
        """
        for address in addresses:
            lease = self._leases.get(address)
            if lease is None and address in held:
                self._leases[address] = _Lease(name, now + TAKEOVER_S)
            elif now >= (self.settled_at if lease is None else lease.until) and (
                best := self._best(now, address, 0.0)
            ):
                seen, connections = self.gateways[best], lease.connections if lease else ()
                # A gateway whose clock stood still has missed the end of its lease. It must drop
                # the calls from that time first, because another one may have answered them.
                is_stale = address in seen.heartbeat.held
                self._leases[address] = _Lease(
                    best, seen.at + TAKEOVER_S, connections, withdrawn=is_stale
                )

    def _renew(self, now: float, name: str, address: str) -> bool:
        heartbeat, lease = self.gateways[name].heartbeat, self._leases.get(address)
        if lease is None or lease.holder != name or now >= lease.until:
            return False
        if address not in heartbeat.eligible or self._should_move(now, name, address):
            lease.withdrawn = True
        if not lease.withdrawn:
            lease.until = now + TAKEOVER_S
        elif address not in heartbeat.held:
            lease.until = now
        return not lease.withdrawn

    def _should_move(self, now: float, holder: str, address: str) -> bool:
        if holder in self.avoided:
            return self._best(now, address, 0.0) not in (None, *self.avoided)
        if any(
            lease.withdrawn and now < lease.until + TAKEOVER_S for lease in self._leases.values()
        ):
            return False  # one address moves at a time
        if _has_smb_clients(self.gateways[holder], address):
            return False  # they would lose their open files and locks
        best = self._best(now, address, STABLE_S)
        return best is not None and self._rank(now, best, extra=1) < self._rank(now, holder)

    def _best(self, now: float, address: str, up_s: float) -> str | None:
        candidates = (
            name
            for name, seen in self.gateways.items()
            if address in seen.heartbeat.eligible
            and seen.since + up_s <= now < seen.at + RESPONSIVE_S
        )
        return min(candidates, key=lambda name: (self._rank(now, name), name), default=None)

    def _rank(self, now: float, name: str, extra: int = 0) -> tuple[bool, int, int]:
        """Order gateways: not in maintenance, then more protocols, then fewer addresses."""
        load = sum(x.holder == name and now < x.until for x in self._leases.values())
        return name in self.avoided, -len(self.gateways[name].heartbeat.services), load + extra


def _has_smb_clients(gateway: Seen, address: str) -> bool:
    """Return whether a gateway may have SMB connections at a floating IP address."""
    heartbeat = gateway.heartbeat
    truncated = len(heartbeat.connections) >= CLIENTS_MAX
    ports = {str(port) for local, port, _, _ in heartbeat.connections if local == address}
    return any(
        service.listen.rpartition(":")[2] in ports or (truncated and service.clients)
        for service in heartbeat.services
        if service.protocol == "smb"
    )
