"""Tests that the cluster status reports node clock skew."""

from cfs.core.api.root import Heartbeat, NodeStatus
from cfs.fs.membership.trusted_clock import SKEW_MS_MAX
from cfs.fs.root.cluster.health.skew import skews

NOW_MS = 1_790_000_000_000
HOUR_MS = 3_600_000


def node(name, ahead_ms, *, seen_ms_ago=300, reports_time=True):
    now_ms = NOW_MS - seen_ms_ago + ahead_ms if reports_time else 0
    beat = Heartbeat(node_id=1, epoch=1, started_ms=1, now_ms=now_ms)
    return NodeStatus(
        node_id=1,
        name=name,
        role="meta",
        address="a",
        state="in",
        seen_ms_ago=seen_ms_ago,
        heartbeat=beat,
    )


def test_clocks_that_agree_are_not_reported():
    assert skews([]) == ()
    assert skews([node("a", 0), node("b", SKEW_MS_MAX), node("c", -300, seen_ms_ago=900)]) == ()


def test_skewed_clocks_are_reported_worst_first():
    messages = skews([node("a", 0), node("b", HOUR_MS), node("c", 40), node("d", -24 * HOUR_MS)])
    assert [text.split(":")[0] for text in messages] == [
        "the clock of d is 1 d behind those of most nodes",
        "the clock of b is 1 h ahead of those of most nodes",
    ]


def test_nodes_without_a_recent_clock_reading_are_ignored():
    assert skews([node("a", 0), node("old", 0, reports_time=False), node("b", 1)]) == ()
    assert skews([node("a", 0), node("b", HOUR_MS, seen_ms_ago=60_000)]) == ()
