"""A storage node reports a slow or hung disk, and its other disk keeps serving."""

from __future__ import annotations

import contextlib
import itertools
import math

import pytest
import trio
from trio.testing import MockClock

from cfs.core.api.store import GetFragment, PutFragment
from cfs.core.errors import NotFound, Unavailable
from cfs.fs.disk.latency import HUNG_S, WINDOW_S
from cfs.fs.store.service import StorageService

from .rig import Rig, segment_of
from .test_service import CLUSTER, World, memory_place


class DiskThreads:
    """The threads of one disk, whose syncs take `sync_s` and which may stop answering."""

    def __init__(self):
        self.sync_s = 0.0
        self.hung_until = -math.inf

    async def run(self, function, *args):
        with trio.CancelScope(shield=True):
            await trio.sleep_until(self.hung_until)
            await trio.sleep(self.sync_s if function.__name__ in ("commit", "probe") else 0)
        return function(*args)


class Node:
    def __init__(self):
        world = World()
        self.service = StorageService(
            node_id=1,
            cluster_id=CLUSTER,
            disks=[memory_place(Rig(), name) for name in ("a", "b")],
            threads=world,
            clock=world,
            entropy=world,
            cluster_map=lambda: world.map,
            reserve_bytes=0,
            disk_threads=DiskThreads,
        )
        self._numbers = itertools.count(1)

    async def put(self):
        segment = segment_of(next(self._numbers))
        request = PutFragment(segment=segment, index=0, data=1, parity=1, segment_length=4)
        await self.service.handlers["store.put"](None, request, b"data")
        return segment

    async def put_quickly(self, count):
        with trio.fail_after(0.1):
            return [await self.put() for _ in range(count)]

    def stat_of(self, committer):
        return next(d for d in self.service.stat().disks if d.name == committer.disk.name)


def run(test):
    async def main():
        node = Node()
        async with trio.open_nursery() as nursery:
            await nursery.start(node.service.run)
            await test(node, *node.service.committers())
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_one_slow_write_is_enough_to_find_a_slow_disk_which_is_avoided_until_it_recovers():
    async def test(node, bad, good):
        bad.threads.sync_s = 3.0
        while not bad.disk.counts().total.fragments:
            await node.put()
        await trio.sleep(15)
        assert (node.stat_of(bad).slow_ms, node.stat_of(good).slow_ms) == (3000, 0)
        await trio.sleep(2 * WINDOW_S)
        await node.put_quickly(20)
        bad.threads.sync_s = 0.0
        await trio.sleep(WINDOW_S + 5)
        await node.put_quickly(20)
        assert bad.disk.counts().total.fragments > 1

    run(test)


def test_a_single_long_sync_does_not_make_a_disk_slow():
    async def test(node, disk, _other):
        disk.threads.sync_s = 9.0
        while not disk.disk.counts().total.fragments:
            await node.put()
        disk.threads.sync_s = 0.0
        for _ in range(40):
            assert not node.stat_of(disk).slow_ms
            await trio.sleep(1)

    run(test)


def test_a_slow_disk_still_takes_writes_if_no_other_can():
    async def test(node, *disks):
        for disk in disks:
            disk.threads.sync_s = 3.0
        for _ in range(20):
            await node.put()
        assert all(node.stat_of(disk).slow_ms for disk in disks)

    run(test)


def test_a_hung_disk_counts_as_missing_and_acknowledges_nothing():
    async def test(node, bad, good):
        segments = await node.put_quickly(20)
        on_bad = [segment for segment in segments if bad.disk.find(segment, 0)]
        bad.threads.hung_until = trio.current_time() + 100
        with trio.fail_after(HUNG_S + 1), pytest.raises(Unavailable, match="does not answer"):  # noqa: PT012
            while True:
                await node.put()
        stat = node.service.stat()
        assert node.stat_of(bad).hung
        assert stat.usable_disks == (good.disk.disk_id,)
        await node.put_quickly(20)
        get, readable = node.service.handlers["store.get"], []
        for segment in segments:
            with contextlib.suppress(NotFound), trio.fail_after(0.1):
                reply = get(None, GetFragment(segment=segment, index=0), b"")
                readable.append(reply if isinstance(reply, tuple) else await reply)
        assert 0 < len(readable) == len(segments) - len(on_bad)
        with pytest.raises(Unavailable, match="does not answer"):  # a drain must not remove it
            await node.service.remove_disk(bad.disk.disk_id)
        await trio.sleep(100)
        assert len(node.service.stat().usable_disks) == 2
        assert not bad.queued_bytes

    run(test)
