"""Tests that cross-shard operations outlive their request, but not the leader's term."""

from __future__ import annotations

import stat

import trio
import trio.testing

from cfs.core.api import meta
from cfs.core.errors import Unavailable
from cfs.core.meta import commands, read
from cfs.fs.meta.shard.reaper import RESCAN_S
from tests.unit.fs.meta.test_service import Peer, World, create, run


def hold_finishes(world, step=commands.TxnFinish):
    """Block the final step, or another, of cross-shard transactions in every test shard.

    Return the events (blocked, resume).
    """
    blocked, answer = trio.Event(), trio.Event()

    def held(group):
        original = group.propose

        async def propose(entry):
            batch = commands.decode_batch(entry)
            if any(isinstance(c, step) for c in batch.commands):
                blocked.set()
                await answer.wait()
            return await original(entry)

        group.propose = propose

    for group in world.groups.values():
        held(group)
    return blocked, answer


async def make_directories(world, peer):
    """Create top-level directories, most of which land on other shards."""
    for number in range(8):
        await world.mutate(peer, 1, 0, create(1, b"d%d" % number, stat.S_IFDIR | 0o755))


def test_a_node_that_stops_does_not_wait_for_the_transactions_it_drives():
    async def main():
        world = World()
        async with trio.open_nursery() as nursery:
            await nursery.start(world.service.run)
            await trio.testing.wait_all_tasks_blocked()
            peer = Peer("a")
            await world.open(peer, 1)
            blocked, _ = hold_finishes(world)
            nursery.start_soon(make_directories, world, peer)
            with trio.fail_after(5):
                await blocked.wait()
            began = trio.current_time()
            nursery.cancel_scope.cancel()
        assert trio.current_time() - began < 1

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_decided_operation_finishes_after_its_caller_is_cancelled():
    async def test(world, a, b):
        blocked, answer = hold_finishes(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(make_directories, world, a)
            await blocked.wait()
            nursery.cancel_scope.cancel()
        answer.set()
        await trio.sleep(1)
        listed = [await world.lookup(b, 2, 1, b"d%d" % n) for n in range(8)]
        assert any(reply.entry for reply in listed)

    run(test)


def test_an_inode_is_reclaimed_after_its_unlink_request_is_cancelled():
    async def test(world, a, _b):
        state = world.groups[1].state
        (created, _) = await world.mutate(a, 1, 0, create(1, b"f", stat.S_IFREG | 0o644))
        await world.mutate(a, 1, 0, meta.Link(ino=created.ino, parent=1, name=b"g"))
        original = world.groups[1].propose

        async def propose(entry):
            answer = await original(entry)
            await trio.sleep(1)
            return answer

        world.groups[1].propose = propose
        with trio.move_on_after(0.5):
            both = [meta.Unlink(parent=1, name=name) for name in (b"f", b"g")]
            await world.mutate(a, 1, 0, *both)
        world.groups[1].propose = original
        assert read.orphans(state, 0, 10) == (created.ino,)
        await trio.sleep(3 * RESCAN_S)
        assert not read.orphans(state, 0, 10)

    run(test, limit_s=120)


def test_a_background_task_is_refused_while_the_term_ends():
    async def test(world, _a, _b):
        leader = world.service.shard_leaders()[0]
        async with trio.open_nursery() as closed:
            pass
        leader._nursery, of_the_term = closed, leader._nursery
        assert not leader.background(trio.sleep, 0)
        leader._nursery = of_the_term

    run(test)


def test_a_refused_proposal_of_a_background_task_ends_neither_the_term_nor_the_node():
    async def test(world, _a, _b):
        leader = world.service.shard_leader(0)
        original = leader.group.propose

        async def refuse(_entry):  # as during a transfer of the leadership
            raise Unavailable("too much in flight, try again", taken=False)

        leader.group.propose = refuse
        assert leader.background(leader.propose)
        await trio.sleep(3 * RESCAN_S)
        leader.group.propose = original
        assert world.service.shard_leader(0) is leader

    run(test, limit_s=120)
