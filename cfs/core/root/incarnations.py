"""The last known incarnation of each node, which a new root leader compares with its heartbeats.

The records are not in the cluster map, so storing one changes no epoch.
"""

from __future__ import annotations

from typing import ClassVar

from cfs.core import levels
from cfs.core.api.incarnations import Incarnation
from cfs.core.kv import Reader, Writer
from cfs.core.root import records
from cfs.core.root.command import Command

records.add_kind(Incarnation)


class NoteIncarnations(Command, frozen=True, kw_only=True, tag="incarnations"):
    """Store the incarnations of some nodes, by node id. Unknown nodes are ignored."""

    LEVEL: ClassVar[int] = levels.INCARNATIONS

    nodes: tuple[tuple[int, Incarnation], ...]


def note(kv: Writer, command: NoteIncarnations) -> int:
    """Apply `NoteIncarnations`."""
    for node_id, incarnation in command.nodes:
        if kv.get(records.number_key(records.NODE_PREFIX, node_id)) is not None:
            kv.put(_key(node_id), records.encode(incarnation))
    return 0


def read(kv: Reader, node_id: int) -> Incarnation | None:
    """Return the stored incarnation of a node, if there is one."""
    return records.get(kv, Incarnation, _key(node_id))


def forget(kv: Writer, node_id: int) -> None:
    """Delete the incarnation of a node that is being removed."""
    if kv.get(_key(node_id)) is not None:
        kv.delete(_key(node_id))


def _key(node_id: int) -> bytes:
    return records.number_key(records.INCARNATION_PREFIX, node_id)
