"""Checks that a segment has all its fragments, before a write gives up its own copy for it.

A new segment avoids failed nodes and disks, and survives `m` further failures. A duplicate must be
as safe. The map shows neither a missing disk nor a node that has only just failed, so each holder
is asked for one byte. It refuses if it knows of any damage, or its disk has failed. No answer is a
miss too, which only costs space.
"""

from __future__ import annotations

from collections.abc import Collection

import trio

from cfs.core.api.store import ChunkRef
from cfs.core.errors import CfsError, DeadlineExceeded
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.nodes import Nodes
from cfs.net.tasks import run_all

VALID_S = 2.0
"""How long an answer counts. A write that ended so much earlier would have the same risk."""
TIMEOUT_S = 2.0
SILENT_S = 5.0
"""How long a node is not asked after a timeout."""
SEGMENTS_AT_ONCE = 16


class Holders:
    """Asks storage nodes for the fragments of segments, and caches the answers briefly."""

    def __init__(self, client: FragmentClient, nodes: Nodes) -> None:
        self._client = client
        self._nodes = nodes
        self._complete_until: dict[bytes, float] = {}
        self._silent_until: dict[int, float] = {}

    async def complete(self, refs: Collection[ChunkRef]) -> set[bytes]:
        """Return those segments of some chunks that have all their fragments."""
        now = trio.current_time()
        self._complete_until = {s: end for s, end in self._complete_until.items() if now < end}
        segments = {ref.segment: ref for ref in refs}
        complete = segments.keys() & self._complete_until.keys()

        async def check(ref: ChunkRef) -> None:
            if await self._is_complete(ref):
                complete.add(ref.segment)
                self._complete_until[ref.segment] = trio.current_time() + VALID_S

        if unknown := [ref for segment, ref in segments.items() if segment not in complete]:
            await run_all(check, unknown, at_once=SEGMENTS_AT_ONCE)
        return complete

    async def _is_complete(self, ref: ChunkRef) -> bool:
        members = self._nodes.members(ref.segment)
        missing = set(range(ref.data + ref.parity))

        async def find(index: int) -> None:
            nodes = members[index : index + 1]
            if ref.data == 1:  # a copy can be on any member
                nodes = tuple(dict.fromkeys((*nodes, *members)))
            for node in nodes:
                if await self._holds(node, ref.segment, index):
                    missing.remove(index)
                    return

        await run_all(find, sorted(missing))
        return not missing

    async def _holds(self, node: int, segment: bytes, index: int) -> bool:
        if not self._nodes.live(node) or trio.current_time() < self._silent_until.get(node, 0):
            return False
        try:
            await self._client.head(node, segment, index, 1, timeout_s=TIMEOUT_S, sound=True)
        except DeadlineExceeded:
            self._silent_until[node] = trio.current_time() + SILENT_S
            return False
        except CfsError:
            return False
        return True
