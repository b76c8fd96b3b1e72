"""Selects the mkdirs that bypass a delegation, so that the shard leader can spread them.

See `cfs.core.meta.spreading`.
"""

from __future__ import annotations

import errno

import trio

from cfs.core import levels
from cfs.core.api.meta import Attr
from cfs.core.errors import suppress_errno
from cfs.core.ids import ROOT_INO
from cfs.core.meta.spreading import OFF, SPREAD_XATTR, Budget, is_hub
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.xattr_names import XattrNames
from cfs.fs.client.shards.session import Session
from cfs.net.ports import WallClock


class SpreadCheck:
    """Predicts from cached state whether a shard would spread a new directory."""

    def __init__(
        self, session: Session, cache: Cache, xattrs: XattrNames, clock: WallClock
    ) -> None:
        self._session = session
        self._cache = cache
        self._xattrs = xattrs
        self._clock = clock
        self._budget = Budget()

    async def fetch(self, parent: int, deadline: float) -> None:
        """Cache a directory's spreading setting."""
        if SPREAD_XATTR in await self._xattrs.of(parent, deadline):
            with suppress_errno(errno.ENODATA):
                await self._xattrs.value(parent, SPREAD_XATTR, deadline)

    def needs_leader(self, parent: Inode) -> bool:
        """Return whether a mkdir in a delegated directory must be sent to the shard leader."""
        if parent.ino == ROOT_INO or parent.xattr_names is None:
            return True
        if SPREAD_XATTR in parent.xattr_names:
            is_off = parent.xattrs.get(SPREAD_XATTR) in OFF
            return not (is_off and self._session.level() >= levels.SHARD_GROWTH)
        return self._is_automatic(parent)

    def record(self, parent: Inode) -> None:
        """Charge the budget for a mkdir that is sent to the shard leader."""
        if self._is_automatic(parent):
            self._budget.spend(trio.current_time())

    def _is_automatic(self, parent: Inode) -> bool:
        return (
            self._session.is_loaded(parent.shard)
            and parent.attr is not None
            and is_hub(parent.attr, self._attr, self._clock.time_ns())
            and self._budget.available(trio.current_time())
        )

    def _attr(self, ino: int) -> Attr | None:
        inode = self._cache.inodes.get(ino)
        return None if inode is None else inode.attr
