"""Tests that a Raft replica catches up under sustained writes, however slow its snapshot is.

The tests run on virtual time.
"""

from __future__ import annotations

import contextlib
import functools
import itertools

import pytest
import trio

from cfs.core.errors import NoSpace, Unavailable
from cfs.core.raft import message as raft
from cfs.fs.kv.lmdb_store import MAP_BYTES_MAX, LmdbStore, largest_map_bytes
from cfs.fs.meta.log.wal_format import Kind
from cfs.fs.meta.replicas import catch_up
from cfs.fs.meta.state import state
from tests.unit.fs.meta.host_cluster import FAST, run_virtually, running, until
from tests.unit.fs.meta.test_host import same_digests

pytestmark = pytest.mark.slow

VALUE_BYTES = 8 << 10
WRITE_S = 0.05
SNAPSHOT_S = 5.0
"""Duration of a deliberately slow Raft snapshot transfer in the replica catch-up tests.

The in-memory log turns over twelve times meanwhile.
"""


class Scene:
    """A three-node Raft test group under writes, whose partitioned follower needs a snapshot.

    `away` is that follower.
    """

    def __init__(self, cluster, nursery, leader):
        self.cluster = cluster
        self.nursery = nursery
        self.leader = leader
        self.host = leader._host
        self.away = next(n for n in cluster.nodes if n != self.host.node)
        self.snapshots = 0
        self.log_bytes_max = 0
        self.answer_lost = False
        self.writer = trio.CancelScope()
        node = cluster.nodes[self.host.node]
        self._send_snapshot, node.send_snapshot = node.send_snapshot, self._send_slowly

    async def write(self):
        with self.writer:
            for number in itertools.count():
                await self.host.catch_up.admit(self.leader)
                await self.cluster.propose(b"k%d=%*d" % (number % 50, VALUE_BYTES, number))
                sizes = (group.machine.log_bytes for group in self.cluster.live())
                self.log_bytes_max = max(self.log_bytes_max, *sizes)
                await trio.sleep(WRITE_S)

    async def caught_up(self, seconds=2 * SNAPSHOT_S):
        """Wait until a lagging replica has caught up under ongoing writes, then compare states."""
        await until(
            lambda: self.cluster.group(self.away).applied + 2 >= self.leader.commit, seconds
        )
        await until(lambda: self.host.catch_up.backlog_bytes == 0)
        self.writer.cancel()
        await same_digests(self.cluster)

    async def _send_slowly(self, node, chunk, payload):
        if self.cluster.reach(self.host.node, node) is not None:
            self.snapshots += chunk.sequence == 0
            await trio.sleep(SNAPSHOT_S)
        await self._send_snapshot(node, chunk, payload)
        if self.answer_lost:
            await trio.sleep(1)
            raise Unavailable("the answer did not arrive")


@pytest.fixture
def play(tmp_path, monkeypatch):
    async def main(story):
        with trio.fail_after(120):
            async with running(tmp_path, inline_log=True) as (cluster, nursery):
                scene = Scene(cluster, nursery, await cluster.leader())
                cluster.cut.add(scene.away)
                nursery.start_soon(scene.write)
                await trio.sleep(2)
                await story(scene)
                scene.writer.cancel()
                assert [node.failure for node in cluster.nodes.values()] == [None] * 3

    return lambda story: run_virtually(functools.partial(main, story), monkeypatch)


@pytest.mark.parametrize("answer_lost", [False, True])
def test_one_snapshot_suffices_and_memory_stays_bounded(play, answer_lost):
    async def story(scene):
        scene.answer_lost = answer_lost
        scene.cluster.cut.clear()
        await until(lambda: scene.host.catch_up.backlog_bytes > 8 * FAST.log_bytes_max)
        assert scene.log_bytes_max < 3 * FAST.log_bytes_max
        await scene.caught_up()
        assert scene.snapshots == 1

    play(story)


@pytest.mark.parametrize("throttled", [True, False])
def test_clients_are_throttled_for_a_slow_replica(play, monkeypatch, throttled):
    monkeypatch.setattr(catch_up, "WRITE_BYTES_PER_S_MIN", 1 << 10)
    monkeypatch.setattr(catch_up, "DELAY_S_MAX", 2.0 if throttled else 0.0)

    async def story(scene):
        writer, machine = scene.cluster.nodes[scene.away].host.writer, scene.leader.machine

        class SlowDisk:
            async def run(self, _function):
                entries = (r.body for r in writer._inline_batch.records if r.kind is Kind.ENTRIES)
                await trio.sleep(1.25 * WRITE_S * sum(map(len, entries)))

        writer._inline = SlowDisk()
        scene.cluster.cut.clear()
        await until(lambda: scene.host.catch_up.backlog_bytes > 0)
        with trio.move_on_after(45) as waiting:
            await until(lambda: machine.match(scene.away) >= machine.base.index, 60)
        assert waiting.cancelled_caught != throttled
        assert scene.snapshots == 1
        await trio.sleep(1)
        before = scene.leader.commit
        await trio.sleep(5)
        assert scene.leader.commit - before > 4.5 / WRITE_S, "throttling ends after catch-up"

    play(story)


