"""Moves between a node's disks: they even out, end, hide nothing, and delete only on evidence."""

from __future__ import annotations

import contextlib

import pytest
import trio

from cfs.core.api.disks import BalancedDisks, BalanceDisks
from cfs.core.api.store import ListFragments
from cfs.core.errors import Unavailable
from cfs.fs.store.balancer import DiskBalancer
from cfs.fs.store.drainer import Drainer, Move
from cfs.fs.store.upkeep import Upkeep

from .rig import Rig, make_put, segment_of, store
from .test_drainer import Hooked, payload_of, run, running
from .test_service import World, fragment, memory_place

SPAN = 8192
"""The disk space of one fragment."""
LOG_FILE = "00000001.volume"


def rigs_of(*fragments):
    return [Rig(capacity=(count + 8) * SPAN) for count in fragments]


@contextlib.asynccontextmanager
async def stacked(rigs, world=None):
    """Run a node that holds all three fragments of each segment."""
    world = world or World(members=(1, 1, 1))
    service = world.service(*(memory_place(rig, f"m{n}") for n, rig in enumerate(rigs)))
    async with running(world, service) as node:
        node.drainer = Drainer(service, node.peers)
        node.handlers |= node.drainer.handlers | DiskBalancer(service, node.drainer).handlers
        node.disks = sorted(service.committers(), key=lambda committer: committer.disk.name)
        service.make_room = node.drainer.make_room
        yield node


def put(node, layout, numbers):
    """Store segments with the given fragment index on each disk; a dot leaves a disk out."""
    for committer, index in zip(node.disks, layout, strict=False):
        if index != ".":
            store(committer.disk, *(make_put(n, payload_of(n), index=int(index)) for n in numbers))


def layout_of(node, number):
    found = (committer.disk.index.of_segment(segment_of(number)) for committer in node.disks)
    return ["".join(str(index) for index, _ in rows) for rows in found]


def assert_whole(node, numbers):
    for number in numbers:
        assert sorted(filter(None, layout_of(node, number))) == ["0", "1", "2"]


async def one_pass(node, depth=0):
    step, moved = BalancedDisks(), 0
    for _ in range(500):
        request = BalanceDisks(bytes_max=1 << 20, depth=depth, after=step.after)
        if not (step := await node.call("balance_disks", request)).after:
            return moved
        moved += step.moved
    pytest.fail("the pass does not end")


def test_full_disks_take_turns_to_fill_a_new_one_and_then_move_nothing():
    async def main():
        async with stacked(rigs_of(80, 80, 80, 80)) as node:
            put(node, "012", range(80))
            after = {}
            for _ in range(3):
                request = BalanceDisks(bytes_max=1 << 20, depth=3, after=after)
                after = (await node.call("balance_disks", request)).after
            assert len(after) == 3
            assert node.service.stat().is_balancing
            await one_pass(node, depth=3)
            await one_pass(node)
            counts = [committer.disk.index.total.fragments for committer in node.disks]
            assert max(counts) - min(counts) <= 4, counts
            assert_whole(node, range(80))
            positions = [committer.disk.synced for committer in node.disks]
            assert await one_pass(node) == 0
            await trio.sleep(30)
            assert not node.service.stat().is_balancing
            assert [committer.disk.synced for committer in node.disks] == positions

    run(main)


def test_new_segments_use_the_disk_without_which_space_would_be_left_over():
    async def main():
        async with stacked(rigs_of(40, 40, 40, 200)) as node:
            for number in range(60):
                for index in range(3):
                    await node.call("put", fragment(number, index), payload_of(number))
            assert node.disks[3].disk.index.total.fragments == 60

    run(main)


