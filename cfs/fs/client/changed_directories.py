"""Finds the directories in or below which something has changed since a snapshot.

The shards list the changed inodes. A file does not know its directories, so their entries are
searched for: first in the directories created just before the file, where it usually is, and only
then everywhere.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from cfs.core.api import meta, snapshots
from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO, Ino, ShardId, group_of, shard_of
from cfs.core.kv import prefix_end
from cfs.core.meta import access, keys
from cfs.fs.client.client import Client
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.snapshot_view import SnapshotView
from cfs.net.tasks import run_all

CHANGES_MAX = 20_000
"""The number of changed inodes above which the caller must walk the trees instead."""
NEARBY_ENTRIES = 512
NEARBY_MISSES_MAX = 16
SEARCHED_ENTRIES = 4096
SHARDS_AT_ONCE = 8


async def changed_directories(
    client: Client, top: int, other: int, caller: meta.Caller | None
) -> set[int]:
    """Return the directories to compare in two versions of the directory `top`.

    At least one of the two is in a snapshot. Raises Refused if the shards cannot tell, and EACCES
    if the result would describe directories that the caller may not enter.
    """
    view = SnapshotView(client.router, client.deadline)
    epochs = sorted([await view.epoch(number) for number in (top, other) if number >= SNAPSHOT_BIT])
    if client.router.level() < snapshots.DIFF_LEVEL or len({*map(snapshots.is_local, epochs)}) != 1:
        raise Refused("the shards cannot compare these snapshots")
    search, shards = _Search(client, *epochs), range(client.router.shards())
    await run_all(search.list_changes, shards, at_once=SHARDS_AT_ONCE)
    for limit in (NEARBY_ENTRIES, SEARCHED_ENTRIES):  # parallel writers interleave directories
        await search.search_nearby(limit)
    await run_all(search.search_shard, shards, at_once=SHARDS_AT_ONCE)
    return await search.with_ancestors(view.live_ino(top) if top >= SNAPSHOT_BIT else top, caller)


class _Search:
    """The state of one search. All names and ancestors are those of the older snapshot."""

    def __init__(self, client: Client, base: int, later: int = 0) -> None:
        self._client = client
        self._base = base
        self._later = later
        self._directories: set[int] = set()
        self._wanted: dict[int, int] = {}
        """The link counts of the changed files whose names have not all been found."""
        self._names: dict[int, set[tuple[int, bytes]]] = defaultdict(set)

    async def list_changes(self, shard: int) -> None:
        after = 0
        while len(self._directories) + len(self._wanted) < CHANGES_MAX:
            request = snapshots.GetChanged(
                shard=shard, base=self._base, later=self._later, after=after
            )
            reply: snapshots.Changed = await self._call("meta.changed", request)
            self._directories.update(reply.directories)
            self._wanted |= reply.files
            if not (after := reply.after):
                return
        raise Refused("too much has changed")

    async def search_nearby(self, limit: int) -> None:
        misses = 0
        for ino in sorted(self._wanted, reverse=True):
            if ino in self._wanted and misses < NEARBY_MISSES_MAX:
                await self._search(shard_of(Ino(ino)), keys.entries(ino, 0), limit)
                misses += ino in self._wanted

    async def search_shard(self, shard: int) -> None:
        before = prefix_end(b"d")
        while before and self._wanted:
            before = await self._search(shard, before, SEARCHED_ENTRIES)

    async def with_ancestors(self, top: int, caller: meta.Caller | None) -> set[int]:
        """Return the changed directories below `top`, and those on the way to them."""
        is_below = {ROOT_INO: False, top: True}
        for start in self._directories:
            chain: dict[int, meta.Attr] = {}
            ino = start
            while ino not in is_below and ino not in chain:
                shard = shard_of(Ino(ino))
                request = meta.GetAttr(shard=shard, session=0, ino=ino, snapshot=self._base)
                chain[ino] = (await self._call("meta.getattr", request)).attr
                ino = chain[ino].parent
            below = is_below.get(ino, False)
            is_below |= dict.fromkeys(chain, below)
            for attr in chain.values() if below else ():
                access.may_enter(attr, caller)
        return {ino for ino, below in is_below.items() if below}

    async def _search(self, shard: int, before: bytes, limit: int) -> bytes:
        request = snapshots.FindNames(
            shard=shard,
            snapshot=self._base,
            inos=frozenset(self._wanted),
            before=before,
            limit=limit,
        )
        reply: snapshots.FoundNames = await self._call("meta.names", request)
        for ino, directory, name in reply.entries:
            self._directories.add(directory)
            self._names[ino].add((directory, name))
            if len(self._names[ino]) == self._wanted.get(ino):
                del self._wanted[ino]
        return reply.before

    async def _call(self, method: str, request: Any) -> Any:
        client, group = self._client, group_of(ShardId(request.shard))
        return await client.router.call(group, method, request, deadline=client.deadline())
