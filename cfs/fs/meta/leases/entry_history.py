"""Remembers which entries of shared directories have changed, so that a turn needs no listing.

Every change of an entry increments its directory's data version. The history maps versions to
names, and answers only if it has the name for *every* version in question. A change that it did not
see, such as a cross-shard transaction or one under an earlier leader, therefore costs a listing and
is never missed.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from cfs.core.api.meta import OpResult, Rename
from cfs.core.kv import Reader
from cfs.core.meta import entries, keys
from cfs.core.meta.operations import OPERATIONS
from cfs.net.caches import cache_limit

NAMES_MAX = cache_limit(32_768)
"""The capacity for one shard: about 8 MB, and several seconds of its fastest creates."""
CHANGES_MAX = 8_192
"""The most changes in one reply, which keeps the leader responsive."""


class EntryHistory:
    """The latest changed names in the shared directories of one shard."""

    def __init__(self, is_shared: Callable[[int], bool]) -> None:
        self._is_shared = is_shared
        self._names: OrderedDict[tuple[int, int], bytes] = OrderedDict()

    def applied(self, op: Any, result: OpResult) -> None:
        """Record the names that a successful operation has changed."""
        names = OPERATIONS[type(op)].names(op)
        if not any(self._is_shared(parent) for parent, _ in names) or _may_be_idle(op, result):
            return
        versions = {attr.ino: attr.data_version for attr in result.attrs}
        for parent, name in names:
            if parent in versions:
                self._names[parent, versions[parent]] = name
                versions[parent] -= 1  # a rename within a directory counts twice
        while len(self._names) > NAMES_MAX:
            self._names.popitem(last=False)

    def between(
        self, state: Reader, ino: int, version: int, current: int
    ) -> tuple[tuple[bytes, int, int, int], ...] | None:
        """Return `EntryChanges.entries` for an earlier and the current version of a directory."""
        if not 0 <= current - version <= CHANGES_MAX:
            return None
        names: dict[bytes, None] = {}
        for number in range(version + 1, current + 1):
            if (name := self._names.get((ino, number))) is None:
                return None
            names[name] = None
        return tuple(_current(state, ino, name) for name in names)


def _may_be_idle(op: Any, result: OpResult) -> bool:
    """Return whether an operation may have succeeded without a change, and so without a version."""
    if not isinstance(op, Rename) or not result.attrs:
        return False
    moved = result.attrs[0]
    is_linked = moved.nlink > 1 and not stat.S_ISDIR(moved.mode)
    return is_linked or (op.parent, op.name) == (op.new_parent, op.new_name)


def _current(state: Reader, parent: int, name: bytes) -> tuple[bytes, int, int, int]:
    slot = entries.find(state, parent, name)
    if slot is None:
        return name, 0, 0, 0
    return name, slot.ino, slot.kind, keys.cookie(keys.name_hash(name), slot.slot)