def test_a_new_replica_catches_up(play):
    async def story(scene):
        host = scene.cluster.nodes[scene.away].host
        await host.remove(1)
        host.create(1, ())
        scene.cluster.cut.clear()
        await scene.caught_up()
        assert scene.snapshots == 1

    play(story)


def test_a_replica_that_restarts_after_its_snapshot_needs_no_second_one(play):
    async def story(scene):
        node = scene.cluster.nodes[scene.away]
        scene.cluster.cut.clear()
        await until(lambda: scene.leader.machine.match(scene.away) > 10)
        await node.stop()
        await trio.sleep(3)
        assert scene.leader.machine.match(scene.away) < scene.leader.machine.base.index
        await node.start(scene.nursery)
        await scene.caught_up()
        assert scene.snapshots == 1

    play(story)


def test_nothing_stays_retained_for_a_replica_that_is_gone(play, monkeypatch):
    monkeypatch.setattr(catch_up, "TIMEOUT_S", 2.0)

    async def story(scene):
        scene.cluster.cut.clear()
        await until(lambda: scene.host.catch_up.backlog_bytes > 0)
        scene.cluster.cut.add(scene.away)
        await until(lambda: scene.host.catch_up.backlog_bytes == 0, 3)
        await trio.sleep(SNAPSHOT_S)
        assert scene.host.catch_up.backlog_bytes == 0
        scene.cluster.cut.clear()
        await scene.caught_up()

    play(story)


@pytest.mark.parametrize("call", ["append", "read"])
def test_a_backlog_that_fails_costs_only_another_snapshot(play, call):
    def fail(*_arguments):
        raise OSError(5, "Input/output error")

    async def story(scene):
        scene.cluster.cut.clear()
        await until(lambda: scene.host.catch_up.backlog_bytes > 0)
        setattr(scene.host.catch_up._backlogs[scene.leader], call, fail)
        await scene.caught_up(3 * SNAPSHOT_S)
        assert scene.snapshots == 2

    play(story)


def test_a_leader_that_hands_over_frees_its_backlog_and_the_next_one_continues(play):
    async def story(scene):
        scene.cluster.cut.clear()
        await until(lambda: scene.host.catch_up.backlog_bytes > 0)
        (heir,) = set(scene.cluster.nodes) - {scene.away, scene.host.node}
        await scene.leader.transfer(heir)
        await until(lambda: scene.host.catch_up.backlog_bytes == 0, 1)
        scene.leader = await scene.cluster.leader()
        await scene.caught_up()

    play(story)


def test_a_follower_that_cannot_flush_bounds_its_log_and_catches_up_later(play, monkeypatch):
    monkeypatch.setattr(state, "FULL_BYTES", 256 << 10)

    def no_space():
        raise NoSpace("no free space")

    async def story(scene):
        scene.cluster.cut.clear()
        follower = scene.cluster.group(scene.away)
        await until(lambda: follower.applied + 2 >= scene.leader.commit, 2 * SNAPSHOT_S)
        follower._host.state.commit_flush = no_space
        await until(lambda: bool(follower.applier.held))
        await trio.sleep(1)
        stalled_at = follower.last_index
        await trio.sleep(4)
        assert follower.last_index == stalled_at
        del follower._host.state.commit_flush
        await scene.caught_up()
        assert scene.snapshots == 1

    play(story)


def test_a_follower_ignores_a_backfill(play):
    async def story(scene):
        follower = scene.cluster.group(scene.away)
        entry = raft.LogEntry(1, 1, raft.EntryKind.EMPTY, b"")
        backfill = raft.Backfill(peer=scene.host.node, previous_term=0, entries=(entry,))
        assert follower.machine.step(backfill) == []

    play(story)


def test_the_largest_map_does_not_grow_under_a_view(tmp_path):
    if largest_map_bytes() != MAP_BYTES_MAX:
        pytest.skip("address space is limited")
    with contextlib.closing(LmdbStore(tmp_path, map_bytes=largest_map_bytes())) as store:
        store.write([(b"a", b"1")], sync=True)
        assert store._map_bytes == MAP_BYTES_MAX
    assert (tmp_path / "data.mdb").stat().st_size < 1 << 20
    with contextlib.closing(LmdbStore(tmp_path)) as store:
        assert store.get(b"a") == b"1"