def test_an_original_stays_if_its_copy_cannot_be_read_back():
    async def main():
        world, rigs = Hooked(members=(1, 1, 1)), rigs_of(9, 9, 9, 9)
        async with stacked(rigs, world) as node:
            put(node, "012", range(9))
            target = node.disks[3].disk

            def corrupt(function, args):
                if function == target.damage_of and (entry := target.index.get(*args)):
                    rigs[3].directory.flip(LOG_FILE, entry.payload_at)

            world.hook = corrupt
            step = await node.call("balance_disks", BalanceDisks(bytes_max=1, depth=3))
            assert (step.moved, "cannot be read back" in step.error) == (0, True)
            assert all(layout_of(node, number)[:3] == ["0", "1", "2"] for number in range(9))

    run(main)


def test_a_listing_that_waits_for_a_slow_disk_misses_no_fragment_that_leaves_it():
    class Slow(World):
        async def run(self, function, *args):
            if function == self.delayed:
                await trio.sleep(0.3)
            return await super().run(function, *args)

    async def main():
        world = Slow(members=(1, 1, 1))
        world.delayed = None
        async with stacked(rigs_of(9, 9, 9, 9), world) as node, trio.open_nursery() as nursery:
            put(node, "012", [1])
            source = node.disks[0]
            world.delayed = source.disk.after

            async def move():
                await trio.sleep(0.1)
                await node.drainer.move(source, [Move(*source.disk.after(b"", 0, 1)[0])])
                assert layout_of(node, 1) == ["", "1", "2", "0"]

            nursery.start_soon(move)
            assert len((await node.call("list", ListFragments())).fragments) == 3

    run(main)


@pytest.mark.parametrize("calls", range(2, 40, 5))
def test_a_power_failure_during_the_moves_leaves_only_duplicates_that_are_dropped(calls):
    async def main():
        world, rigs = Hooked(members=(1, 1, 1)), rigs_of(20, 20, 20, 20)
        left = iter(range(calls, -1000, -1))
        with trio.CancelScope() as power:
            async with stacked(rigs, world) as node:
                put(node, "012", range(20))

                def hook(_function, _args):
                    if next(left) == 0:
                        for committer in node.disks:
                            committer.disk.fenced = True  # closing it writes nothing
                        power.cancel()

                world.hook = hook
                await one_pass(node)
        assert power.cancelled_caught
        for rig in rigs:
            rig.crash(calls)
        async with stacked(rigs) as node:
            await Upkeep(node.service, node.drainer.moving, lambda: world.map.level).step()
            assert_whole(node, range(20))

    run(main)


@pytest.mark.parametrize("damaged", [(), (0,), (1,), (0, 1)])
def test_a_duplicate_makes_room_for_a_rebuild_only_if_an_intact_copy_stays(damaged):
    async def main():
        rigs = rigs_of(9, 9, 9)
        async with stacked(rigs) as node:
            put(node, "002", [1])
            for number in damaged:
                entry = node.disks[number].disk.index.get(segment_of(1), 0)
                rigs[number].directory.flip(LOG_FILE, entry.payload_at)
            rebuilt = node.call("put", fragment(1, 1, repair=True), payload_of(1))
            if len(damaged) == 2:
                with pytest.raises(Unavailable, match="only 3 working devices"):
                    await rebuilt
                assert layout_of(node, 1) == ["0", "0", "2"]
            else:
                await rebuilt
                assert_whole(node, [1])
                assert all(layout_of(node, 1)[number] == "1" for number in damaged)

    run(main)


def test_a_duplicate_makes_room_for_a_drain():
    async def main():
        async with stacked(rigs_of(9, 9, 9, 9)) as node:
            put(node, "1002", range(5))
            await node.drain()
            node.disks = node.disks[1:]
            assert_whole(node, range(5))

    run(main)


def test_duplicates_are_dropped_beside_a_failed_disk_whose_copies_do_not_count():
    async def main():
        async with stacked(rigs_of(9, 9, 9, 9)) as node:
            put(node, "0011", [1])
            node.disks[3].disk.fenced = True
            await Upkeep(node.service, node.drainer.moving, lambda: 9).step()
            layout = layout_of(node, 1)
            assert (sorted(layout[:2]), layout[2]) == (["", "0"], "1")

    run(main)
