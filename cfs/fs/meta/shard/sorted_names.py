"""Serves listings from name indexes, and builds the index of a directory at its first listing.

A build that ends with its leader's term is resumed by the next listing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cfs.core.api.sorted_names import SortedNames, SortedNamesReply
from cfs.core.errors import CfsError
from cfs.core.meta import commands, name_index, results, secondary
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.net.log import LOG

PAGE_MAX = 1024
BUILDS_MAX = 4
"""The most indexes that one node builds at a time."""


class NameIndexes:
    """The name indexes of the shards that this node leads."""

    def __init__(self, is_full: Callable[[Group], bool]) -> None:
        self._is_full = is_full
        self._building: set[int] = set()

    def page(self, leader: ShardLeader, request: SortedNames, *, may_build: bool) -> Any:
        """Return one page of a directory in key order; `may_build` is for callers that write."""
        ino, quoted, limit = request.ino, request.quoted, min(max(1, request.limit), PAGE_MAX)

        def now() -> SortedNamesReply:
            leader.check_readable(request.session, (ino,))
            state = leader.group.state
            slots = name_index.page(state, ino, request.first, limit + 1, quoted=quoted)
            if slots is None:
                if may_build:
                    command = commands.IndexNames(ino=ino, quoted=quoted)
                    leader.background(self._build, leader, command)
                return SortedNamesReply()
            following = None
            if len(slots) > limit:
                following = name_index.sort_key(slots[-1].name, slots[-1].kind, quoted=quoted)
            entries = tuple((slot.name, slot.ino, slot.kind) for slot in slots[:limit])
            return SortedNamesReply(entries=entries, next=following or b"")

        return leader.serve_read(now)

    async def _build(self, leader: ShardLeader, command: commands.IndexNames) -> None:
        if command.ino in self._building or len(self._building) >= BUILDS_MAX:
            return
        self._building.add(command.ino)
        try:
            while await restarting(self._should_build, leader.group, command.ino):
                _, (result,) = await leader.work(command)
                if isinstance(result, results.Failed):  # the directory is gone
                    return
        except CfsError as error:
            LOG.info("name_index_interrupted", ino=command.ino, error=str(error))
        finally:
            self._building.discard(command.ino)

    def _should_build(self, group: Group, ino: int) -> bool:
        if secondary.is_secondary(group.state) or self._is_full(group):
            return False
        index = name_index.state_of(group.state, ino)
        return index is None or not index.complete
