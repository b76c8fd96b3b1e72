"""Reports the clients that hold and want files, and finds the files that change hands most often.

It reads only committed metadata and recalls no lease, which would change what it is to show.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec
import trio

from cfs.core.api import admin, insight
from cfs.core.api.methods import META_CONTENDED, META_HOLDERS
from cfs.core.errors import CfsError, NotFound
from cfs.core.ids import ROOT_INO, Ino, ShardId, group_of, shard_of
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.tasks import run_all

CALL_TIMEOUT_S = 5.0
SHARDS_AT_ONCE = 16
FILES_MAX = 20
SEARCH_PAGES_MAX = 25
"""Limits the search for the names of files to 100,000 entries of each shard."""
PATH_S = 60.0
"""How long the result of that search is reused, because the console asks every few seconds."""


class ContentionReports:
    """Asks the shard leaders how clients share inodes."""

    def __init__(self, *, view: ClusterView, shards: Shards) -> None:
        self._view = view
        self._shards = shards
        self._paths = Paths(view=view, shards=shards, committed=True)
        self._known: dict[int, tuple[str, float]] = {}
        """The paths that were found recently, each with the time of its search."""

    async def of_path(self, path: str) -> admin.SharedFile:
        """Report on the inode at a path. Raises NotFound."""
        return await self.of_inode(await self._paths.resolve(path), path)

    async def waits_above(self, path: str) -> tuple[str, ...]:
        """Return why the lookups in the directories on a path would wait."""
        ino, above, waits = int(ROOT_INO), "", list[str]()
        with suppress(NotFound):  # the rest of the path is not committed
            for name in filter(None, path.split("/")):
                directory = await self.of_inode(ino, above or "/")
                waits += (f"in {directory.path}, {wait}" for wait in directory.waits)
                ino, above = await self._paths.resolve(name, top=ino), f"{above}/{name}"
        return tuple(waits)

    async def of_inode(self, ino: int, path: str) -> admin.SharedFile:
        """Report on an inode whose path is known."""
        shard = shard_of(Ino(ino))
        request = insight.GetHolders(shard=shard, ino=ino)
        held = await self._shards.call(
            group_of(shard), META_HOLDERS, request, timeout_s=CALL_TIMEOUT_S
        )
        return _row(ino, path, held)

    async def busiest(self) -> admin.SharedFiles:
        """Report on the inodes with the longest waits, and then those with the most handovers."""
        found: list[insight.ContendedInode] = []
        silent: list[int] = []

        async def ask(shard: int) -> None:
            request = insight.GetContended(shard=shard, limit=FILES_MAX)
            try:
                reply = await self._shards.call(
                    group_of(ShardId(shard)), META_CONTENDED, request, timeout_s=CALL_TIMEOUT_S
                )
                found.extend(reply.inodes)
            except CfsError:
                silent.append(shard)

        await run_all(ask, range(self._view.map.shard_count), at_once=SHARDS_AT_ONCE)
        found = sorted(found, key=lambda inode: inode.held.rank, reverse=True)[:FILES_MAX]
        paths = await self._name(found)
        return admin.SharedFiles(
            files=tuple(_row(inode.ino, paths[inode.ino], inode.held) for inode in found),
            silent_shards=tuple(sorted(silent)),
        )

    async def _name(self, inodes: Sequence[insight.ContendedInode]) -> dict[int, str]:
        now = trio.current_time()
        known = {ino: entry for ino, entry in self._known.items() if now - entry[1] < PATH_S}
        for inode in inodes:
            if inode.is_directory and inode.ino not in known:
                known[inode.ino] = await self._paths.path_of(inode.ino), now
        with suppress(CfsError):
            files = [inode.ino for inode in inodes if inode.ino not in known]
            names = await self._paths.names(files, pages_max=SEARCH_PAGES_MAX)
            known |= {ino: (path, now) for ino, path in names.items()}
        self._known = known
        return {i.ino: known[i.ino][0] if i.ino in known else f"inode {i.ino}" for i in inodes}


def with_openers(
    before: Sequence[admin.Holder], after: Sequence[admin.Holder]
) -> tuple[admin.Holder, ...]:
    """Add `open` to the holders from before a recall; a writer reports it only when recalled."""
    openers = {holder.session for holder in after if _has_open(holder)}
    return tuple(
        msgspec.structs.replace(holder, holds=f"open, {holder.holds}")
        if holder.session in openers and not _has_open(holder)
        else holder
        for holder in before
    )


def _has_open(holder: admin.Holder) -> bool:
    return "open" in holder.holds.split(", ")


def _row(ino: int, path: str, held: insight.GetHoldersReply) -> admin.SharedFile:
    fields = msgspec.structs.asdict
    return admin.SharedFile(
        ino=ino,
        path=path,
        holders=tuple(admin.Holder(**fields(holder)) for holder in held.holders),
        waits=held.waits,
        waiters=tuple(admin.Waiter(**fields(waiter)) for waiter in held.waiters),
        handovers=tuple(admin.Handovers(**fields(counts)) for counts in held.handovers),
    )
