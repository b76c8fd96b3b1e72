"""Subscribes trees to object events, and reads their backlogs from all shards in order.

The feed stores nothing: the shards keep the events and each reader's cursor. Every call raises
CfsError if a shard is unreachable, and may be repeated. See docs/design/notifications.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

import msgspec
import trio

from cfs.core.api.methods import META_INTERNAL, Internal
from cfs.core.api.object_events import EventKind, ObjectEvent
from cfs.core.ids import Ino, ShardId, group_of, shard_of
from cfs.core.meta import commands, places, queries
from cfs.core.meta.event_queries import (
    Events,
    FindHolders,
    Holders,
    ListBacklogs,
    ReadEvents,
    Search,
    Subscriptions,
)
from cfs.core.meta.event_queries import Progress as Backlog
from cfs.fs.root.runtime.all_shards import CONCURRENCY
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.tasks import run_all

CALL_TIMEOUT_S = 10.0
SCAN_WAIT_S = 5.0
"""How long a new subscription waits for the walk that finds its existing files."""
SCAN_POLL_S = 0.1

_T = TypeVar("_T")
Wanted = Callable[[], Awaitable[Mapping[int, Collection[str]]]]


class _Row(NamedTuple):
    event: ObjectEvent
    shard: int
    number: int

    @property
    def is_remote_removal(self) -> bool:
        """Whether a key was removed outside the shard of its directory."""
        event = self.event
        is_removal = event.kind in (EventKind.DELETE, EventKind.EXPIRY) and not event.version_id
        return is_removal and shard_of(Ino(event.parent)) != self.shard


@dataclass(frozen=True)
class Page:
    """The next events of one reader. Those of one key are in order."""

    tree: int
    reader: str
    events: list[ObjectEvent]
    rows: list[_Row]
    """The events with their origins, and the outdated removals that were left out."""
    lagging: int | None
    """The shard whose clock has kept events out of this page."""
    clock: int


class ObjectFeed:
    """The object events of this cluster, for the root leader of a primary site."""

    def __init__(self, shards: Shards, count: Callable[[], int]) -> None:
        self._shards = shards
        self._count = count
        self._synchronized = 0
        """A stamp that the clocks of all shards have reached."""

    async def configure(self, wanted: Wanted) -> None:
        """Subscribe exactly the directories that `wanted` returns, each with its readers.

        `wanted` is called after the shards were read, and must raise on a deposed leader. A delayed
        command then cannot undo the work of its successor.
        """
        found = await self._list()
        readers = {tree: tuple(sorted(names)) for tree, names in (await wanted()).items() if names}

        async def subscribe(shard: int, *, marks: bool) -> None:
            command = commands.Subscribe(version=versions[shard], readers=readers, marks=marks)
            await self._command(shard, command)
            versions[shard] += 1

        versions = {shard: one.version for shard, one in found.items()}
        stale = [shard for shard, one in found.items() if not _is_current(one, readers)]
        await run_all(lambda shard: subscribe(shard, marks=False), stale, at_once=CONCURRENCY)
        found = await self._list() if stale else found
        if unmarked := [shard for shard in versions if found[shard].needs_marks]:
            await run_all(lambda shard: subscribe(shard, marks=True), unmarked, at_once=CONCURRENCY)
            with trio.move_on_after(SCAN_WAIT_S):
                while await self.is_walking():  # noqa: ASYNC110 - the shards signal nothing
                    await trio.sleep(SCAN_POLL_S)

    async def is_walking(self) -> bool:
        """Return whether a new subscription or a moved directory has files yet to be visited."""
        for _ in range(2):  # a walk can pass to a shard that has just answered
            if any(one.is_walking for one in (await self._list()).values()):
                return True
        return False

    async def backlogs(self) -> dict[tuple[int, str], Backlog]:
        """Return the totals of all shards, by tree and reader."""
        parts: defaultdict[tuple[int, str], list[Backlog]] = defaultdict(list)
        for one in (await self._list()).values():
            for tree, readers in one.readers.items():
                for reader, progress in readers.items():
                    parts[tree, reader].append(progress)
        return {
            name: Backlog(
                sum(part.waiting for part in found),
                sum(part.dropped for part in found),
                min((part.oldest_ns for part in found if part.waiting), default=0),
            )
            for name, found in parts.items()
        }

    async def read(self, tree: int, reader: str, limit: int = 256) -> Page:
        """Return up to `limit` events from a reader's cursor on.

        An event's predecessor in another shard was committed earlier, but perhaps after that shard
        had answered. So each shard is then asked for its next event, and the page ends before it.
        """
        first = await self._each(
            lambda _: ReadEvents(tree=tree, reader=reader, limit=limit), Events
        )
        rows = [
            _Row(event, shard, number)
            for shard, found in first.items()
            for number, event in enumerate(found.events, found.first)
        ]
        rows.sort(key=lambda row: (row.event.stamp, row.shard))
        clock, lagging = rows[-1].event.stamp if rows else 0, None
        if rows and len(first) > 1:
            if any(r.is_remote_removal and r.event.stamp > self._synchronized for r in rows):
                await self._synchronize(tree, reader, clock)
            ends = {shard: found.first + len(found.events) for shard, found in first.items()}
            following = await self._each(
                lambda shard: ReadEvents(
                    tree=tree, reader=reader, limit=1, first=ends.get(shard, 0)
                ),
                Events,
            )
            cuts = [(one.events[0].stamp, shard) for shard, one in following.items() if one.events]
            if cuts and min(cuts)[0] <= clock:
                cut, lagging = min(cuts)
                rows = [row for row in rows if row.event.stamp < cut]
        rows = rows[:limit]
        outdated = await self._outdated_removals(tree, reader, rows)
        events = [row.event for index, row in enumerate(rows) if index not in outdated]
        return Page(tree, reader, events, rows, lagging, clock)

    async def acknowledge(self, page: Page, count: int | None = None) -> None:
        """Move the reader's cursor past the first `count` events of a page, or past all."""
        waiting = page.events[count] if count is not None and count < len(page.events) else None
        numbers = {} if page.lagging is None else {page.lagging: 0}
        for row in page.rows:
            if row.event is waiting:
                break
            numbers[row.shard] = row.number + 1

        async def send(shard: int) -> None:
            command = commands.Acknowledge(
                tree=page.tree, reader=page.reader, number=numbers[shard], clock=page.clock
            )
            await self._command(shard, command)

        await run_all(send, numbers, at_once=CONCURRENCY)

    async def _synchronize(self, tree: int, reader: str, clock: int) -> None:
        """Make every shard stamp its further events after `clock`."""
        command = commands.Acknowledge(tree=tree, reader=reader, number=0, clock=clock)
        shards = range(self._count())
        await run_all(lambda shard: self._command(shard, command), shards, at_once=CONCURRENCY)
        self._synchronized = clock

    async def _outdated_removals(self, tree: int, reader: str, rows: list[_Row]) -> set[int]:
        """Find the removals whose key another file had taken over before.

        The files of a moved directory give up their keys some time after the move, and a file in
        another shard than its directory only when the transaction is finished there.
        """
        searches = {
            index: Search(tree, row.event.key)
            for index, row in enumerate(rows)
            if (row.event.kind == EventKind.DELETE and not row.event.via_s3)
            or row.is_remote_removal
        }
        outdated: set[int] = set()
        while searches:
            shard = shard_of(Ino(next(iter(searches.values())).ino))
            here = [index for index, one in searches.items() if shard_of(Ino(one.ino)) == shard]
            query = FindHolders(tree=tree, reader=reader, searches=tuple(map(searches.pop, here)))
            reply = await self._query(shard, query, Holders)
            for index, rest, held in zip(here, reply.rests, reply.places, strict=True):
                if rest is not None:
                    searches[index] = rest
                elif any(_precedes(p, tree, rows[index], reply.waiting_from) for p in held):
                    outdated.add(index)
        return outdated

    async def _list(self) -> dict[int, Subscriptions]:
        return await self._each(lambda _: ListBacklogs(), Subscriptions)

    async def _each(self, query: Callable[[int], queries.Query], kind: type[_T]) -> dict[int, _T]:
        replies: dict[int, _T] = {}

        async def ask(shard: int) -> None:
            replies[shard] = await self._query(shard, query(shard), kind)

        await run_all(ask, range(self._count()), at_once=CONCURRENCY)
        return replies

    async def _query(self, shard: int, query: queries.Query, kind: type[_T]) -> _T:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        return msgspec.msgpack.decode(reply.result, type=kind)

    async def _command(self, shard: int, command: commands.Command) -> None:
        await self._shards.command(group_of(ShardId(shard)), command, timeout_s=CALL_TIMEOUT_S)


def _is_current(found: Subscriptions, readers: Mapping[int, tuple[str, ...]]) -> bool:
    stored = {tree: tuple(sorted(names)) for tree, names in found.readers.items()}
    return stored == readers and not found.has_garbage


def _precedes(place: commands.Place, tree: int, row: _Row, waiting_from: int | None) -> bool:
    """Return whether a reader learns of a key's present file before its predecessor's removal."""
    removal = row.event
    is_ordered = place.parent == removal.parent and not row.is_remote_removal
    if (place.tree, place.path) != (tree, removal.key) or is_ordered:
        return False
    is_acknowledged = waiting_from is None or place.announced < waiting_from
    return place.announced > places.ASSUMED and (is_acknowledged or place.announced < removal.stamp)
