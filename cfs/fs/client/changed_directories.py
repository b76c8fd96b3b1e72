"""Finds the directories in or below which something has changed since a snapshot, and the names.

The shards list the changed inodes. A file does not know its directories, so their entries are
searched for: first where the file usually is, then in its own shard, and only then everywhere.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import TypeVar

from cfs.core.api import meta, snapshots
from cfs.core.api.methods import (
    META_CHANGED,
    META_COMPARE_ENTRIES,
    META_GETATTR,
    META_NAMES,
    Method,
    ReplyT,
)
from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO, Ino, ShardId, group_of, shard_of
from cfs.core.kv import prefix_end
from cfs.core.meta import access, keys
from cfs.fs.client.client import Client
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.snapshot_view import SnapshotView
from cfs.net.retry import pages
from cfs.net.tasks import run_all

CHANGES_MAX = 20_000
"""The number of changed inodes above which the caller must walk the trees instead."""
NAMES_MAX = 20_000
"""The number of changed names in a directory above which the caller must list it instead."""
NEARBY_ENTRIES = 512
NEARBY_MISSES_MAX = 16
SEARCHED_ENTRIES = 4096
SHARDS_AT_ONCE = 8


async def compare(client: Client, top: int, other: int, caller: meta.Caller | None) -> Comparison:
    """Find the directories that differ in two versions of the directory `top`.

    At least one of the two is in a snapshot. Raises Refused if the shards cannot tell, and EACCES
    if the result would describe directories that the caller may not enter.
    """
    view = SnapshotView(client)
    epochs = sorted([await view.epoch(number) for number in (top, other) if number >= SNAPSHOT_BIT])
    if client.router.level() < snapshots.DIFF_LEVEL or len({*map(snapshots.is_local, epochs)}) != 1:
        raise Refused("the shards cannot compare these snapshots")
    comparison = Comparison(client, *epochs)
    await comparison.search(view.live_ino(top) if top >= SNAPSHOT_BIT else top, caller)
    return comparison


_Request = TypeVar("_Request", bound=snapshots.GetChanged | snapshots.FindNames | meta.GetAttr)


class Comparison:
    """The differences of two trees. All links and ancestors are those of the older snapshot."""

    def __init__(self, client: Client, base: int, later: int = 0) -> None:
        self._client = client
        self._base = base
        self._later = later
        self.directories: set[int] = set()
        """The changed directories below the top, and those on the way to them."""
        self._modified: set[int] = set()
        """The directories whose own attributes or entries may have changed."""
        self._wanted: dict[int, int] = {}
        """How many names of each changed file are still to be found."""
        self._files: dict[int, set[bytes]] = defaultdict(set)
        """The names of the changed files, by directory."""
        self._subdirectories: dict[int, set[int]] = defaultdict(set)
        """The members of `directories`, by parent."""
        self._last: tuple[int, list[bytes]] = 0, []

    async def search(self, top: int, caller: meta.Caller | None) -> None:
        """Fill `directories`. Raises as `compare` does."""
        shards = set(range(self._client.router.shards()))
        await run_all(self._list_changes, shards, at_once=SHARDS_AT_ONCE)
        for limit in (NEARBY_ENTRIES, SEARCHED_ENTRIES):  # parallel writers interleave directories
            # A file is usually in a directory created just before it, or where this client saw
            # it. If it was renamed or unlinked, then its directory has changed too.
            files = sorted(self._wanted, reverse=True)
            await self._search_nearby((ino for ino in files if ino in self._wanted), limit)
            cached = filter(None, map(self._client.inodes.get, self._wanted))
            await self._search_nearby({inode.parent for inode in cached} - {0}, limit)
            await self._search_nearby(self._modified, limit)
        homes: set[int] = {shard_of(Ino(ino)) for ino in self._wanted}
        for part in (homes, shards - homes):
            await run_all(self._search_shard, part, at_once=SHARDS_AT_ONCE)
        await self._add_ancestors(top, caller)

    async def names(self, directory: int, size: int) -> list[bytes]:
        """Return, sorted, the names in a directory of about `size` entries that may differ.

        Raises Refused if the caller must list the directory instead.
        """
        if self._last[0] != directory:  # the caller asks for each version and each page
            names = await self._changed_entries(directory) if directory in self._modified else set()
            names.update(self._files.get(directory, ()))
            wanted = set(self._subdirectories.get(directory, ()))
            start, before = keys.entries_range(directory)
            shard, limit = shard_of(Ino(directory)), max(size, NEARBY_ENTRIES)
            while wanted and before > start:
                reply = await self._find(shard, wanted, before, limit)
                names.update(name for _, _, name in reply.entries)
                wanted.difference_update(ino for ino, _, _ in reply.entries)
                before = reply.before
            self._last = directory, sorted(names)
        return self._last[1]

    async def _changed_entries(self, directory: int) -> set[bytes]:
        client, shard = self._client, shard_of(Ino(directory))
        if client.router.level() < snapshots.ENTRY_DIFF_LEVEL:
            raise Refused("the shards cannot compare directory entries")
        await client.queue.drained(client.deadline())
        names: set[bytes] = set()
        before = b""
        while len(names) < NAMES_MAX:
            request = snapshots.CompareEntries(
                shard=shard,
                session=client.session.id,
                ino=directory,
                base=self._base,
                later=self._later,
                before=before,
            )
            reply: snapshots.ChangedEntries = await client.session.read(
                shard, META_COMPARE_ENTRIES, request, deadline=client.deadline()
            )
            names |= reply.names
            if not (before := reply.before):
                return names
        raise Refused("too much has changed")

    async def _list_changes(self, shard: int) -> None:
        async def fetch(after: int) -> snapshots.Changed:
            if len(self._modified) + len(self._wanted) >= CHANGES_MAX:
                raise Refused("too much has changed")
            request = snapshots.GetChanged(
                shard=shard, base=self._base, later=self._later, after=after
            )
            return await self._call(META_CHANGED, request)

        async for reply in pages(fetch, 0):
            self._modified.update(reply.directories)
            self._wanted |= reply.files

    async def _search_nearby(self, inos: Iterable[int], limit: int) -> None:
        """Search the directories with these inode numbers or just below, while that succeeds."""
        misses = 0
        for ino in inos:
            if not (count := len(self._wanted)) or misses == NEARBY_MISSES_MAX:
                return
            await self._search(shard_of(Ino(ino)), keys.entries_range(ino)[1], limit)
            misses += len(self._wanted) == count

    async def _search_shard(self, shard: int) -> None:
        before = prefix_end(b"d")
        while before and self._wanted:
            before = await self._search(shard, before, SEARCHED_ENTRIES)

    async def _add_ancestors(self, top: int, caller: meta.Caller | None) -> None:
        is_below = {ROOT_INO: False, self._client.root: False, top: True}
        for start in self._modified.union(self._files):
            chain: dict[int, meta.Attr] = {}
            ino = start
            while ino not in is_below and ino not in chain:
                shard = shard_of(Ino(ino))
                request = meta.GetAttr(shard=shard, session=0, ino=ino, snapshot=self._base)
                chain[ino] = (await self._call(META_GETATTR, request)).attr
                ino = chain[ino].parent
            below = is_below.get(ino, False)
            is_below |= dict.fromkeys(chain, below)
            for attr in chain.values() if below else ():
                access.may_enter(attr, caller)
                self._subdirectories[attr.parent].add(attr.ino)
        self.directories = {ino for ino, below in is_below.items() if below}

    async def _search(self, shard: int, before: bytes, limit: int) -> bytes:
        reply = await self._find(shard, self._wanted, before, limit)
        for ino, directory, name in reply.entries:
            if name not in self._files[directory]:
                self._files[directory].add(name)
                if left := self._wanted.pop(ino, 1) - 1:
                    self._wanted[ino] = left
        return reply.before

    async def _find(
        self, shard: int, inos: Iterable[int], before: bytes, limit: int
    ) -> snapshots.FoundNames:
        request = snapshots.FindNames(
            shard=shard, snapshot=self._base, inos=frozenset(inos), before=before, limit=limit
        )
        return await self._call(META_NAMES, request)

    async def _call(self, method: Method[_Request, ReplyT], request: _Request) -> ReplyT:
        client, group = self._client, group_of(ShardId(request.shard))
        return await client.router.call(group, method, request, deadline=client.deadline())
