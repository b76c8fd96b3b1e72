"""Only the last disk of a mirrored pair stores single copies, and never without a durable note."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.errors import CfsError, NoSpace, Unavailable
from cfs.core.root import commands, records, settings
from cfs.core.root.map import read_map
from tests.unit.core.root.test_moves import placed

from .rig import Rig, segment_of
from .test_drainer import in_memory, run
from .test_service import World, fragment


def pair(members=(1, 1), **changes):
    world = World(members=members)
    world.map = replace(world.map, **{"profile": Profile(1, 1), **changes})
    return world


async def put_both(node, number, **changes):
    for index in (0, 1):
        request = replace(fragment(number, index, epoch=9, **changes), data=1)
        await node.call("put", request, b"12345")


def test_one_copy_is_stored_and_its_note_survives_a_power_failure():
    async def main():
        rig = Rig()
        async with in_memory(pair(), [rig]) as node:
            await put_both(node, 1)
            assert len(await node.service.held(segment_of(1))) == 1
            rig.store.crash()
            node.source.disk.fenced = True  # closing it writes nothing
        rig.crash()
        async with in_memory(pair(), [rig]) as node:
            assert node.service.stat().lost_ms

    run(main)


def test_a_copy_is_not_acknowledged_without_its_note():
    async def main():
        rig = Rig()
        async with in_memory(pair(), [rig]) as node:
            rig.store.error = NoSpace("the index cannot grow")
            with pytest.raises(CfsError, match="cannot grow"):
                await put_both(node, 1)

    run(main)


def test_a_new_note_is_made_only_if_a_repair_may_have_passed():
    async def main():
        async with in_memory(pair(), [Rig(), Rig()]) as node:
            times = []
            for number, is_alone in enumerate((False, True, True, False, True)):
                node.source.disk.fenced = is_alone
                await put_both(node, number)
                times.append(node.service.stat().lost_ms)
            assert 0 == times[0] < times[1] == times[2] == times[3] < times[4]

    run(main)


@pytest.mark.parametrize(
    ("world", "repair"),
    [
        (pair(), True),
        (pair(copies_min=2), False),
        (pair((1, 1, 1), profile=Profile(2, 1)), False),
        pytest.param(pair(level=levels.SINGLE_COPIES - 1), False, marks=pytest.mark.old_level),
    ],
)
def test_all_other_writes_wait_for_a_second_disk(world, repair):
    async def main():
        async with in_memory(world, [Rig()]) as node:
            with pytest.raises(Unavailable, match="only 1 working devices"):
                await put_both(node, 1, repair=repair)

    run(main)


def test_golden_bytes_of_the_commands_and_records():
    note = commands.NoteSoleDisk(node_id=3, disk_id=b"d")
    assert commands.encode(note) == b"\x01\x93\xa9sole_disk\x03\xc4\x01d"
    repaired = commands.SetDisks(node_id=3, disks=(), copied=(b"d",))
    assert commands.decode(b"\x01\x96\xa5disks\x03\x90\x00\x00\x91\xc4\x01d") == repaired
    assert commands.encode(repaired) == b"\x01\x97\xa5disks\x03\x90\x00\x00\x91\xc4\x01d\x00"

    root, ids = placed(3)
    root.do(commands.SetLevel(level=levels.SINGLE_COPIES))
    key = records.number_key(records.NODE_PREFIX, ids[0])
    before, epoch = root.kv.get(key), read_map(root.kv).epoch
    root.do(replace(note, node_id=ids[0]))
    root.do(commands.SetDisks(node_id=ids[0], disks=()))
    assert root.kv.get(key).endswith(b"\x00\x00\x00\x00\x91\xc4\x01d")
    root.do(replace(repaired, node_id=ids[0]))
    assert root.kv.get(key) == before

    root.do(settings.Set(name="copies_min", value=2))
    assert root.kv.get(records.SETTINGS_KEY).endswith(b"\x02")
    assert (read_map(root.kv).copies_min, read_map(root.kv).epoch) == (2, epoch + 1)
