"""Tracks gateways on the root Raft leader, and leases floating IP addresses to them.

The site's service addresses and the names of the gateways that should be running are one secret of
the root group: a msgpack array [1, `Registry`]. A gateway is registered by its first heartbeat and
removed by a planned stop, so that a later leader also reports one that has died.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address
from typing import Annotated, Any

import msgspec
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.address_leases import AddressLeases
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.gateways import (
    GATEWAYS_LEVEL,
    AddressStatus,
    GatewayHeartbeat,
    GatewayOrders,
    GatewayStatus,
)
from cfs.core.api.methods import ROOT_GATEWAY
from cfs.core.api.secret_holders import VOLUME_S3_KEYS
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.formats import Format
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.volumes import ALLOW_ADVICE
from cfs.fs.root.cluster.keys import admission, web_names
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.handlers import Context, Handler, handles

ADDRESSES_MAX = 64
GATEWAYS_MAX = 1024
DOMAINS_MAX = 256
_FORMAT = Format(
    "the list of gateways and service addresses",
    "service addresses are not served",
    levels=(GATEWAYS_LEVEL,),
)


class Registry(msgspec.Struct, frozen=True, array_like=True):
    """A site's floating IP addresses and the names of its gateways."""

    addresses: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    domains: Annotated[tuple[str, ...], levels.Since(levels.GATEWAY_DOMAINS)] = ()
    """The limit on the names in gateways' HTTPS certificates; see `web_names`."""
    allowed: Annotated[tuple[int, ...], levels.Since(levels.VOLUMES)] = ()
    """The serials of the gateway certificates that may be exchanged for one for all volumes."""


REGISTRY = StoredTable("gateways", Registry, _FORMAT, feature="gateway failover")


