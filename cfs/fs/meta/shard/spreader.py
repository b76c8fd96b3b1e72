"""Decides on a shard leader which new directories are spread; see `cfs.core.meta.spreading`."""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.api.annex import IN_ANNEX
from cfs.core.api.meta import Attr
from cfs.core.ids import ALL_VOLUMES, ROOT_INO, Ino, shard_of
from cfs.core.meta import keys, read, spreading
from cfs.core.meta.records import XATTR
from cfs.fs.meta.replicas.host import Group
from cfs.net.ports import WallClock


class Spreader:
    """The load and the spreading budget of one shard during one leader's term."""

    def __init__(self, group: Group, clock: WallClock) -> None:
        self._group = group
        self._clock = clock
        self._load = spreading.Load()
        self._budget = spreading.Budget()

    def is_loaded(self) -> bool:
        """Return whether the shard is large or busy enough to spread automatically."""
        if self._group.level < levels.SHARD_GROWTH:
            return False
        if self._load.is_due(now := trio.current_time()):
            totals = read.totals(self._group.state)
            self._load.sample(now, inodes=totals.inodes, changes=totals.changes)
        return self._load.loaded

    def spreads(self, parent: int) -> bool:
        """Return whether a new subdirectory of `parent` is placed by its hash now."""
        if (setting := self._setting(parent)) is not None:
            return setting
        if parent == ROOT_INO or self._is_of_volumes(parent):
            return True
        if not self.is_loaded() or not self._budget.available(trio.current_time()):
            return False
        directory = self._attr(parent)
        return (
            directory is not None
            and spreading.is_hub(directory, self._attr, self._clock.time_ns())
            and (directory.parent == ROOT_INO or self._setting(directory.parent) is not False)
        )

    def record(self, parent: int) -> None:
        """Charge the budget for a directory that was created in another shard."""
        if parent != ROOT_INO and not self._is_of_volumes(parent) and self._setting(parent) is None:
            self._budget.spend(trio.current_time())

    def _is_of_volumes(self, ino: int) -> bool:
        """Return whether a directory is the one that holds the roots of volumes."""
        inode = read.inode(self._group.state, ino) if shard_of(Ino(ino)) == 0 else None
        return inode is not None and inode.volume == ALL_VOLUMES

    def _setting(self, ino: int) -> bool | None:
        stored = self._group.state.get(keys.xattr(ino, spreading.SPREAD_XATTR))
        if stored is None:
            return None
        is_off = XATTR.decode(stored).value in spreading.OFF
        return not (is_off and self._group.level >= levels.SHARD_GROWTH)

    def _attr(self, ino: int) -> Attr | None:
        """Return a directory's attributes; None for an annex, which must stay in one shard."""
        inode = read.inode(self._group.state, ino)
        return None if inode is None or inode.flags & IN_ANNEX else inode.attr(ino)
