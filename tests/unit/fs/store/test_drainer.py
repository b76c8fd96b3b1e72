"""Draining one disk: no fragment is lost or hidden by crashes, races, damage or a lack of room."""

from __future__ import annotations

import contextlib
import shutil

import pytest
import trio
import trio.testing

from cfs.core.api.cluster import NodeState, Profile
from cfs.core.api.disks import DrainDisk, DrainedDisk
from cfs.core.api.store import (
    DeleteSegments,
    DiskStat,
    FindChunks,
    GetFragment,
    ListFragments,
    PublishChunks,
)
from cfs.core.errors import NoSpace, Refused, Tiered, Unavailable
from cfs.core.segment.stub import Stub
from cfs.fs.root.storage.disk_drain import check_room
from cfs.fs.store.drainer import Drainer
from cfs.fs.store.jobs import Delete, swap_of
from cfs.fs.store.service import DRAINING_S, POLL_S

from .rig import Rig, make_put, segment_of, store
from .test_disk_list import Node1
from .test_service import World, fragment, memory_place, ref

NUMBERS = range(1, 25)


def payload_of(number):
    return bytes([number]) * 5000


class Peers:
    """The other nodes, which can rebuild any fragment while they are up."""

    up = True

    async def rebuild(self, segment, *_):
        if not self.up:
            raise Unavailable("the other nodes are down")
        return payload_of(segment[-1])


class Node:
    """A running storage service, and the root leader's side of the drain of one disk."""

    def __init__(self, world, service, name):
        self.service, self.peers = service, Peers()
        self.handlers = {**service.handlers, **Drainer(service, self.peers).handlers}
        self.source = next((c for c in service.committers() if c.disk.name.endswith(name)), None)
        self.last = DrainedDisk()

    async def call(self, method, request, payload=b""):
        answer = self.handlers["store." + method](None, request, payload)
        return await answer if hasattr(answer, "__await__") else answer

    async def fill(self, numbers=NUMBERS):
        for number in numbers:
            await self.call("put", fragment(number), payload_of(number))

    async def step(self):
        request = DrainDisk(disk_id=self.source.disk.disk_id, bytes_max=9000, after=self.last.after)
        self.last = await self.call("drain_disk", request)
        return self.last

    async def drain(self):
        for _ in range(100):
            if (await self.step()).removed:
                return
        pytest.fail(f"the drain does not end: {self.last}")

    async def assert_whole(self, numbers=NUMBERS):
        listed = (await self.call("list", ListFragments(limit=1000))).fragments
        assert [row.segment[-1] for row in listed] == list(numbers)
        for number in numbers:
            _, data = await self.call("get", GetFragment(segment=segment_of(number), index=0))
            assert bytes(data) == payload_of(number)

    def held(self):
        return self.source.disk.after(b"", 0, 1000)


@contextlib.asynccontextmanager
async def running(world, service, name="m0"):
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        yield Node(world, service, name)
        nursery.cancel_scope.cancel()


def in_memory(world, rigs):
    places = (memory_place(rig, f"m{number}") for number, rig in enumerate(rigs))
    return running(world, world.service(*places))


def run(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


class Hooked(World):
    """Calls `hook` before each blocking call."""

    def hook(self, function, args):
        pass

    async def run(self, function, *args):
        self.hook(function, args)
        return await super().run(function, *args)


def test_everything_moves_and_stays_visible_while_clients_write_and_delete():
    async def main():
        async with in_memory(World(), [Rig(), Rig(), Rig()]) as node:
            await node.fill()
            chunks = tuple(ref(chunk, 3) for chunk in range(9))
            await node.call("publish", PublishChunks(refs=chunks))
            node.source.disk.note_loss(77)
            held = len(node.held())
            await node.step()
            assert [disk.name for disk in node.service.stat().disks if disk.draining] == ["m0"]
            await node.fill(range(25, 40))
            assert 0 < len(node.held()) == held - 2
            await node.call("delete", DeleteSegments(segments=(segment_of(1),), round_number=1))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.drain)
                for _ in range(40):
                    await node.assert_whole(range(2, 40))
            await node.call("drain_disk", DrainDisk(disk_id=b"", stop=True))
            stat = node.service.stat()
            assert (len(stat.disks), stat.fragments, stat.lost_ms) == (2, 38, 77)
            found = await node.call("find", FindChunks(chunk_ids=[c.chunk_id for c in chunks]))
            assert found.refs == chunks
            assert (await node.step()).removed, "the leader may ask again"

    run(main)


@pytest.mark.parametrize("seed", range(1, 30, 2))
def test_a_power_failure_at_any_point_loses_nothing(seed):
    async def main():
        world, rigs = Hooked(), [Rig(), Rig()]
        calls = iter(range(seed, -1000, -1))
        with trio.CancelScope() as power:
            async with in_memory(world, rigs) as node:
                await node.fill()

                def hook(function, _args):
                    if next(calls) == 0:
                        for committer in node.service.committers():
                            committer.disk.fenced = True  # closing it writes nothing
                        power.cancel()

                world.hook = hook
                await node.drain()
        assert power.cancelled_caught
        for rig in rigs:
            rig.crash(seed)
        async with in_memory(World(), rigs) as node:
            await node.assert_whole()
            await node.drain()
            await node.assert_whole()
            assert node.service.stat().fragments == len(NUMBERS)

    run(main)


