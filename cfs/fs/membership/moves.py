"""Address changes that the cluster map does not show yet.

The map cannot change while the metadata nodes do not find each other. So a member's directory may
hold `moves`, a JSON object whose member `moves` lists nodes with their old and new addresses. A
move applies while the map has the old address, and is forgotten once the map has any other. Each
node announces its own move in its heartbeats.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cfs.core.api.cluster import ClusterMap, Node
from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE, Format, read_json

_FORMAT = Format("the pending address changes", "the process does not start")
Address = tuple[str, int]


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """The change of one node's address."""

    node_id: int
    old: Address
    new: Address


class _File(msgspec.Struct, frozen=True, kw_only=True):
    format: int
    moves: tuple[Move, ...]


def pending(moves: Iterable[Move], cluster_map: ClusterMap) -> tuple[Move, ...]:
    """Return the moves whose nodes are still at their old addresses in a map."""
    addresses = {node.node_id: (node.host, node.port) for node in cluster_map.nodes}
    return tuple(move for move in moves if addresses.get(move.node_id) == move.old != move.new)


def extended(moves: Iterable[Move], targets: Iterable[tuple[Node, Address]]) -> tuple[Move, ...]:
    """Return the moves with new targets for some nodes of the map."""
    added = [Move(node_id=n.node_id, old=(n.host, n.port), new=new) for n, new in targets]
    return tuple({move.node_id: move for move in (*moves, *added)}.values())


def encode(moves: tuple[Move, ...]) -> bytes:
    """Return the contents of the file."""
    return msgspec.json.encode(_File(format=_FORMAT.version, moves=moves)) + b"\n"


def decode(data: bytes, name: str) -> tuple[Move, ...]:
    """Read the contents of the file. Raises Corrupt, Newer."""
    try:
        return read_json(data, _File, _FORMAT, name).moves
    except UNREADABLE as error:
        raise Corrupt(
            f"{name} cannot be read ({error}): remove it, and repeat cfs node readdress"
        ) from error
