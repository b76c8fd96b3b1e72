"""What the history excuses when a client loses its session, and what it does not."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from tests.sim.history import History, Op


class Story:
    """A history in which a second passes at each step."""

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


def test_only_its_own_reads_may_have_seen_a_change_that_was_under_way() -> None:
    story = Story()
    earlier = story.read("one")
    change = story.begin("one", "replace")
    story.read("one")
    others = story.read("two")
    story.history.lost("one")
    assert story.history.by_object() == {"file": [earlier, change, others]}
    assert change.optional


def test_a_change_that_failed_long_ago_excuses_nothing() -> None:
    story = Story()
    story.history.end(story.begin("one", "replace"), None)
    read = story.read("one")
    story.history.lost("one")
    assert not read.dropped
