"""Tests that data is reported as lost only if its erasure-coded fragments stay missing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
import trio

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.store import FragmentInfo, ListFragmentsReply
from cfs.core.errors import Unavailable
from cfs.core.ids import in_volume
from cfs.core.kv import MemoryStore
from cfs.core.levels import Newer
from cfs.core.root import findings
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.storage.checks.inventory import Inventory
from cfs.fs.root.storage.placement.fragments import Fragments

SEGMENT = b"s" * 16


@pytest.mark.parametrize(("holders", "lost"), [((1, 2, 3), 0), ((1, 3), 0), ((2,), 1), ((), 1)])
def test_a_segment_is_lost_when_too_few_fragments_are_there_once_it_is_referred_to(
    holders: tuple[int, ...], lost: int
) -> None:
    """Test that data counts as lost only if fragments are missing after a file refers to it.

    Fragments still being written during a listing are complete once metadata refers to them.
    """
    nodes = [SimpleNamespace(node_id=n, role=Role.STORAGE, state=NodeState.IN) for n in (1, 2, 3)]
    cluster_map = SimpleNamespace(placement=[(1, 2, 3)], classes=(), moves=())
    cluster_map.holders = cluster_map.placement.__getitem__
    view: Any = SimpleNamespace(map=cluster_map, node=lambda n: nodes[n - 1])

    async def call(node: int, _method: str, _request: Any, *, timeout_s: float) -> Any:
        del timeout_s
        await trio.lowlevel.checkpoint()
        held = FragmentInfo(
            segment=SEGMENT, index=node - 1, data=2, parity=1, segment_length=9, length=5
        )
        return ListFragmentsReply(fragments=(held,) * (node in holders), end=True), b""

    async def unreferred(_segments: list[bytes]) -> list[bytes]:
        await trio.lowlevel.checkpoint()
        return []

    calls: Any = SimpleNamespace(call=call)
    replica: Any = AsyncMock(state=MemoryStore(), now_ms=lambda: 1)
    replica.propose.side_effect = lambda command: findings.note(replica.state, command)
    census: Any = Census(replica, view, Detector())
    census.absent = census.unconfirmed = set
    inventory = Inventory(
        replica=replica,
        view=view,
        census=census,
        fragments=Fragments(view=view, calls=calls, unreferred=unreferred),
        shards=AsyncMock(),
        sweep=AsyncMock(),
    )
    context = cast("Any", SimpleNamespace(findings=0, last_error=""))
    assert trio.run(inventory.judge, context, {0: [SEGMENT]}, (1, 2, 3)) == {}
    assert context.findings == len(findings.read_findings(replica.state)) == lost


@pytest.mark.parametrize(
    ("state", "spare", "waits"),
    [(NodeState.DOWN, -1, True), (NodeState.DOWN, 0, False), (NodeState.OUT, -1, False)],
)
def test_a_group_waits_for_a_node_that_may_have_the_only_copy_of_an_uncommitted_write(
    state, spare, waits
) -> None:
    async def none_referenced(_groups):
        yield {}

    cluster_map = SimpleNamespace(moves=(), holders=lambda _group: (1, 2, 3))
    inventory = Inventory(
        replica=AsyncMock(),
        view=SimpleNamespace(map=cluster_map, node=lambda _node: SimpleNamespace(state=state)),
        census=AsyncMock(spares=lambda _unlisted: {0: spare}, unconfirmed=set),
        fragments=AsyncMock(name_of=str, is_up=bool),
        shards=AsyncMock(),
        sweep=AsyncMock(),
    )
    inventory._without_fragments = none_referenced
    waiting = trio.run(inventory.find_unlisted, SimpleNamespace(), [0], (2, 3))
    assert waiting == ({0: "recent writes may need 1: start it"} if waits else {})


@pytest.mark.parametrize("failure", [None, Unavailable("no room"), Newer("made up")])
@pytest.mark.parametrize("exception", ["", "accepted", "garbage", "volume", "no member leaves"])
def test_a_working_member_stays_while_it_has_good_blocks_of_a_lost_segment(exception, failure):
    rescue = AsyncMock(side_effect=failure)
    segment = in_volume(bytes(15) + b"s", 7 if exception == "volume" else 0)
    replica = AsyncMock(state=MemoryStore(), now_ms=lambda: 1)
    replica.propose.side_effect = lambda command: findings.note(replica.state, command)
    known = SimpleNamespace(accepted={segment} if exception == "accepted" else set())
    fragments = AsyncMock()
    fragments.garbage.return_value = {segment} if exception == "garbage" else set()
    inventory = Inventory(
        replica=replica,
        view=SimpleNamespace(
            map=SimpleNamespace(moves=(), holders=lambda _group: (1, 2, 3)),
            node=lambda _node: SimpleNamespace(state=NodeState.IN),
        ),
        census=AsyncMock(shortfalls=lambda: known, absent=set, unconfirmed=set),
        fragments=fragments,
        shards=AsyncMock(),
        sweep=AsyncMock(),
        rescue=rescue,
    )
    leaving = [] if exception == "no member leaves" else [0]
    context = SimpleNamespace(findings=0)
    waiting = trio.run(
        lambda: inventory.judge(context, {0: [segment]}, (1, 2, 3), were_read=True, leaving=leaving)
    )
    is_rescued = exception in ("accepted", "volume")
    assert [call.args for call in rescue.await_args_list] == [(segment,)] * is_rescued
    waits = not exception or (is_rescued and isinstance(failure, Unavailable))
    assert list(waiting) == [0] * waits
