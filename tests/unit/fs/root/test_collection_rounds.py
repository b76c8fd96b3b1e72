"""The last safeguards of a garbage collection round, in the shards and in the collector."""

import pytest
import trio

from cfs.core.api.cluster import NodeState
from cfs.core.errors import Condemned, Malformed, Refused
from cfs.core.meta import keys, read
from cfs.core.meta.commands import Collected, Condemn, CountCondemned, Withdraw
from cfs.core.root import commands
from cfs.core.root.records import Phase
from cfs.fs.root.storage.segments import collector
from tests.model.shard_world import World, chunk, inline
from tests.unit.core.meta.test_meta_files import commit, file, segment
from tests.unit.fs.root.test_collector import run

GARBAGE, NODE = segment(1), 4


def test_a_shard_ends_one_round_and_leaves_the_others_alone():
    world = World()
    kv, ino = world.kvs[0], file(world)
    commit(world, ino, chunk(0, 5, 1, segment=1))
    commit(world, ino, inline(0, 5, 2))
    assert kv.get(keys.candidate(GARBAGE)) is not None
    for number in (1, 2, 3):
        world.one(0, Condemn(round=number, segments=(segment(number),)))
    with pytest.raises(Malformed):
        world.one(0, Collected(round=1, segments=(b"short",)))
    for _ in range(2):
        world.one(0, Collected(round=1, segments=(GARBAGE,)))
    world.one(0, Withdraw(round=2))
    assert [world.one(0, CountCondemned(round=n)).count for n in (1, 2, 3)] == [0, 0, 1]
    assert (read.totals(kv).condemned, kv.get(keys.candidate(GARBAGE))) == (1, None)
    commit(world, ino, chunk(0, 5, 3, segment=2), inline(5, 5, 4))
    world.one(0, Withdraw(round=3))
    with pytest.raises(Condemned):
        commit(world, ino, chunk(0, 5, 5, segment=1))


def with_garbage(tmp_path, test):
    async def scenario(bench):
        bench.disks.fill(GARBAGE)
        bench.shards.shards[0].noted = {GARBAGE}
        await test(bench)

    run(tmp_path, scenario)


async def set_state(bench, old, new):
    change = commands.StateChange(NODE, old, new, False)
    await bench.cluster.replica.propose(commands.SetStates(changes=(change,)))


def test_nothing_is_collectable_that_is_held_or_that_a_backup_needs(tmp_path):
    async def test(b):
        for b.held, b.kept, free in (
            (True, (), []),
            (False, {GARBAGE}, []),
            (False, (), [GARBAGE]),
        ):
            assert await b.collector.collectable([GARBAGE]) == free

    with_garbage(tmp_path, test)


def test_a_hold_that_begins_during_the_condemnation_withdraws_the_round(tmp_path):
    async def test(b):
        b.shards.before = lambda _command: setattr(b, "held", True)
        await b.collector.collect(sweep=False)
        assert (b.disks.all(), b.rounds()) == ({GARBAGE}, [])

    with_garbage(tmp_path, test)


def test_the_deletion_of_a_referenced_segment_is_reported(tmp_path):
    async def test(b):
        def refer(command):
            if isinstance(command, Collected):
                b.shards.shards[1].live.add(GARBAGE)

        b.shards.before = refer
        with pytest.raises(Refused, match="deleted 1 segments that a shard refers to"):
            await b.collector.collect(sweep=False)

    with_garbage(tmp_path, test)


def test_a_node_owes_a_deletion_until_it_is_out(tmp_path, monkeypatch):
    async def test(b):
        await set_state(b, NodeState.IN, NodeState.DOWN)
        await b.collector.collect(sweep=False)
        monkeypatch.setattr(collector, "OWED_MAX", 0)
        b.shards.before = pytest.fail
        await b.collector.collect(sweep=False)
        assert [(r.phase, r.pending) for r in b.rounds()] == [(Phase.OWED, (NODE,))]
        await set_state(b, NodeState.DOWN, NodeState.OUT)
        await b.collector.collect(sweep=False)
        assert (b.rounds(), b.disks.held[NODE]) == ([], {GARBAGE})

    with_garbage(tmp_path, test)


def test_a_round_ends_without_a_pause_and_is_not_owed_beyond_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(collector, "OWED_MAX", 0)

    async def test(b):
        await set_state(b, NodeState.IN, NodeState.DOWN)
        await b.collector.collect(sweep=False)
        assert (b.rounds(), trio.current_time()) == ([], collector.GRACE_S)

    with_garbage(tmp_path, test)
