"""Reachability probes: which nodes probe which, and when failures count."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import trio

from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import DeadlineExceeded, Refused, Unavailable
from cfs.fs.membership.reach import PROBERS, TRIES, ReachabilityProbe, probe_targets


def node(number: int, host: str, *, state: NodeState = NodeState.IN) -> Node:
    role = Role.META if number % 2 else Role.STORAGE
    return Node(
        node_id=number, name=f"n{number}", role=role, host=host, port=1, domain="d", state=state
    )


@pytest.mark.parametrize(
    "hosts",
    [
        ["a"] * 6,
        ["a", "a", "b", "b", "c", "c"],
        ["a"] * 3 + ["b"] * 20 + ["c"] * 3,
        [f"h{n}" for n in range(300)],
    ],
)
def test_every_node_is_probed_from_other_machines(hosts: list[str]) -> None:
    nodes = [node(n, host) for n, host in enumerate(hosts, 1)]
    calls = [(n, other) for n in nodes for other in probe_targets(n.node_id, nodes)]
    assert Counter(other.node_id for _, other in calls) == {n.node_id: PROBERS for n in nodes}
    if len(set(hosts)) > 1:
        assert all(caller.host != other.host for caller, other in calls)


def test_a_node_probes_neither_itself_nor_offline_nodes() -> None:
    nodes = [node(1, "a"), node(2, "b", state=NodeState.DOWN), node(3, "c")]
    assert [n.node_id for n in probe_targets(1, nodes)] == [3]
    assert probe_targets(1, nodes[:2]) == []


class Calls:
    def __init__(self) -> None:
        self.error: Exception | None = None

    async def call(self, *_words: Any, **_limits: Any) -> Any:
        if self.error is not None:
            raise self.error
        return None, b""


def test_only_failures_in_a_row_count_and_any_answer_ends_them() -> None:
    nodes, calls = [node(1, "a"), node(2, "b")], Calls()
    reach = ReachabilityProbe(1)

    async def probe(error: Exception | None, times: int = 1) -> dict[int, str]:
        calls.error = error
        for _ in range(times):
            await reach.poll(nodes, calls, 1)
        return reach.unreached

    async def scenario() -> None:
        assert await probe(DeadlineExceeded("slow"), TRIES - 1) == {}
        assert await probe(None) == {}
        assert await probe(Unavailable("no way there"), TRIES - 1) == {}
        assert await probe(DeadlineExceeded("slow")) == {2: "slow"}
        assert await probe(Refused("not you")) == {}
        await probe(Unavailable("no way there"), TRIES)
        nodes[1] = node(2, "b", state=NodeState.DOWN)
        assert await probe(None) == {}

    trio.run(scenario)


def test_another_answer_saves_one_probe() -> None:
    nodes, calls = [node(1, "a"), node(2, "b"), node(3, "c")], Calls()
    reach, calls.error = ReachabilityProbe(1), Unavailable("no way there")

    async def scenario() -> None:
        for _ in range(TRIES):
            reach.note_reached(2)
            await reach.poll(nodes, calls, 1)
        assert set(reach.unreached) == {3}
        for _ in range(TRIES):
            await reach.poll(nodes, calls, 1)
        assert set(reach.unreached) == {2, 3}

    trio.run(scenario)
