"""Merges the storage nodes' fragment listings, one window of segment ids at a time.

Every node lists a page from the same segment id on. The window ends where the shortest page does,
so it has all fragments of each of its segments. The rest of the longer pages is discarded rather
than kept for the next window: repairing a window can take minutes, and a stale page would make new
segments look incomplete. Page sizes are chosen so that little is discarded.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

import trio

from cfs.core.api.moving import Encoding, Held, ListHeld, ListHeldReply
from cfs.core.ids import segment_before
from cfs.core.place.group import placement_group_of
from cfs.core.place.repair import Copies
from cfs.net.tasks import run_all

WINDOW_ROWS = 65_536
"""The number of fragments requested for one window, which take about 40 MB."""
MEMBER_ROWS_MAX = 512
"""The most fragments requested from one member of one placement group."""
_LAST_INDEX = 65_535

Listing = dict[int, dict[bytes, Copies]]
"""The locations of erasure-coded fragments, by placement group and then by data segment."""
Window = tuple[Listing, bytes | None]
"""A listing, and the segment id after which the next window starts; None for the last window."""


async def list_window(
    list_node: Callable[[int, ListHeld], Awaitable[ListHeldReply]],
    groups_of: Mapping[int, Sequence[int]],
    group_count: int,
    after: bytes,
    omit: Encoding | None,
    classes: Sequence[int] = (),
) -> Window:
    """List the next fragments of each node's placement groups. Raises the errors of `list_node`."""
    memberships = sum(map(len, groups_of.values()))
    member_rows = min(MEMBER_ROWS_MAX, WINDOW_ROWS // max(1, memberships) + 1)
    pages: dict[int, list[Held]] = {node: [] for node in groups_of}
    ends: list[bytes] = []

    async def read_page(node: int) -> None:
        groups = tuple(groups_of[node])
        cursor, end = (after, _LAST_INDEX), after
        while end <= after:  # until the page completes at least one segment id
            request = ListHeld(
                groups=groups,
                group_count=group_count,
                after=cursor[0],
                after_index=cursor[1],
                limit=member_rows * len(groups),
                omit=omit,
                classes=tuple(classes),
            )
            reply = await list_node(node, request)
            pages[node] += reply.fragments
            if reply.end:
                return
            cursor = reply.after, reply.after_index
            end = segment_before(reply.after)  # the last segment may continue on the next page
        ends.append(end)

    await run_all(read_page, groups_of)
    last = min(ends, default=None)
    return await _merge(pages, last, group_count, classes), last


async def _merge(
    pages: Mapping[int, list[Held]], last: bytes | None, group_count: int, classes: Sequence[int]
) -> Listing:
    listing: Listing = {}
    segments: dict[bytes, Copies] = {}
    for node, page in pages.items():
        await trio.lowlevel.checkpoint()  # Raft shares this event loop
        for row in page:
            if last is not None and row.segment > last:
                break
            copies = segments.get(row.segment)
            if copies is None:
                copies = segments[row.segment] = Copies(held=[])
                group = placement_group_of(row.segment, group_count, classes)
                listing.setdefault(group, {})[row.segment] = copies
            copies.held.append((node, row))
    return listing
