"""The base class of root Raft group commands, which are encoded as tagged msgpack arrays."""

from __future__ import annotations

import msgspec


class Command(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag=True):
    """The base class of the commands in the cluster-control Raft group's log."""
