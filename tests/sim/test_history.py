"""Tests which operations the consistency checker allows to be lost on session expiry."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from tests.sim.history import History, Op


class Scenario:
    """Builds a history of client operations for tests, advancing the clock a second per step."""

    def __init__(self) -> None:
        self.clock = SimpleNamespace(now=0.0)
        self.history = History(self.clock, mock.MagicMock())

    def begin(self, client: str, kind: str) -> Op:
        self.clock.now += 1
        return self.history.begin(client, "file", kind)

    def read(self, client: str) -> Op:
        op = self.begin(client, "read")
        self.history.end(op, ("ok", b""))
        return op


def test_only_the_same_client_may_have_read_a_lost_in_flight_change() -> None:
    scenario = Scenario()
    earlier = scenario.read("one")
    change = scenario.begin("one", "replace")
    scenario.read("one")
    others = scenario.read("two")
    scenario.history.lost("one")
    assert scenario.history.by_object() == {"file": [earlier, change, others]}
    assert change.optional


def test_a_change_that_failed_long_ago_excuses_nothing() -> None:
    scenario = Scenario()
    scenario.history.end(scenario.begin("one", "replace"), None)
    read = scenario.read("one")
    scenario.history.lost("one")
    assert not read.dropped


def test_changes_that_overlap_for_an_instant_survive_in_either_order() -> None:
    scenario = Scenario()
    first, second = scenario.begin("one", "write"), scenario.begin("one", "write")
    for op in second, first:
        scenario.history.end(op, ("ok", None))
    scenario.history.lost("one")
    assert (first.before, second.before) == (None, None)
