"""Messages about the state that storage nodes keep for a metadata restore.

That is the cluster map, and an encrypted copy of the access tables, which is sent as the payload.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.cluster import ClusterMap

Position = tuple[int, int]
"""A state of the root group: its map epoch and its log index. A restore raises the epoch."""


class KeepAccess(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Durably store the map and a copy of the access tables, unless a later one is stored."""

    position: Position


class LastState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A storage node's newest map. The payload is its file of access tables, if it has one."""

    map: ClusterMap
    has_stayed_up: bool
    """Whether the node has run without a restart since a root leader last answered it."""
