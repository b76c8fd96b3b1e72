"""Tests that a placement group with more storage nodes than it needs can drop a lost one."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import trio

from cfs.core.api.cluster import NodeState, Profile
from cfs.core.api.moving import Held
from cfs.core.place.repair import Copies
from cfs.core.root import commands, records
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.mover import Mover
from tests.unit.core.root.test_moves import placed

SEGMENT = b"s" * 16


class Stores:
    """Fake storage nodes, of which `holders` have a copy of one mirrored (1+1) segment.

    The segment is in placement group 2.
    """

    def __init__(self, lost: int, holders: list[int]) -> None:
        self.lost = lost
        self.holders = holders
        self.fetched: list[int] = []

    def is_up(self, node: int) -> bool:
        return node not in (0, self.lost)

    def name_of(self, node: int) -> str:
        return f"s{node}"

    async def fence(self, nodes: set[int], _epoch: int) -> None:
        await trio.lowlevel.checkpoint()
        assert self.lost not in nodes

    async def window(self, parties: dict[int, tuple[int, ...]], _after: bytes) -> Any:
        await trio.lowlevel.checkpoint()
        listing: dict[int, dict[bytes, Copies]] = {group: {} for group in parties}
        if 2 in parties:
            held = [
                (
                    node,
                    Held(
                        segment=SEGMENT,
                        index=index,
                        data=1,
                        parity=1,
                        segment_length=9,
                        length=9,
                        raw_bytes=9,
                        sealed_bytes=9,
                        digest=b"",
                    ),
                )
                for index, node in enumerate(self.holders)
                if node in parties[2]
            ]
            listing[2][SEGMENT] = Copies(held=held)
        return listing, None

    async def fetch(self, _context: Any, wanted: dict[int, list[Any]]) -> Any:
        await trio.lowlevel.checkpoint()
        for node, rows in wanted.items():
            for _group, fetch in rows:
                self.fetched.append(node)
                self.holders.insert(fetch.index, node)
        return {}, {}

    async def find_unlisted(self, *_: Any) -> dict[int, str]:
        await trio.lowlevel.checkpoint()
        return {}


def test_a_lost_member_leaves_and_its_fragments_are_rebuilt_on_the_others() -> None:
    root, nodes = placed(3)
    first, second, lost = nodes
    root.do(commands.SetProfile(profile=Profile(1, 1)))
    for step in ((NodeState.IN, NodeState.DOWN), (NodeState.DOWN, NodeState.OUT)):
        root.do(commands.SetStates(changes=(commands.StateChange(lost, *step),)))
    stores = Stores(lost, [first, lost])

    async def propose(command: Any) -> int:
        await trio.lowlevel.checkpoint()
        return root.do(command)

    replica = SimpleNamespace(
        state=root.kv,
        propose=propose,
        nodes=lambda: records.get_all(root.kv, records.NodeRecord, records.NODE_PREFIX),
    )
    mover = Mover(
        replica=cast("Any", replica), fragments=cast("Fragments", stores), judge=cast("Any", stores)
    )
    context = cast("Any", SimpleNamespace(message="", last_error=""))

    assert trio.run(mover.cut, context, range(4)) == 4
    assert [r.members for r in mover.lists()] == [(first, second)] * 4
    assert mover.open_moves() == {}
    assert stores.fetched == [second]
    (record,) = [r for r in replica.nodes() if r.node.node_id == lost]
    assert record.stray, "it is tidied if it comes back"
