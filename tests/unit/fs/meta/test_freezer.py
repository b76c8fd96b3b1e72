"""Tests shard freezes: buffered writes commit, mutations block, and freezes time out."""

from __future__ import annotations

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.snapshots import RunStage, Stage
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.errors import Refused
from cfs.core.meta import history, read
from cfs.fs.meta.shard.freezer import FREEZE_S_MAX
from tests.unit.fs.meta.test_service import SHARDS, Peer, create, run


async def stage(world, peer, epoch, phase):
    async with trio.open_nursery() as nursery:
        for shard in range(SHARDS):
            part = RunStage(shard=shard, epoch=epoch, stage=phase)
            nursery.start_soon(world.call, peer, "meta.snapshot", part)


def test_mutations_wait_while_shards_are_frozen():
    async def test(world, a, b):
        await world.mutate(a, 1, 0, create(1, b"before"))
        await stage(world, b, 1, Stage.FREEZE)
        done = []

        async def late():
            await world.mutate(a, 1, 0, create(1, b"late"))
            done.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(late)
            await trio.sleep(1)
            assert (await world.lookup(b, 2, 1, b"before")).entry
            assert (await world.lookup(b, 2, 1, b"late")).entry is None
            await stage(world, b, 1, Stage.MARK)
            await trio.sleep(1)
            assert not done
            await stage(world, b, 1, Stage.THAW)
        assert done
        past = history.snapshot_view(world.groups[1].state, 1)
        assert read.lookup(past, 1, b"before")
        assert read.lookup(past, 1, b"late") is None

    run(test)


def test_buffered_writes_are_committed_before_a_shard_stops():
    async def test(world, a, b):
        (created, _) = await world.mutate(a, 1, 0, create(1, b"f", lease=meta.Lease.WRITE))

        async def give_back(request):
            assert [h.ino for h in request.leases] == [created.ino]
            await trio.sleep(2)
            hole = meta.Extent(offset=0, length=7)
            await world.mutate(a, 1, 0, meta.Commit(ino=created.ino, extents=(hole,)))
            await world.mutate(a, 1, 0, meta.Release(inos=(created.ino,)))

        a.on_recall = give_back
        with trio.move_on_after(5):
            await stage(world, b, 1, Stage.FREEZE)
        await stage(world, b, 1, Stage.MARK)
        await stage(world, b, 1, Stage.THAW)
        assert read.attr(history.snapshot_view(world.groups[1].state, 1), created.ino).size == 7

    run(test)


def test_a_freeze_times_out_and_a_later_mark_is_refused():
    async def test(world, a, b):
        await stage(world, b, 1, Stage.FREEZE)
        started = trio.current_time()
        await world.mutate(a, 1, 0, create(1, b"f"))
        assert FREEZE_S_MAX - 1 < trio.current_time() - started < FREEZE_S_MAX + 1
        with pytest.raises(Refused):
            await world.call(b, "meta.snapshot", RunStage(shard=0, epoch=1, stage=Stage.MARK))

    run(test)


def test_a_writer_that_does_not_commit_makes_the_freeze_fail_and_keeps_its_lease():
    async def test(world, a, b):
        (created, _) = await world.mutate(a, 1, 0, create(1, b"f", lease=meta.Lease.WRITE))

        async def never(_request):
            await trio.sleep_forever()

        async def renew():
            while True:
                await trio.sleep(1)
                await world.call(a, "meta.renew", meta.Renew(session=1, shards=(0,)))

        a.on_recall = never
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            with pytest.raises(Refused):
                await world.call(b, "meta.snapshot", RunStage(shard=0, epoch=1, stage=Stage.FREEZE))
            nursery.cancel_scope.cancel()
        assert read.write_lease(world.groups[1].state, created.ino) == 1
        assert read.session(world.groups[1].state, 1).open

    run(test)


def test_a_newer_snapshot_replaces_an_abandoned_one():
    async def test(world, _a, b):
        await stage(world, b, 1, Stage.FREEZE)
        await stage(world, b, 2, Stage.FREEZE)
        with pytest.raises(Refused):
            await world.call(b, "meta.snapshot", RunStage(shard=0, epoch=1, stage=Stage.MARK))
        await stage(world, b, 1, Stage.THAW)
        await stage(world, b, 2, Stage.MARK)
        await stage(world, b, 2, Stage.THAW)

    run(test)


def test_totals_are_served_while_a_secondary_switches_recovery_points():
    """The status would report a shard that does not answer as having no leader."""

    async def test(world, a, b):
        await world.mutate(a, 1, 0, create(1, b"f"))
        root = Peer("root leader")
        root.scope = WHOLE_CLUSTER
        before = await world.call(root, "meta.statfs", meta.StatFs(shard=0))
        await stage(world, b, 1, Stage.HIDE)
        with trio.move_on_after(1) as lookup:
            await world.lookup(b, 2, 1, b"f")
        assert lookup.cancelled_caught
        with trio.fail_after(1):
            during = await world.call(root, "meta.statfs", meta.StatFs(shard=0))
        assert during.inodes == before.inodes > 0

    run(test)
