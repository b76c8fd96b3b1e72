"""Tests the small updates that members get from the root group: map deltas and free space."""

from __future__ import annotations

import msgspec
import pytest
import trio

from cfs.core.api import meta, root
from cfs.core.api.cluster import Profile, StorageClass
from cfs.core.api.store import StoreStat
from cfs.core.errors import NotLeader
from cfs.core.place.capacity import Capacity
from cfs.core.root import commands, records
from cfs.fs.membership.map_delta import STEPS_MAX, apply_delta
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.status import SPACE_AGE_S
from tests.unit.fs.root.test_rebuild import FIRST, Rig
from tests.unit.fs.root.test_service import run


async def refreshed(cluster, old):
    """Return the map that a process with an old one fetches, and the number of its requests."""
    view = ClusterView(old)
    view.attach(cluster.calls)
    cluster.calls.log.clear()
    await view.refresh()
    return view.map, len(cluster.calls.log)


def test_a_delta_leads_from_every_recent_map_to_the_current_one(tmp_path):
    async def scenario(c):
        rig = await Rig(c).fill(12, 1)
        maps = [c.view.map]
        c.view.watch(maps.append)
        await rig.lose(FIRST)
        await rig.run("repair")
        await c.replica.propose(commands.RemoveNode(node_id=FIRST))
        await c.add_storage("new")
        assert len(maps) > 6
        for old in maps[:-1]:
            reply = await c.call("root.map", root.GetMap(have_epoch=old.epoch, accepts_delta=True))
            assert reply.map is None
            assert len(reply.delta.nodes) <= 2
            assert len(reply.delta.placement) <= 10
            assert apply_delta(old, reply.delta) == c.view.map
            assert await refreshed(c, old) == (c.view.map, 1)
            older_release = await c.call("root.map", root.GetMap(have_epoch=old.epoch))
            assert (older_release.map, older_release.delta) == (c.view.map, None)

    run(tmp_path, scenario, groups=40)


def test_the_entire_map_is_fetched_if_no_delta_fits(tmp_path):
    async def scenario(c):
        await Rig(c).fill(3, 1)
        old = c.view.map
        await c.replica.propose(commands.SetNode(node_id=FIRST, port=1))
        unseen = msgspec.structs.replace(old, nodes=old.nodes[:-1])
        assert await refreshed(c, unseen) == (c.view.map, 2)
        for port in range(STEPS_MAX):
            await c.replica.propose(commands.SetNode(node_id=FIRST + 1, port=port))
        assert await refreshed(c, old) == (c.view.map, 1)

    run(tmp_path, scenario)


def test_free_space_agrees_with_the_status_and_is_cached_briefly(tmp_path):
    async def scenario(c):
        rig = await Rig(c).fill(3, 1)
        for node in rig.stores.nodes:
            await c.beat(node, f"s{node}", store=StoreStat(free=3000))
        space = await c.call("root.space", meta.Empty())
        status = await c.call("root.status", root.GetStatus())
        assert space == Capacity().measure(status.map, status.nodes, status.inodes)
        assert (space.free, space.inodes, space.known) == (6000, 3, True)
        await c.beat(FIRST, f"s{FIRST}", store=StoreStat(full=True))
        await trio.sleep(0.05)
        assert await c.call("root.space", meta.Empty()) == msgspec.structs.replace(space, age_ms=50)
        await trio.sleep(SPACE_AGE_S)
        space = await c.call("root.space", meta.Empty())
        assert (space.free, space.full_nodes) == (3000, (FIRST,))
        await c.host.groups[0].transfer(9)
        with pytest.raises(NotLeader):
            await c.call("root.space", meta.Empty())

    run(tmp_path, scenario)


def test_cached_free_space_does_not_hide_a_new_storage_class(tmp_path):
    async def scenario(c):
        await Rig(c).fill(3, 1)
        assert (await c.call("root.space", meta.Empty())).classes == ()
        await c.replica.propose(
            commands.AddClass(
                placement_epoch=records.get_counters(c.replica.state).placement_epoch,
                storage_class=StorageClass(number=0, name="safe", disks="", profile=Profile(1, 2)),
                lists=c.view.map.placement,
            )
        )
        space = await c.call("root.space", meta.Empty())
        assert [each.name for each in space.classes] == ["safe"]

    run(tmp_path, scenario)
