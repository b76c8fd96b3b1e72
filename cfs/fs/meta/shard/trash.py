"""Lists, indexes, purges and expires the trash of a metadata shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.trash import (
    FindTrash,
    FindTrashReply,
    ListTrash,
    ListTrashReply,
    PurgeTrash,
    TrashEntry,
)
from cfs.core.errors import Retryable, Unavailable, from_wire
from cfs.core.ids import ALL_VOLUMES
from cfs.core.kv import Reader
from cfs.core.meta import commands, keys, read, results, secondary, trash_index, visibility
from cfs.core.meta.trash import EMPTIED_MAX, TrashRow, entry_of, is_due, is_enabled, listing, size
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.leases.leases import MARGIN_MS, TERM_MS
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.workers import Worker

PAGE_MAX = 1024
SKIPPED_MAX = 2048
"""The number of other volumes' entries that one request skips, which takes about 20 ms."""
POLL_S = 5.0
BACKLOG_MAX = 8192
"""The number of orphans above which purging waits for the reaper.

A leader keeps the orphans in memory, and a new one reads them all before it serves.
"""
PURGE_RATE_MIN = 1000
"""The entries per second that are purged anyway, because open files may keep the backlog large."""
BACKLOG_WAIT_S = 2.0
"""The longest wait for the reaper. A client repeats its request after twice this time."""


def page(leader: ShardLeader, request: ListTrash) -> Any:
    """Return one page of the metadata shard's trash."""
    limit = min(max(1, request.limit), PAGE_MAX)
    after = keys.trashed(request.stamp, request.ino) if request.stamp else b""

    def read_page(state: Reader) -> ListTrashReply:
        rows: list[TrashRow] = []
        scanned = limit + 1 + SKIPPED_MAX
        for count, row in enumerate(listing(state, after, scanned, reverse=request.newest_first)):
            if _is_of(state, row.ino, request.volume):
                if len(rows) == limit:
                    return ListTrashReply(entries=_entries(state, rows), end=False)
                rows.append(row)
            elif count - len(rows) >= SKIPPED_MAX:
                stamp = 0 if rows else row.stamp
                return ListTrashReply(entries=_entries(state, rows), end=False, stamp=stamp)
        return ListTrashReply(entries=_entries(state, rows), end=True)

    return leader.serve_read(lambda: leader.group.state.query(read_page))


def find(leader: ShardLeader, request: FindTrash, *, tells_total: bool) -> Any:
    """Return one page of a search of the trash index."""
    limit = min(max(1, request.limit), PAGE_MAX)

    def search(state: Reader) -> FindTrashReply:
        inos, indexed = [request.ino], trash_index.is_complete(state)
        if not request.ino:
            inos, is_whole = _owned(state, request, limit)
            indexed = indexed and is_whole
        elif not _is_of(state, request.ino, request.volume):
            inos = []
        rows = [row for ino in inos if (row := entry_of(state, ino)) is not None]
        return FindTrashReply(
            entries=_entries(state, rows),
            end=len(inos) < limit or not rows,
            indexed=indexed,
            total=size(state) if tells_total else int(not indexed),
        )

    return leader.serve_read(lambda: leader.group.state.query(search))


def _owned(state: Reader, request: FindTrash, limit: int) -> tuple[list[int], bool]:
    """Return a volume's next entries of one owner, and False if the search had to give up.

    Any client can write a link note that the index files under another volume's directory.
    """
    find = partial(trash_index.find, state, request.owner, request.name_hash, request.after)
    if request.volume == ALL_VOLUMES:
        return find(limit), True
    if visibility.volume_of(state, request.owner) not in (None, request.volume):
        return [], True
    found = find(limit + SKIPPED_MAX)
    inos = list(islice((ino for ino in found if _is_of(state, ino, request.volume)), limit))
    return inos, len(inos) == limit or len(found) < limit + SKIPPED_MAX


def _is_of(state: Reader, ino: int, volume: int) -> bool:
    return volume == ALL_VOLUMES or visibility.is_visible(state, ino, volume)


async def purge(leader: ShardLeader, request: PurgeTrash) -> meta.Empty:
    """Permanently delete the requested inodes from the trash."""
    inos = request.inos
    await _wait_for_reaper(leader, len(inos))
    for start in range(0, len(inos), EMPTIED_MAX):
        await _empty(leader, commands.EmptyTrash(inos=inos[start : start + EMPTIED_MAX]))
    return meta.Empty()


async def set_retention(leader: ShardLeader, command: commands.SetTrash) -> results.Result:
    """Set the trash retention time, and wait until no client can act on the old setting.

    A client that knows of no trash drops the dirty data of a file that it removes. It learns the
    setting with each renewal of its leases, so the leases renewed until now have to run out.
    """
    _, (result,) = await leader.propose(command)
    # An empty trash is indexed in one step; `maintain` does the rest.
    if await restarting(_needs_index, leader):
        with suppress(Retryable):
            await leader.work(commands.IndexTrash())
    if command.keep_s:
        await trio.sleep((TERM_MS + MARGIN_MS) / 1000)
    return result  # type: ignore[no-any-return]


async def maintain(
    leader: ShardLeader, clock: WallClock, is_full: Callable[[], bool], is_held: Callable[[], bool]
) -> None:
    """Expire and index the trash for as long as this node leads the metadata shard."""

    def expired_before() -> int:
        return 0 if is_held() else is_due(leader.group.state, clock.time_ns())

    async def step() -> None:
        while before_ns := await restarting(expired_before):
            await _empty(leader, commands.EmptyTrash(before_ns=before_ns))
            await _wait_for_reaper(leader, EMPTIED_MAX)
        while await restarting(_needs_index, leader) and not is_full():
            _, (result,) = await leader.work(commands.IndexTrash())
            if isinstance(result, results.Failed):
                raise Unavailable(f"the trash cannot be indexed: {from_wire(result.error)}")

    await run_periodically(
        step,
        POLL_S,
        shard=leader.shard,
        tolerate=(Retryable,),
        worker=Worker("trash", subject=f"shard {leader.shard}"),
        failure_event="trash_failed",
    )


def newest_ns(state: Reader) -> int:
    """Return the time of the newest trash entry, or 0."""
    return max((row.stamp for row in listing(state, b"", 1, reverse=True)), default=0)


def _needs_index(leader: ShardLeader) -> bool:
    state = leader.group.state
    wanted = leader.group.level >= levels.SHARD_INDEXES and is_enabled(state)
    return wanted and not secondary.is_secondary(state) and not trash_index.is_complete(state)


def _entries(state: Reader, rows: Iterable[TrashRow]) -> tuple[TrashEntry, ...]:
    def entry(row: TrashRow) -> TrashEntry:
        attr = read.attr(state, row.ino)
        own = read.has_own_class(state, attr)
        return TrashEntry(
            stamp=row.stamp, attr=attr, parent=row.parent, name=row.name, assigned=own
        )

    return tuple(map(entry, rows))


async def _wait_for_reaper(leader: ShardLeader, entries: int) -> None:
    with trio.move_on_after(min(BACKLOG_WAIT_S, entries / PURGE_RATE_MIN)):
        while len(leader.orphans) > BACKLOG_MAX:  # noqa: ASYNC110 - briefly, and rarely
            await trio.sleep(0.05)


async def _empty(leader: ShardLeader, command: commands.EmptyTrash) -> None:
    _, (result,) = await leader.work(command)
    if isinstance(result, results.Emptied):
        for ino in result.inos:
            leader.orphaned(ino)
