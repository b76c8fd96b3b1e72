"""Gateway heartbeats, service addresses, NFS exports and receipts."""

from __future__ import annotations

from typing import Literal

import msgspec

GATEWAYS_LEVEL = 4
"""The feature level for everything in this module."""
HEARTBEAT_S = 1.0
ADDRESS_LEASE_S = 5.0
"""How long a gateway may serve an address after it sent the heartbeat that renewed it."""
EXPORTS_REFRESH_S = 1.0
"""The interval at which gateways fetch the exports. During an outage the last ones apply."""
CLIENTS_MAX = 1024
"""Maximum number of clients or connections in one list of a heartbeat."""

Connection = tuple[str, int, str, int]
"""A TCP connection: service address and port, client address and port."""


class Export(msgspec.Struct, frozen=True, kw_only=True):
    """The access that one client network has to one directory over NFS."""

    path: str
    ino: int
    """The directory; the export follows it if it is renamed."""
    network: str
    read_only: bool
    squash: Literal["root", "all", "none"]
    insecure_ports: bool
    """Whether requests may come from ports that unprivileged users can bind."""


class Exports(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All NFS exports, and the key that signs file handles; it is created with the first export."""

    handle_key: bytes = b""
    exports: tuple[Export, ...] = ()


class ServiceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one protocol on one gateway."""

    protocol: str
    listen: str
    clients: tuple[str, ...] = ()
    """The IP addresses of the connected clients."""
    error: str = ""
    """Why the protocol is not being served; empty if it is."""


class GatewayHeartbeat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A gateway's periodic report, which also renews its service addresses."""

    version: str
    services: tuple[ServiceReport, ...]
    held: tuple[str, ...] = ()
    """The service addresses that the gateway serves under a valid lease."""
    eligible: tuple[str, ...] = ()
    """The service addresses that it could serve."""
    connections: tuple[Connection, ...] = ()
    error: str = ""
    """Why it cannot configure service addresses."""
    leaving: bool = False
    """Whether this is the last heartbeat before a planned stop."""


class GatewayOrders(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The root leader's reply to a heartbeat."""

    addresses: tuple[str, ...] = ()
    """All service addresses of the site."""
    granted: tuple[str, ...] = ()
    orphaned: tuple[Connection, ...] = ()
    """The previous holders' connections to newly granted addresses."""


class GatewayStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway in the cluster status."""

    name: str
    state: str
    """`up`, `down`, or `unknown` for the first seconds of a new root leader."""
    version: str = ""
    services: tuple[ServiceReport, ...] = ()
    error: str = ""


class AddressStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A service address and the gateway that serves it, if any."""

    address: str
    gateway: str


class GetReceipt(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask whether a request has taken effect in a shard; see `cfs.core.meta.receipts`."""

    shard: int
    request_id: bytes


class Receipt(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to `GetReceipt`."""

    exists: bool
