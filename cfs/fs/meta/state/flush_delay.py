"""Postpones the periodic flush to LMDB while a large directory is changing.

Entries are stored in the order of their name hashes, so in a large directory nearly every change
dirties a page of its own. The more changes a flush has, the more of them share a page. Durability
is unaffected, because the log holds every change until it is flushed.
"""

from __future__ import annotations

from cfs.core.ids import ROOT_GROUP
from cfs.core.meta import keys
from cfs.core.meta.records import INODE
from cfs.fs.meta.state.state import GroupState, State

LARGE_ENTRIES = 4096
DELAY_S = 10.0
"""The longest delay. `FLUSH_BYTES` limits the memory, and the log to replay after a crash."""
SKIPPED_MAX = 50_000
"""The unflushed deletions that scans may step over, about 30 ms of work, before the delay ends."""


class FlushDelay:
    """Decides whether a periodic flush waits for more changes."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._until: float | None = None

    def should_wait(self, now: float, *, urgent: bool) -> bool:
        """Return whether to skip this flush; the caller flushes if not."""
        groups = self._state.groups.values()
        if not urgent and sum(group.unflushed.skipped for group in groups) < SKIPPED_MAX:
            if self._until is None and any(map(_changes_large_directory, groups)):
                self._until = now + DELAY_S
            if self._until is not None and now < self._until:
                return True
        self._until = None
        return False


def _changes_large_directory(group: GroupState) -> bool:
    changes = group.unflushed.values
    if group.group == ROOT_GROUP or not changes:
        return False
    if any(key[:1] == b"E" for key in changes):  # only large directories have a name index
        return True
    # A directory's inode changes with its entries.
    parents = {keys.number_at(key, 1) for key in changes if key[:1] == b"d"}
    inodes = (changes.get(keys.inode(parent)) for parent in parents)
    return any(inode and INODE.decode(inode).size > LARGE_ENTRIES for inode in inodes)
