"""Tests that wrong clocks neither move the cluster's time nor expire anything early."""

import json
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from cfs.core.api.cluster import NodeState
from cfs.core.api.root import ClusterTime
from cfs.core.formats import check_of
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.membership.trusted_clock import TrustedClock
from cfs.fs.node.time_note import TimeNote
from cfs.fs.root.cluster.health.skew import MajorityClock

START_MS = 1_790_000_000_000
HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
BOTH_WAYS = pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS, 2 * HOUR_MS, -2 * HOUR_MS])


def true_ms():
    return START_MS + round(1000 * trio.current_time())


class Wall:
    def __init__(self, error_ms=0):
        self.error_ms = error_ms

    def time_ns(self):
        return (true_ms() + self.error_ms) * 10**6


class Cluster:
    """A root leader, which is node 0, and the clocks of all nodes."""

    def __init__(self, *errors_ms):
        self.walls = [Wall(error_ms) for error_ms in errors_ms]
        self.time = TrustedClock(self.walls[0])
        nodes = [
            SimpleNamespace(node_id=n, parent=0, state=NodeState.IN) for n in range(len(errors_ms))
        ]
        view = SimpleNamespace(time=self.time, map=SimpleNamespace(nodes=nodes))
        self.majority = MajorityClock(view)

    async def beat(self, *nodes, seconds=1):
        for _ in range(seconds):
            await trio.sleep(1)
            for node in nodes or range(len(self.walls)):
                self.majority.note(trio.current_time(), node, self.walls[node].time_ns() // 10**6)

    def set_all(self, error_ms):
        for wall in self.walls:
            wall.error_ms = error_ms


def errors(time):
    return tuple(ms - true_ms() for ms in (time.earliest_ms(), time.now_ms(), time.latest_ms()))


def run(story):
    trio.run(story, clock=MockClock(autojump_threshold=0))


@BOTH_WAYS
@pytest.mark.parametrize("count", [2, 3, 4, 300])
def test_a_step_of_the_leaders_clock_has_no_effect_at_any_moment(count, error_ms):
    async def story():
        cluster = Cluster(*[0] * count)
        await cluster.beat(seconds=2)
        cluster.walls[0].error_ms = error_ms
        for _ in range(15):
            assert errors(cluster.time) == (0, 0, 0)
            await cluster.beat()

    run(story)


@BOTH_WAYS
@pytest.mark.parametrize("count", [2, 3])
def test_a_leader_that_restarts_with_a_wrong_clock_waits_for_the_others(count, error_ms):
    async def story():
        cluster = Cluster(error_ms, *[0] * (count - 1))
        cluster.time.resume(true_ms() - 60_000)
        await cluster.beat(0, seconds=5)
        assert cluster.time.earliest_ms() == cluster.time.describe().now_ms == 0
        await cluster.beat()
        assert errors(cluster.time) == (0, 0, 0)

    run(story)


@BOTH_WAYS
@pytest.mark.parametrize("count", [1, 3, 300])
def test_a_leap_of_all_clocks_moves_schedules_but_neither_bound(count, error_ms):
    async def story():
        cluster, gateway = Cluster(*[0] * count), TrustedClock(Wall(-5 * YEAR_MS))
        await cluster.beat(seconds=2)
        cluster.set_all(error_ms)
        await cluster.beat(seconds=3)
        gateway.adopt(cluster.time.describe(), 0.0)
        assert errors(cluster.time) == (min(0, error_ms), error_ms, max(0, error_ms))
        assert errors(gateway) == errors(cluster.time)
        cluster.set_all(0)
        await cluster.beat(seconds=3)
        assert errors(cluster.time) == (0, 0, 0)

    run(story)


def test_a_leap_is_accepted_once_it_has_lasted_as_long_as_it_is_large():
    async def story():
        cluster = Cluster(0)
        await cluster.beat()
        cluster.set_all(HOUR_MS)
        await cluster.beat(seconds=3590)
        assert errors(cluster.time)[0] == 0
        await cluster.beat(seconds=20)
        assert errors(cluster.time) == (HOUR_MS,) * 3

    run(story)


@pytest.mark.parametrize(("gap_ms", "leaps"), [(HOUR_MS, False), (YEAR_MS, True), (-HOUR_MS, True)])
def test_a_single_machine_notices_a_leap_across_a_restart(tmp_path, gap_ms, leaps):
    class Inline:
        async def run(self, function, *arguments):
            return function(*arguments)

    async def serve(cluster):
        async with trio.open_nursery() as nursery:
            note = TimeNote(RealStateFile(tmp_path / "time.json"), cluster.time, Inline())
            await nursery.start(note.run)
            await cluster.beat(seconds=3)
            nursery.cancel_scope.cancel()

    async def story():
        await serve(Cluster(0))
        stored = (tmp_path / "time.json").read_bytes()
        assert stored in {b'{"steady_ms":1790000001000}', b'{"steady_ms":1790000002000}'}
        for _ in range(2):  # a second restart does not make the wrong time right
            await serve(cluster := Cluster(gap_ms))
            assert cluster.time.leap_ms == pytest.approx(gap_ms if leaps else 0, abs=10_000)
        cluster.time.accept()
        assert errors(cluster.time) == (gap_ms,) * 3
        newer = {"format": 2, "steady_ms": 1}
        for unusable in (b"{", json.dumps(newer | {"check": check_of(newer)}).encode()):
            (tmp_path / "time.json").write_bytes(unusable)
            await serve(cluster := Cluster(0))
            assert errors(cluster.time) == (0, 0, 0)

    run(story)


@BOTH_WAYS
def test_a_mount_dates_files_by_the_clusters_time(error_ms):
    async def story():
        wall = Wall(error_ms)
        time = TrustedClock(wall)
        time.adopt(ClusterTime(now_ms=true_ms(), leap_ms=0), 0)
        assert time.for_files.time_ns() // 10**6 == true_ms()
        wall.error_ms += HOUR_MS  # as after a sleep, in which the monotonic clock stands still
        assert time.for_files.time_ns() // 10**6 >= true_ms()

    run(story)
