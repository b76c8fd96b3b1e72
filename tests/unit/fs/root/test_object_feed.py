"""The merge of several shards' events, while they commit further ones."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio

from cfs.core.api.methods import InternalReply
from cfs.core.api.object_events import EventKind, ObjectEvent
from cfs.core.meta.event_queries import Events, FindHolders, Holders, ReadEvents
from cfs.core.meta.watch_commands import Place
from cfs.fs.root.runtime.object_feed import ObjectFeed


class Shards:
    """Backlogs of stamps, by group. `late` is committed just after its shard's first reply."""

    def __init__(self, stamps: dict[int, list[int]], late: dict[int, list[int]]) -> None:
        self.stamps, self.late = stamps, late
        self.acknowledged: dict[int, tuple[int, int]] = {}

    async def call(self, group: int, _method: str, request: Any, **_: Any) -> InternalReply:
        query = msgspec.msgpack.decode(request.command, type=ReadEvents)
        stamps = self.stamps[group][query.first :][: query.limit]
        self.stamps[group] += self.late.pop(group, [])
        events = (ObjectEvent(kind=EventKind.PUT, key=b"k", stamp=s, time_ns=0) for s in stamps)
        return InternalReply(result=msgspec.msgpack.encode(Events(query.first, tuple(events))))

    async def command(self, group: int, command: Any, **_: Any) -> None:
        self.acknowledged[group] = command.number, command.clock


def read(shards: Shards, limit: int, count: int | None = None) -> list[int]:
    feed = ObjectFeed(shards, lambda: 2)
    page = trio.run(feed.read, 1, "r", limit)
    trio.run(feed.acknowledge, page, count)
    return [event.stamp for event in page.events]


def test_a_page_ends_before_an_event_that_was_committed_during_the_read() -> None:
    shards = Shards({1: [], 2: [10, 30]}, late={1: [20]})
    assert read(shards, 8) == [10]
    assert shards.acknowledged == {1: (0, 30), 2: (1, 30)}


class Replaced(Shards):
    """A key of shard 0's directory was removed at 20 in `group`; its next file is `announced`."""

    def __init__(self, group: int, announced: int, **fields: Any) -> None:
        super().__init__({}, {})
        self.place = Place(tree=1, parent=1, name=b"k", path=b"k", announced=announced)
        event = ObjectEvent(
            kind=EventKind.DELETE, key=b"k", stamp=20, time_ns=0, parent=1, **fields
        )
        self.events = {group: (event,)}

    async def call(self, group: int, _method: str, request: Any, **_: Any) -> InternalReply:
        query = msgspec.msgpack.decode(request.command, type=ReadEvents | FindHolders)
        if isinstance(query, FindHolders):
            reply = Holders((None,), ((self.place,),), self.place.announced)
        else:
            reply = Events(query.first, self.events.get(group, ())[query.first :])
        return InternalReply(result=msgspec.msgpack.encode(reply))


@pytest.mark.parametrize(("group", "advanced"), [(1, {}), (2, {1: (0, 20), 2: (0, 20)})])
def test_only_a_removal_in_another_shard_advances_all_clocks_and_only_once(group, advanced) -> None:
    shards = Replaced(group, 0)
    feed = ObjectFeed(shards, lambda: 2)
    for expected in advanced, {}:
        assert len(trio.run(feed.read, 1, "r").events) == 1
        assert shards.acknowledged == expected
        shards.acknowledged = {}


@pytest.mark.parametrize("via_s3", [False, True])
def test_a_removal_that_the_next_file_has_overtaken_is_left_out(via_s3) -> None:
    assert read(Replaced(2, 10, via_s3=via_s3), 8) == []
    assert read(Replaced(2, 30, via_s3=via_s3), 8) == [20]


def test_the_removal_of_a_version_is_never_left_out() -> None:
    assert read(Replaced(2, 10, via_s3=True, version_id="v"), 8) == [20]


def test_a_later_event_holds_nothing_back() -> None:
    shards = Shards({1: [20], 2: [10, 30]}, late={1: [40]})
    assert read(shards, 8, count=1) == [10, 20, 30]
    assert shards.acknowledged == {2: (1, 30)}


def test_a_page_ends_where_one_shards_reply_does() -> None:
    assert read(Shards({1: [10, 20, 30], 2: [15, 40]}, late={}), 2) == [10, 15]
