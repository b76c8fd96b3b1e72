"""Tests that a node logs only once that its heartbeats are rejected or cannot be delivered."""

from types import SimpleNamespace
from typing import ClassVar

import pytest
import structlog
import trio
import trio.testing

from cfs.core.api.root import HeartbeatReply
from cfs.core.errors import DeadlineExceeded, Unavailable
from cfs.core.levels import Newer
from cfs.fs.membership.heartbeat import PERIOD_S, SILENCE_S, HeartbeatSender
from cfs.fs.membership.trusted_clock import TrustedClock
from cfs.net.system import SystemClock


class View:
    map = SimpleNamespace(nodes=())
    epoch = 3
    kept_level = 1
    own_move = root_leader = None
    avoid_leaders = frozenset()
    time = TrustedClock(SystemClock())
    unreached: ClassVar = {}

    def on_epoch(self, epoch):
        self.epoch = epoch

    def note_reached(self, node_id):
        pass


class Leader:
    def __init__(self):
        self.error = None

    async def call(self, method, request, **_limits):
        if self.error is not None:
            raise self.error
        return HeartbeatReply(epoch=request.epoch)


def test_a_node_that_is_too_old_for_the_cluster_exits_with_an_error():
    leader = Leader()
    leader.error = DeadlineExceeded("no root leader answered", refused=False, outdated=True)
    sender = HeartbeatSender(node_id=1, view=View(), leader=leader, started_ms=0, version="1")
    with pytest.raises(Newer, match="install the release that the other nodes run"):
        trio.run(sender.run)


@pytest.mark.parametrize(
    ("error", "after_s", "event"),
    [
        (Unavailable("node 1: certificate ab is revoked", refused=True), PERIOD_S, "shut_out"),
        (Unavailable("no way there"), SILENCE_S, "root_out_of_reach"),
    ],
)
def test_an_outage_and_its_end_are_each_logged_once(error, after_s, event):
    leader = Leader()
    sender = HeartbeatSender(node_id=1, view=View(), leader=leader, started_ms=0, version="1")

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(sender.run)
            await trio.sleep(0.1)
            leader.error = error
            await trio.sleep(after_s - 0.2)
            assert logs == []
            await trio.sleep(10)
            leader.error = None
            await trio.sleep(1)
            nursery.cancel_scope.cancel()

    with structlog.testing.capture_logs() as logs:
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [entry["event"] for entry in logs] == [event, "root_reached_again"]


def test_a_heartbeat_says_whether_the_previous_one_got_no_reply():
    leader = Leader()
    sender = HeartbeatSender(node_id=1, view=View(), leader=leader, started_ms=0, version="1")

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(sender.run)
            for error in (None, DeadlineExceeded("no root leader answered"), None):
                leader.error = error
                await trio.sleep(3)
                assert sender.last.follows_failure == bool(error)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