class Gateways:
    """Handles gateway heartbeats and the `cfs gateway` commands."""

    def __init__(
        self, replica: RootReplica, vault: Vault, in_maintenance: Callable[[], frozenset[str]]
    ) -> None:
        self._in_maintenance = in_maintenance
        self._replica = replica
        self._registry = Stored(REGISTRY, replica, vault)
        self._exports = Stored(EXPORTS, replica, vault)
        self._of_all_volumes: set[str] = set()
        """The gateways whose last heartbeat came with a certificate for all volumes."""
        self._term = -1
        self._term_leases = AddressLeases(0.0)
        self.handlers: Mapping[str, Handler] = handles(ROOT_GATEWAY, self._heartbeat)
        self.table: Table = {
            admin.GatewayAddressAdd: self._add_address,
            admin.GatewayAddressRemove: self._remove_address,
            admin.GatewayDomainsGet: self._get_domains,
            admin.GatewayDomainsSet: self._set_domains,
            admin.GatewayForget: self._forget,
            admin.GatewayAllowVolumes: self._allow_volumes,
        }

    def is_down(self, name: str) -> bool:
        """Return whether a gateway has been silent for so long that it has no service address."""
        leases, now = self._leases(), trio.current_time()
        return now >= leases.settled_at and not leases.is_up(now, name)

    def status(self) -> tuple[tuple[GatewayStatus, ...], tuple[AddressStatus, ...]]:
        """Return the state of every registered gateway and floating IP address."""
        registry, leases, now = self._registry.get(), self._leases(), trio.current_time()

        def gateway(name: str) -> GatewayStatus:
            if not leases.is_up(now, name):
                return GatewayStatus(name=name, state="down" if self.is_down(name) else "unknown")
            last = leases.gateways[name].heartbeat
            return GatewayStatus(
                name=name,
                state="up",
                version=last.version,
                services=last.services,
                error=last.error,
                all_volumes=name in self._of_all_volumes,
            )

        return tuple(map(gateway, registry.names)), tuple(
            AddressStatus(address=a, gateway=leases.server_of(now, a)) for a in registry.addresses
        )

    def require_for_volumes(self, protocol: str) -> None:
        """Raise Refused if a protocol has running gateways, but none that can serve volumes.

        A volume's first export or share would take their service addresses or their lease.
        """
        running = [g for g in self.status()[0] if any(s.protocol == protocol for s in g.services)]
        if running and not any(gateway.all_volumes for gateway in running):
            name = running[0].name
            raise Refused(
                f"the {protocol.upper()} gateway {name} can serve only the default volume: "
                + ALLOW_ADVICE.format(name=name)
            )

    def workers(self) -> Iterator[WorkerStatus]:
        """Yield the background workers of the running gateways."""
        leases, now = self._leases(), trio.current_time()
        for name, gateway in sorted(leases.gateways.items()):
            if leases.is_up(now, name):
                yield from (replace(worker, node=name) for worker in gateway.heartbeat.workers)

    async def _heartbeat(
        self, context: Context, request: GatewayHeartbeat, _payload: Any
    ) -> GatewayOrders:
        await self._replica.confirm_leadership()
        name = context.peer.name
        if not request.leaving and name not in self._registry.get().names:
            await self._registry.update_shielded(
                lambda r: replace(r, names=_with(r.names, name, GATEWAYS_MAX))
            )
        addresses, leases = self._registry.get().addresses, self._leases()
        leases.avoided = self._in_maintenance()
        self._of_all_volumes &= leases.gateways.keys() - {name}
        if VOLUME_S3_KEYS.is_held_by(context.peer.role, context.peer.scope):
            self._of_all_volumes.add(name)
        elif request.eligible and self._lacks_exports(request):
            request = replace(request, eligible=())
        orders = leases.heartbeat(trio.current_time(), name, request, addresses)
        if request.leaving:  # only now, so that its addresses move without a wait for the disk
            await self._registry.update_shielded(
                lambda r: replace(r, names=_without(r.names, name))
            )
        return orders

    def _lacks_exports(self, heartbeat: GatewayHeartbeat) -> bool:
        """Return whether a gateway of the default volume would fail some NFS clients.

        It fails no SMB client, because it forwards them to the holder of the lease.
        """
        serves_nfs = any(service.protocol == "nfs" for service in heartbeat.services)
        return serves_nfs and any(export.volume for export in self._exports.get().exports)

    async def _allow_volumes(
        self, request: admin.GatewayAllowVolumes, _by: str
    ) -> admin.GatewayAllowed:
        name, recorded = request.name, admission.certificates(await self._replica.read())
        gateways = [c for c in recorded if c.role == Role.GATEWAY and not c.revoked]
        newest = {c.name: c for c in sorted(gateways, key=lambda c: c.expires_ms)}
        if name not in newest:
            raise NotFound(
                f"no member with the role gateway is named {name}; see 'cfs node list'. A gateway "
                "that runs with a client's directory must join with the role gateway"
            )
        if any(c.name == name and c.scope == WHOLE_CLUSTER for c in gateways):
            is_up = self._leases().is_up(trio.current_time(), name)
            return admin.GatewayAllowed(restart=is_up and name not in self._of_all_volumes)
        valid = {c.serial for c in newest.values()}
        await self._registry.update(
            lambda r: replace(r, allowed=tuple(sorted(valid & {*r.allowed, newest[name].serial})))
        )
        return admin.GatewayAllowed(restart=True)

    async def _add_address(self, request: admin.GatewayAddressAdd, _by: str) -> admin.Done:
        address = _unicast(request.address)
        if any(record.node.host == address for record in self._replica.nodes()):
            raise Refused(f"{address} is the address of a node: choose an unused address")
        await self._registry.update(
            lambda r: replace(r, addresses=_with(r.addresses, address, ADDRESSES_MAX))
        )
        return admin.Done()

    async def _remove_address(self, request: admin.GatewayAddressRemove, _by: str) -> admin.Done:
        address = request.address
        if address not in self._registry.get().addresses:
            raise NotFound(f"{address} is not a service address; see 'cfs gateway address list'")
        await self._registry.update(lambda r: replace(r, addresses=_without(r.addresses, address)))
        return admin.Done()

    async def _get_domains(
        self, _request: admin.GatewayDomainsGet, _by: str
    ) -> admin.GatewayDomains:
        return admin.GatewayDomains(domains=self._registry.get().domains)

    async def _set_domains(
        self, request: admin.GatewayDomainsSet, _by: str
    ) -> admin.GatewayDomains:
        domains = tuple(sorted(set(map(web_names.canonical, request.domains))))
        if len(domains) > DOMAINS_MAX:
            raise Refused(f"the limit is {DOMAINS_MAX} domains and networks; name wider ones")
        await self._registry.update(lambda r: replace(r, domains=domains))
        return admin.GatewayDomains(domains=domains)

    async def _forget(self, request: admin.GatewayForget, _by: str) -> admin.Done:
        name = request.name
        if name not in self._registry.get().names:
            raise NotFound(f"there is no gateway {name}; see 'cfs gateway list'")
        if self._leases().is_up(trio.current_time(), name):
            raise Refused(
                f"gateway {name} is running: stop it, which also removes it from the list"
            )
        await self._registry.update(lambda r: replace(r, names=_without(r.names, name)))
        self._leases().gateways.pop(name, None)
        return admin.Done()

    def _leases(self) -> AddressLeases:
        term = self._replica.require().term
        if term != self._term:
            self._term, self._term_leases = term, AddressLeases(trio.current_time())
        return self._term_leases


def _with(items: tuple[str, ...], item: str, limit: int) -> tuple[str, ...]:
    if item not in items and len(items) >= limit:
        raise Refused(f"{item} would exceed the limit of {limit}; remove one with cfs gateway")
    return tuple(sorted({*items, item}))


def _without(items: tuple[str, ...], item: str) -> tuple[str, ...]:
    return tuple(other for other in items if other != item)


def _unicast(text: str) -> str:
    try:
        address = IPv4Address(text)
    except ValueError:
        address = IPv4Address(0)
    if address.is_unspecified or address.is_multicast or address.is_reserved:
        raise Malformed(f"{text!r} is not an IPv4 unicast address; write one such as 192.0.2.10")
    return str(address)
