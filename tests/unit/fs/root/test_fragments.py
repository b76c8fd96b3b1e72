"""Tests that data is reported as lost only if its erasure-coded fragments stay missing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.store import FragmentInfo, ListFragmentsReply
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
    view = SimpleNamespace(
        map=SimpleNamespace(nodes=nodes), node=lambda n: nodes[n - 1] if n else None
    )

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

    fragments = Fragments(
        view=cast("Any", view), calls=cast("Any", SimpleNamespace(call=call)), unreferred=unreferred
    )
    context = cast("Any", SimpleNamespace(findings=0, last_error=""))
    trio.run(fragments.note_lost, context, [SEGMENT])
    assert context.findings == lost