def test_a_fragment_that_changes_during_its_move_keeps_the_change():
    async def main():
        world = Hooked()
        async with in_memory(world, [Rig(), Rig()]) as node:
            data = bytes(range(200)) * 50
            stub = Stub.of(b"the-tier", data, Profile(2, 1)).encode()
            disk, segment = node.source.disk, segment_of(1)
            store(disk, make_put(1, data[:5000]))
            store(disk, swap_of(segment, 0, disk.find(segment, 0)[1], stub, stub=True))
            with pytest.raises(Tiered):
                await node.call("get", GetFragment(segment=segment, index=0))

            def recall(function, args):
                if function == disk.commit and args[1] and isinstance(args[1][0], Delete):
                    entry = disk.find(segment, 0)[1]
                    if entry.stub:
                        store(disk, swap_of(segment, 0, entry, data[:5000], stub=False))

            world.hook = recall
            await node.drain()
            _, read = await node.call("get", GetFragment(segment=segment, index=0))
            assert bytes(read) == data[:5000]

    run(main)


def test_a_damaged_fragment_is_rebuilt_and_holds_up_only_itself():
    async def main():
        rigs = [Rig(), Rig()]
        async with in_memory(World(), rigs) as node:
            await node.fill()
            entry = node.held()[0][2]
            rigs[0].directory.open("00000001.volume").punch(entry.offset + 4096, 4096)
            node.peers.up = False
            assert "are down" in (await node.step()).error
            for _ in NUMBERS:
                assert not (await node.step()).removed
            assert len(node.held()) == 1
            node.peers.up = True
            await node.drain()
            await node.assert_whole()

    run(main)


def test_a_drain_without_room_fails_and_the_disk_returns_to_service():
    async def main():
        async with in_memory(World(), [Rig(), Rig(capacity=100_000)]) as node:
            await node.fill()
            with pytest.raises(NoSpace, match="no room"):
                await node.drain()
            await node.assert_whole()
            await trio.sleep(DRAINING_S + POLL_S + 1)
            await node.fill(range(25, 30))

    run(main)


def test_an_emptied_disk_is_reported_until_its_drain_ends():
    """The root leader takes a disk for missing from the first report that lacks it."""

    async def main():
        async with in_memory(World(), [Rig(), Rig()]) as node:
            disk_id = node.source.disk.disk_id
            for _ in range(2):  # a new leader repeats the last step
                await node.drain()
                assert node.source not in node.service.committers()
                assert [d.disk_id for d in node.service.stat().disks if d.draining] == [disk_id]
                assert disk_id in node.service.stat().usable_disks
            await node.call("drain_disk", DrainDisk(disk_id=b"", stop=True))
            assert disk_id not in node.service.stat().usable_disks

    run(main)


def test_a_removed_disks_path_is_neither_missed_nor_taken_for_a_new_disk(tmp_path, monkeypatch):
    monkeypatch.setattr("cfs.fs.store.service.READERS_S", 0)

    async def main():
        world = Node1(tmp_path)
        async with running(world, world.node("a", "b"), "/a") as node:
            await node.fill()
            await node.drain()
        assert '"removed": true' in (tmp_path / "disks.json").read_text()
        world.know(NodeState.IN)
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "a").mkdir()  # the mount point
        for names in ("ab", "b"):
            async with running(world, world.node(*names), "/b") as node:
                await node.assert_whole()
                stat = node.service.stat()
                assert (len(stat.disks), stat.warnings, stat.lost_ms) == (1, (), 0)
        assert not list((tmp_path / "a").iterdir())
        assert "removed" not in (tmp_path / "disks.json").read_text().replace(str(tmp_path), "")

    trio.run(main)


def disk(device, *, free=0, stored=0, usable=True):
    sizes = {"size": 1000, "reserve": 0, "free": free, "stored": stored}
    return DiskStat(name=device, disk_id=b"", device=device, usable=usable, **sizes)


def test_a_drain_counts_only_the_room_of_disks_that_lack_a_part_of_the_segment():
    source = disk("a", stored=500)
    roomy, full = ([disk(name, stored=500, free=free) for name in "bc"] for free in (500, 0))
    with pytest.raises(Refused, match="have room for"):
        check_room("n", source, [*roomy, disk("d", free=550)], 0.9, 3)
    with pytest.raises(Refused, match="add a disk first"):
        check_room("n", source, roomy, 0.9, 3)
    check_room("n", source, [*full, disk("d", free=600)], 0.9, 3)
    check_room("n", source, [*roomy, disk("d", free=350), disk("e", free=350)], 0.9, 3)


def test_a_drain_is_refused_unless_the_other_disks_have_room():
    source = disk("a", stored=500)
    check_room("n", source, [disk("b", free=400), disk("c", free=400)], 0.9)
    check_room("n", source, [disk("a")], 0.9)  # the move frees as much as it takes
    for others, fact in (
        ([], "only working disk"),
        ([disk("b", free=550)], "have room for"),
        ([disk("b", free=400), disk("b", free=400)], "have room for"),
    ):
        with pytest.raises(Refused, match=fact):
            check_room("n", source, others, 0.9)
