"""Messages that report which transport a node's incoming connections use."""

from __future__ import annotations

import msgspec


class GetLinks(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a node for its links. Only nodes whose heartbeat has `connections` serve this."""


class Link(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The connections from one address to a node that use the same transport."""

    address: str
    members: tuple[str, ...]
    """The names in the callers' certificates, except on connections of the native engine."""
    transport: str
    """`rdma`, `tcp` or `shared memory`."""
    connections: int
    reason: str = ""
    """Why the kernel fell back to TCP."""


class Links(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's incoming links."""

    links: tuple[Link, ...]
