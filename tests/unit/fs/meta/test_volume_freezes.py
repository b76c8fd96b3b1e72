"""Tests that a client which cannot store its changes delays no other volume."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.snapshots import EVERYTHING, PROMPT_CLIENTS, Coverage, Stage
from cfs.core.api.volumes import WHOLE_CLUSTER, Scope
from cfs.core.errors import Refused
from cfs.core.ids import shard_of
from cfs.core.meta import history, read
from cfs.fs.meta.shard.freezer import DRAIN_S, FLUSH_S, PAUSE_S, PROMPT_S
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.all_shards import AllShards
from tests.unit.fs.meta.test_confinement import member, tenants
from tests.unit.fs.meta.test_service import SHARDS, create, run
from tests.unit.fs.meta.test_transaction_races import directories

RED, BLUE = 1, 2
STEP_S = 0.1


class Scene:
    """Two volumes, each with a client that has buffered 7 bytes; the red one cannot store them."""

    async def start(self, world, nursery):
        self.world, self.nursery, self.pause_s = world, nursery, {}
        self.uploads = {}
        self.red, self.blue = await tenants(world)
        self.members = [self.red, self.blue]
        replica = Mock(require=lambda: SimpleNamespace(level=world.level), now_ms=lambda: 0)
        self.shards = AllShards(world.service.transactions.leaders, lambda: SHARDS)
        self.root = Snapshots(replica=replica, shards=self.shards, worker=Mock(), binding=Mock())
        self.stuck, self.healthy = await self.buffer(self.red), await self.buffer(self.blue)
        self.red.peer.on_recall = lambda _request: trio.Event().wait()
        self.blue.peer.on_recall = self._commit
        nursery.start_soon(self._renew)

    async def join(self, scope, role="client"):
        self.members.append(await member(self.world, 20 + len(self.members), scope, role))
        return self.members[-1]

    async def buffer(self, client, parent=0):
        name = b"%d" % self.world.groups[1].applied
        return await client.create(name, parent=parent, lease=meta.Lease.WRITE)

    async def write_steadily(self, volume, root):
        writer = await self.join(Scope(volume, tenant=True))
        self.pause_s[volume] = 0.0

        async def write():
            while True:
                began = trio.current_time()
                await writer.send(meta.SetAttr(ino=root, mode=0o755))
                self.pause_s[volume] = max(self.pause_s[volume], trio.current_time() - began)
                await trio.sleep(STEP_S)

        self.nursery.start_soon(write)

    async def snapshot(self, coverage):
        """Take a snapshot, and return how long that took."""
        began = trio.current_time()
        await self.root.flush(coverage)
        await self.root._attempt(1, coverage)
        await trio.sleep(STEP_S)
        return trio.current_time() - began

    def size_in_snapshot(self, ino):
        return read.attr(history.snapshot_view(self.world.groups[1].state, 1), ino).size

    async def _commit(self, request):
        for held in request.leases:
            await self.blue.send(
                meta.Commit(ino=held.ino, extents=(meta.Extent(offset=0, length=7),))
            )

    async def _renew(self):
        while True:
            await trio.sleep(1)
            for one in self.members:
                renew = meta.Renew(session=one.session, shards=(0, 1, 2, 3), uploads=self.uploads)
                await one.call("meta.renew", renew)


def play(scenario):
    async def test(world, *_peers):
        async with trio.open_nursery() as nursery:
            scene = Scene()
            await scene.start(world, nursery)
            await scene.write_steadily(RED, scene.red.root)
            await scene.write_steadily(BLUE, scene.blue.root)
            await scenario(scene)
            assert read.write_lease(world.groups[1].state, scene.stuck) == scene.red.session
            nursery.cancel_scope.cancel()

    run(test, limit_s=200)


@pytest.mark.parametrize(
    ("coverage", "limit_s", "pause_s"),
    [(Coverage(BLUE), 0, 0), (PROMPT_CLIENTS, PROMPT_S + PAUSE_S, PAUSE_S)],
)
def test_a_snapshot_goes_on_without_another_volumes_client(coverage, limit_s, pause_s):
    async def scenario(scene):
        waiter = await scene.join(Scope(RED, tenant=True))
        scene.nursery.start_soon(waiter.send, meta.Acquire(ino=scene.stuck))
        await trio.sleep(STEP_S)
        assert await scene.snapshot(coverage) < limit_s + 2 * STEP_S
        assert max(scene.pause_s.values()) < pause_s + STEP_S
        assert [scene.size_in_snapshot(ino) for ino in (scene.healthy, scene.stuck)] == [7, 0]

    play(scenario)


@pytest.mark.parametrize("coverage", [Coverage(RED), Coverage(RED, others=True), EVERYTHING])
def test_a_snapshot_that_needs_the_client_fails_and_pauses_no_writer(coverage):
    async def scenario(scene):
        began = trio.current_time()
        with pytest.raises(Refused, match="has not stored its changes"):
            await scene.snapshot(coverage)
        assert FLUSH_S <= trio.current_time() - began < FLUSH_S + PROMPT_S + 1
        assert not any(scene.pause_s.values())

    play(scenario)


@pytest.mark.parametrize("stage", [Stage.FLUSH, Stage.DRAIN, Stage.FREEZE])
@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_refusal_names_only_the_client_that_cannot_store_its_changes(stage, is_cut_off):
    async def scenario(scene):
        scene.uploads = {"": not is_cut_off}
        await trio.sleep(2)
        with pytest.raises(Refused) as refusal:
            await scene.shards.stage(1, stage, EVERYTHING, timeout_s=FLUSH_S + 20)
        cause = ", which cannot reach the storage nodes" * is_cut_off
        named = f"in time: {scene.red.peer.name} (session {scene.red.session}){cause}: "
        assert named in str(refusal.value)

    play(scenario)


def test_a_client_that_stalls_after_the_flush_pauses_only_its_own_volume():
    async def scenario(scene):
        with pytest.raises(Refused, match="has not stored its changes"):
            await scene.root._attempt(1, Coverage(RED))
        await trio.sleep(STEP_S)
        assert (round(scene.pause_s[RED]), scene.pause_s[BLUE]) == (DRAIN_S, 0)

    play(scenario)


def test_a_gateway_that_is_stuck_in_one_volume_returns_its_leases_in_another():
    async def scenario(scene):
        gateway = await scene.join(WHOLE_CLUSTER, "gateway")
        stuck, same, other = [
            await scene.buffer(gateway, one.root) for one in (scene.red, scene.red, scene.blue)
        ]

        async def answer(request):
            if stuck in {held.ino for held in request.leases}:
                await trio.sleep_forever()

        gateway.peer.on_recall = answer
        scene.nursery.start_soon(scene.root.flush, EVERYTHING)
        state = scene.world.groups[1].state
        for pause_s, ino in ((STEP_S, other), (6, same)):
            await trio.sleep(pause_s)
            assert read.write_lease(state, ino) is None

    play(scenario)


def test_a_cross_shard_change_that_waits_for_a_client_gives_way_and_is_repeated():
    async def test(world, a, b):
        here, there = list((await directories(world, a)).values())[:2]
        shard, other = (shard_of(ino) for ino in (here, there))
        (file, _) = await world.mutate(a, 1, shard, create(here, b"f"))
        await world.mutate(a, 1, other, meta.Link(ino=file.ino, parent=there, name=b"g"))
        await world.mutate(a, 1, shard, meta.Acquire(ino=file.ino))
        stored = trio.Event()
        a.on_recall = lambda _request: stored.wait()
        shards = AllShards(world.service.transactions.leaders, lambda: SHARDS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.mutate, b, 2, other, meta.Unlink(parent=there, name=b"g"))
            await trio.sleep(STEP_S)
            assert world.service.shard_leader(other).driving
            with trio.fail_after(PAUSE_S + STEP_S):
                for stage in (Stage.DRAIN, Stage.QUIESCE, Stage.FREEZE, Stage.MARK, Stage.THAW):
                    await shards.stage(1, stage, Coverage(BLUE), timeout_s=20)
            stored.set()
        state = world.groups[shard + 1].state
        views = history.snapshot_view(state, 1), state
        assert [read.attr(view, file.ino).nlink for view in views] == [2, 1]

    run(test)
