"""Gateway heartbeats, floating IP addresses, NFS exports and receipts."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from cfs.core.api.smb_domain import DomainReport
from cfs.core.api.workers import WorkerStatus
from cfs.core.levels import VOLUMES, Since

GATEWAYS_LEVEL = 4
"""The cluster feature level needed for NFS exports, gateway heartbeats and IP failover.

It applies to everything in this module.
"""
HEARTBEAT_S = 1.0
ADDRESS_LEASE_S = 5.0
"""How long a gateway may serve an address after it sent the heartbeat that renewed it."""
EXPORTS_REFRESH_S = 1.0
"""The interval at which gateways fetch the exports. During an outage the last ones apply."""
CLIENTS_MAX = 1024
"""Maximum number of clients or connections in one list of a heartbeat."""
MISSING_MAX = 16

Connection = tuple[str, int, str, int]
"""A TCP connection: floating IP address and port, client address and port."""


class Export(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The access that one client network has to one directory over NFS."""

    path: str
    ino: int
    """The directory's inode when it was exported. Gateways use the one that is at `path` now."""
    network: str
    read_only: bool
    squash: Literal["root", "all", "none"]
    insecure_ports: bool
    """Whether requests may come from ports that unprivileged users can bind."""
    volume: int = 0
    """The number of the directory's volume. Any but 0 needs `Exports.volumes_key`."""


class Exports(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All NFS exports, and the key that signs file handles; it is created with the first export."""

    handle_key: bytes = b""
    exports: tuple[Export, ...] = ()
    volumes_key: Annotated[bytes, Since(VOLUMES)] = b""
    """Signs the handles outside the default volume, whose members can read `handle_key`."""

    def key_of(self, export: Export) -> bytes:
        """Return the key that signs the handles of an export."""
        return self.volumes_key if export.volume else self.handle_key


class ServiceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one protocol on one gateway."""

    protocol: str
    listen: str
    clients: tuple[str, ...] = ()
    """The IP addresses of the connected clients."""
    error: str = ""
    """Why the protocol is not being served; empty if it is."""
    missing: tuple[str, ...] = ()
    """The first `MISSING_MAX` paths of exports or shares that do not lead to a directory."""
    domain: DomainReport | None = None
    settings_index: int = 0
    """The index in the root group's log of the settings in effect; 0 from an older release."""


class GatewayHeartbeat(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A gateway's periodic report, which also renews its floating IP addresses."""

    version: str
    services: tuple[ServiceReport, ...]
    held: tuple[str, ...] = ()
    """The floating IP addresses that the gateway serves under a valid lease."""
    eligible: tuple[str, ...] = ()
    """The floating IP addresses that the gateway could serve."""
    connections: tuple[Connection, ...] = ()
    error: str = ""
    """Why the gateway cannot configure floating IP addresses."""
    leaving: bool = False
    """Whether this is the last heartbeat before a planned stop."""
    workers: tuple[WorkerStatus, ...] = ()


class GatewayOrders(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to a gateway's heartbeat, which says which floating IP addresses it may serve."""

    addresses: tuple[str, ...] = ()
    """All floating IP addresses of the site."""
    granted: tuple[str, ...] = ()
    orphaned: tuple[Connection, ...] = ()
    """The TCP connections that other gateways had on the IP addresses that this one takes over."""


class GatewayStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway in the cluster status."""

    name: str
    state: str
    """`up`, `down`, or `unknown` for the first seconds of a new root Raft leader."""
    version: str = ""
    services: tuple[ServiceReport, ...] = ()
    error: str = ""
    all_volumes: bool = False
    """Whether the gateway is up and can serve every volume, not only the default one."""


class AddressStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A floating IP address and the gateway that serves it, if any."""

    address: str
    gateway: str


class GetReceipt(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard whether an NFS client's request has already taken effect.

    See `cfs.core.meta.receipts`.
    """

    shard: int
    request_id: bytes


class Receipt(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A metadata shard's answer to whether an NFS client's request has already taken effect."""

    exists: bool
