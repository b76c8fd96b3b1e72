"""Finds fragments among the disks of a node, without the event loop reading an index.

Only the disks whose filter admits the segment are asked (`presence`), each in its own threads. So a
request usually touches one disk, and does not wait for another that hangs.

A fragment may move between the disks during a search. Its original is deleted only after the
searches that were running when its copy was stored (`searching`), so each finds one of the two.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import trio

from cfs.core.errors import Unavailable
from cfs.fs.store.committer import Committer
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.jobs import Delete
from cfs.fs.store.verify import Row
from cfs.net.tasks import run_all

Committers = Callable[[], Sequence[Committer]]


class Located(NamedTuple):
    """A stored fragment."""

    committer: Committer
    number: int
    entry: FragmentEntry


def locate_now(committers: Committers, segment: bytes, index: int) -> Located | None:
    """Return a fragment that was looked up recently, or else None. An `index` of -1 means any."""
    for committer in committers():
        if committer.disk.is_sound and (found := committer.disk.peek(segment, index)):
            return Located(committer, *found)
    return None


async def locate(committers: Committers, segment: bytes, index: int) -> Located | None:
    """Return a fragment, or None if the node lacks it. Raises Unavailable if that is unknown."""
    if located := locate_now(committers, segment, index):
        return located
    failure: Unavailable | None = None
    with searching(committers()):
        for committer in _candidates(committers, segment):
            try:
                if found := await committer.read(committer.disk.find, segment, index):
                    return Located(committer, *found)
            except Unavailable as error:
                failure = error
    if failure is not None:
        raise failure
    return None


async def held(committers: Committers, segment: bytes) -> list[Located]:
    """List all fragments of a segment; this yields only if a disk may have one.

    Raises Unavailable.
    """
    if not any(committer.disk.may_hold(segment) for committer in committers()):
        return []
    with searching(committers()):
        return [
            Located(committer, index, entry)
            for committer in _candidates(committers, segment)
            for index, entry in await committer.read(committer.disk.index.of_segment, segment)
        ]


async def on_each(
    committers: Sequence[Committer], work: Callable[[Committer], Awaitable[None]]
) -> None:
    """Work on all disks at once, as one search."""
    with searching(committers):
        await run_all(work, committers)


@contextmanager
def searching(committers: Sequence[Committer]) -> Iterator[None]:
    """Keep on some disks the fragments that are copied from them to others during the block."""
    ended = trio.Event()
    for committer in committers:
        committer.searches[ended] = None
    try:
        yield
    finally:
        for committer in committers:
            committer.searches.pop(ended, None)
        ended.set()


async def delete_originals(source: Committer, rows: Sequence[Row]) -> None:
    """Delete fragments that another disk has, unless they have changed. Raises CfsError."""
    for ended in list(source.searches):
        await ended.wait()
    try:
        with trio.CancelScope(shield=True):  # it must not outlast the caller's lock
            await source.submit(Delete(segments=(), moved=tuple(rows)))
    except Unavailable:
        await trio.lowlevel.checkpoint_if_cancelled()  # the node may be stopping
        raise


def _candidates(committers: Committers, segment: bytes) -> Iterator[Committer]:
    asked: set[Committer] = set()
    while admitting := [c for c in committers() if c not in asked and c.disk.may_hold(segment)]:
        asked.add(chosen := min(admitting, key=_is_last_resort))
        yield chosen


def _is_last_resort(committer: Committer) -> tuple[bool, bool]:
    """Order the disks. A failed one keeps the fragments that were rebuilt on the others."""
    return not committer.disk.is_sound, bool(committer.latency.slow_ms)
