"""The inodes, directory entries and shards that an operation touches, for recalls and latches.

Computed from the state before the operation, under the leader's latches; conservative: an inode
named here may turn out unchanged, one not named here is not changed.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable

import msgspec

from cfs.core.api.meta import Rename
from cfs.core.ids import ROOT_INO, Ino, shard_of
from cfs.core.kv import Reader
from cfs.core.meta import entries, keys
from cfs.core.meta.commands import Adjust, Attach, ClientOp, Detach, Empty, Step
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.records import INODE, Slot
from cfs.core.meta.renaming import EXCHANGE

_DEPTH_MAX = 4096


class Touched(msgspec.Struct, frozen=True, array_like=True):
    """The inodes (in this metadata shard only), entries and shards that an operation touches."""

    inos: tuple[int, ...]
    names: tuple[tuple[int, bytes], ...]
    shards: frozenset[int]


def touched(kv: Reader, op: ClientOp) -> Touched:
    """Return the inodes, directory entries and shards that an operation touches.

    They are seen from the shard of its first directory or inode.
    """
    row = OPERATIONS[type(op)]
    names = row.names(op)
    inos = dict.fromkeys([parent for parent, _ in names])
    inos.update(dict.fromkeys((*row.changes(op), *row.claims(op))))
    for name in row.leads(op):
        slot = _find(kv, *name)
        if slot is not None:
            inos[slot.ino] = None
    if not names:
        return Touched(tuple(inos), (), frozenset(shard_of(Ino(ino)) for ino in row.about(op)))
    home = shard_of(Ino(names[0][0]))
    shards = frozenset([shard_of(Ino(ino)) for ino in inos])
    here = inos if len(shards) == 1 else [ino for ino in inos if shard_of(Ino(ino)) == home]
    return Touched(tuple(here), tuple(dict.fromkeys(names)), shards)


def has_remote_ancestors(kv: Reader, op: Rename) -> bool:
    """Return whether a rename within one shard needs other shards to rule out a cycle."""
    if op.parent == op.new_parent:
        return False
    return _leaves_shard(kv, op.parent, op.name, op.new_parent) or (
        op.flags == EXCHANGE and _leaves_shard(kv, op.new_parent, op.new_name, op.parent)
    )


def inos_of(steps: Iterable[Step]) -> tuple[int, ...]:
    """List the inodes whose attributes or entries one metadata shard's transaction steps change."""
    inos: dict[int, None] = {}
    for step in steps:
        if isinstance(step, (Attach, Detach)):
            inos[step.parent] = None
        elif isinstance(step, (Adjust, Empty)):
            inos[step.ino] = None
    return tuple(inos)


def names_of(steps: Iterable[Step]) -> tuple[tuple[int, bytes], ...]:
    """List the directory entries that one metadata shard's transaction steps change."""
    return tuple((s.parent, s.name) for s in steps if isinstance(s, (Attach, Detach)))


def _leaves_shard(kv: Reader, parent: int, name: bytes, new_parent: int) -> bool:
    """Predict whether the walk of `renaming._check_ancestry` reaches another shard."""
    moved, ino = _find(kv, parent, name), new_parent
    if moved is None or moved.kind != stat.S_IFDIR:
        return False
    for _ in range(_DEPTH_MAX):
        if ino in {ROOT_INO, parent, moved.ino}:
            break
        if shard_of(Ino(ino)) != shard_of(Ino(parent)):
            return True
        value = kv.get(keys.inode(ino))
        if value is None or not (ino := INODE.decode(value).parent):
            break
    return False


def _find(kv: Reader, parent: int, name: bytes) -> Slot | None:
    return entries.find(kv, parent, name) if len(name) <= entries.NAME_BYTES_MAX else None
