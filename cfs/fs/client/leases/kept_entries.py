"""Keeps the entries of shared directories from one turn to the next.

The entries that were cached at the end of a turn are set aside. The next turn brings them up to
date with the names that have changed since (`cfs.fs.meta.leases.entry_history`). They are never
served before that.
"""

from __future__ import annotations

import msgspec
import trio

from cfs.core.api.entry_changes import EntryChanges, GetEntryChanges
from cfs.core.api.methods import META_ENTRY_CHANGES
from cfs.core.meta.name_filter import NameFilter
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session

KEPT_S = 5.0
"""How long entries are kept for the next turn; longer than a round or a pause."""
DIRECTORIES_MAX = 64


class _Kept(msgspec.Struct, frozen=True):
    """All entries of a directory at one data version."""

    version: int
    entries: dict[bytes, CachedEntry]
    folded: NameFilter | None
    until: float


class KeptEntries:
    """The entries of the directories whose delegations were most recently recalled."""

    def __init__(self, session: Session, replies: Replies, cache: Cache, limits: Limits) -> None:
        self._session = session
        self._replies = replies
        self._cache = cache
        self._limits = limits
        self._kept: dict[int, _Kept] = {}

    def __contains__(self, ino: int) -> bool:
        return ino in self._kept

    def keep(self, inode: Inode) -> None:
        """Set a delegated directory's entries aside, just before its cache is dropped."""
        # An operation in flight may have changed the version before its entries.
        is_settled = not (inode.changing or inode.barred or inode.pending)
        if inode.attr is not None and inode.complete and is_settled and self._cache.leased(inode):
            version, until = inode.attr.data_version, trio.current_time() + KEPT_S
            self._kept.pop(inode.ino, None)
            self._kept[inode.ino] = _Kept(version, inode.entries, inode.folded, until)
            self.trim()

    async def resume(self, inode: Inode, deadline: float) -> None:
        """Complete the cache of a delegated directory from its kept entries, if possible."""
        ino = inode.ino
        if (kept := self._kept.get(ino)) is None:
            return
        if self._is_at(inode, kept.version):
            self._restore(inode, self._kept.pop(ino))
            return
        request = GetEntryChanges(
            shard=inode.shard, session=self._session.id, ino=ino, since=kept.version
        )
        with self._replies.request() as token:
            reply: EntryChanges = await self._session.read(
                inode.shard, META_ENTRY_CHANGES, request, deadline=deadline
            )
            if self._kept.get(ino) is not kept or not self._replies.passes(token, ino):
                return
            if reply.entries is None:
                del self._kept[ino]
            elif self._is_at(inode, reply.version):
                for name, child, kind, cookie in reply.entries:
                    kept.entries.pop(name, None)
                    if child or kept.folded is not None:
                        kept.entries[name] = CachedEntry(name, child, kind, cookie, reply.at)
                self._restore(inode, self._kept.pop(ino))

    def trim(self) -> None:
        """Drop the kept entries that are old, or that exceed the size of the cache."""
        now, count = trio.current_time(), 0
        for newer, (ino, kept) in enumerate(reversed(list(self._kept.items()))):
            count += len(kept.entries)
            if kept.until < now or count > self._limits.entries or newer >= DIRECTORIES_MAX:
                del self._kept[ino]

    def clear(self) -> None:
        """Forget all directories, because a restore may have reused their versions."""
        self._kept.clear()

    def _is_at(self, inode: Inode, version: int) -> bool:
        """Return whether a directory is delegated, and certainly has this data version."""
        attr = self._cache.attr(inode.ino)
        is_settled = inode.writable and not (inode.barred or inode.pending)
        return is_settled and attr is not None and attr.data_version == version

    def _restore(self, inode: Inode, kept: _Kept) -> None:
        self._replies.close_ino(inode.ino)  # replies to earlier requests are now stale
        self._cache.restore(inode, kept.entries, kept.folded)
