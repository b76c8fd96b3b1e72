"""Tests leader discovery, and that non-idempotent calls are sent only once."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core.errors import (
    CfsError,
    DeadlineExceeded,
    NotLeader,
    Refused,
    SessionUnknown,
    StaleEpoch,
    Unavailable,
)
from cfs.net.leaders import TURNED_AWAY_S, Leaders

GROUP = 3
AGAIN, ONCE = "meta.getattr", "root.admin"


class Nodes:
    """Fake nodes 1 to 3, each scripted to reply, fail or stay silent."""

    def __init__(self, **says: Any) -> None:
        self.says = {int(name[1:]): result for name, result in says.items()}
        self.asked: list[int] = []
        self.refreshed = 0
        self.leaders = Leaders(self.call, self.voters, attempt_s=2, refresh=self.refresh)

    def voters(self, group: int) -> tuple[int, ...]:
        assert group == GROUP
        return (1, 2, 3)

    async def refresh(self) -> None:
        await trio.lowlevel.checkpoint()
        self.refreshed += 1

    async def call(self, node: int, _method: str, _request: Any, timeout_s: float) -> Any:
        self.asked.append(node)
        result = self.says.get(node, Unavailable("no such node"))
        result = result.pop(0) if isinstance(result, list) else result
        if result is None:
            await trio.sleep(timeout_s)
            raise DeadlineExceeded("silent")
        await trio.lowlevel.checkpoint()
        if isinstance(result, CfsError):
            raise result
        return result

    def call_leader(self, method: str = AGAIN, within_s: float = 10) -> tuple[Any, float]:
        """Call a fake Raft group's leader; return the reply or error, and the elapsed time."""

        async def main() -> tuple[Any, float]:
            began = trio.current_time()
            try:
                result = await self.leaders.call(GROUP, method, None, deadline=began + within_s)
            except CfsError as error:
                result = error
            return result, trio.current_time() - began

        return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("nodes", "asked", "at_most_s"),
    [
        (lambda: Nodes(n1="yes"), [1], 0),
        (lambda: Nodes(n1=NotLeader(leader=3), n3="yes"), [1, 3], 0),
        (lambda: Nodes(n1=NotLeader(leader=9), n2="yes"), [1, 9, 2], 0.1),
        (lambda: Nodes(n1=NotLeader(leader=9), n9="yes"), [1, 9], 0),
        (lambda: Nodes(n1=Unavailable(), n2=NotLeader(), n3="yes"), [1, 2, 3], 0.1),
        (lambda: Nodes(n1=None, n2="yes"), [1, 2], 2.1),
        (lambda: Nodes(n1=[StaleEpoch(), "yes"]), [1, 1], 0.1),
    ],
)
def test_the_leader_is_found(
    nodes: Callable[[], Nodes], asked: list[int], at_most_s: float
) -> None:
    cluster = nodes()
    result, took_s = cluster.call_leader()
    assert (result, cluster.asked) == ("yes", asked)
    assert took_s <= at_most_s
    cluster.says[asked[-1]] = "again"
    assert cluster.call_leader()[0] == "again"
    assert cluster.asked[len(asked) :] == asked[-1:]


def test_a_call_without_a_deadline_ends_only_if_the_nodes_refuse_it():
    async def main(is_refused):
        async def call(*_arguments):
            raise Unavailable("node 1", refused=is_refused)

        leaders = Leaders(call, lambda _group: (1,), attempt_s=1)
        with trio.move_on_after(2 * TURNED_AWAY_S), contextlib.suppress(DeadlineExceeded):
            await leaders.call(1, "meta.statfs", None, deadline=float("inf"))
        return round(trio.current_time() / TURNED_AWAY_S)

    for is_refused, limits in ((True, 1), (False, 2)):
        assert (
            trio.run(main, is_refused, clock=trio.testing.MockClock(autojump_threshold=0)) == limits
        )


def test_a_non_idempotent_call_gets_the_full_deadline_and_is_sent_once() -> None:
    nodes = Nodes(n1=None, n2="yes")
    result, took_s = nodes.call_leader(ONCE)
    assert isinstance(result, DeadlineExceeded)
    assert (nodes.asked, took_s) == ([1], 10)


@pytest.mark.parametrize("final", [Refused("no"), SessionUnknown("who?")])
def test_a_final_error_is_not_retried(final: CfsError) -> None:
    nodes = Nodes(n1=final)
    assert nodes.call_leader()[0] is final
    assert nodes.asked == [1]


def test_without_a_leader_the_last_error_is_reported() -> None:
    offline = Unavailable("the cable is out", refused=True)
    result, took_s = Nodes(n1=offline, n2=offline, n3=offline).call_leader()
    assert str(result) == f"{AGAIN}: no leader of group 3 answered in time (the cable is out)"
    assert (result.detail["refused"], round(took_s)) == (True, 10)
