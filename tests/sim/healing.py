"""Scenarios of dead disks and full machines: `python -m tests.sim.healing [NAME...]`.

Each takes the status at its word: what a line announces must happen, and the action that it names
must make it go away.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from typing import Any

import trio

from cfs.core.api.cluster import Profile
from cfs.core.root import commands
from tests.sim.cluster import Shape
from tests.sim.copies import leader_of, record_of, run_scenario, stopped
from tests.sim.engine import inside
from tests.sim.operator import GRACE_S
from tests.sim.tier_scene import Scene, until

MIB = 1 << 20


def shape(*disks: tuple[int, ...], groups: int = 8, profile: str = "2+1") -> Shape:
    return Shape(
        metas=1,
        shards=1,
        groups=groups,
        storages=len(disks),
        disks=disks,
        profile=Profile(*map(int, profile.split("+"))),
    )


async def begin(scene: Scene, files: int, size: int = 200_000) -> None:
    await scene.cluster.operate(commands.Set(name="grace_s", value=GRACE_S))
    await write(scene, "first", files, size)


async def write(scene: Scene, prefix: str, files: int, size: int = 200_000) -> None:
    await scene.write(*(f"/{prefix}{number}" for number in range(files)), size=size)


async def status_with(scene: Scene, condition: Callable[[Any], object], seconds: int = 150) -> Any:
    for _ in range(seconds):
        with inside(leader_of(scene.cluster)):
            status = scene.cluster.root_server().status.describe()
        if condition(status):
            return status
        await trio.sleep(1.0)
    raise AssertionError((status.health, status.problems, jobs_in(status)))


def jobs_in(status: Any) -> list[Any]:
    return [worker for worker in status.workers if "(job " in worker.name]


async def reported(scene: Scene, text: str) -> str:
    """Wait for a line, and return all lines."""
    status = await status_with(scene, lambda status: text in "\n".join(status.problems))
    return "\n".join(status.problems)


async def settled(scene: Scene, *notes: str) -> Any:
    """Wait until the health is ok, no job runs, and only some kinds of notes are left."""
    return await status_with(
        scene,
        lambda status: (
            status.health == "ok"
            and set(status.problem_kinds) <= {"metas_few", "key_not_applied", *notes}
            and not jobs_in(status)
        ),
    )


def kill_disk(scene: Scene, name: str, number: int = 0) -> None:
    scene.cluster.machines[name]._all_disks()[number].fail(1, errno.EIO, for_ever=True)


def groups_on(scene: Scene, name: str) -> int:
    node_id = record_of(scene.cluster, name).node.node_id
    return sum(members.count(node_id) for members in scene.cluster.root()._view.map.placement)


async def exchange_disk(scene: Scene, name: str) -> None:
    machine = scene.cluster.machines[name]
    async with stopped(scene.cluster, machine):
        machine.lose_disk()
        machine.replace_disk()


async def all_encoded(scene: Scene, form: str = "2+1") -> None:
    for path in scene.files:
        rows = (await scene.command("explain", path=path))["segments"]
        assert {row["form"] for row in rows} == {form}, (path, rows)


async def only_disk_dies(scene: Scene) -> None:
    await begin(scene, 8)
    kill_disk(scene, "storage4")
    await write(scene, "meanwhile", 4)
    lines = await reported(scene, f"their data is rebuilt {GRACE_S:.0f} s after")
    assert "is full" not in lines
    status = await settled(scene, "disk_complaint", "node_empty")
    assert "storage4 has no working disk" in "\n".join(status.problems)
    assert (status.survives, groups_on(scene, "storage4")) == (1, 0)
    async with stopped(scene.cluster, scene.cluster.machines["storage1"]):
        await scene.verify()
    await exchange_disk(scene, "storage4")
    await settled(scene)
    assert groups_on(scene, "storage4")


async def only_disk_hangs(scene: Scene) -> None:
    await begin(scene, 8)
    machine = scene.cluster.machines["storage4"]
    machine.stalled = True
    await until(lambda: not groups_on(scene, "storage4"))
    await status_with(scene, lambda status: status.survives == 1)
    machine.stalled = False
    await settled(scene)
    assert scene.counts()[0] == 3 * len(scene.files)


async def no_machine_is_spare(scene: Scene) -> None:
    await begin(scene, 4)
    kill_disk(scene, "storage3")
    lines = await reported(scene, "storage3 cannot be rebuilt, because no other machine")
    assert "is rebuilt" not in lines
    await trio.sleep(2 * GRACE_S)
    await write(scene, "meanwhile", 4)
    await scene.cluster.admit("storage", "storage4")
    await settled(scene, "disk_complaint", "node_empty")
    await all_encoded(scene)


async def a_drain_avoids_a_dead_disk(scene: Scene) -> None:
    await write(scene, "first", 8)
    kill_disk(scene, "storage6")
    await reported(scene, "storage6 lacks")
    before = groups_on(scene, "storage6")
    await scene.do("job_start", kind="drain", spec={"node": "storage1"})
    assert groups_on(scene, "storage6") == before


async def the_other_disk_is_too_small(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="critical_share", value=0.3))
    await begin(scene, 64, 300_000)
    before = groups_on(scene, "storage1")
    kill_disk(scene, "storage1")
    await reported(scene, "storage1 lacks")
    await settled(scene, "disk_complaint", "disk_critical", "rebuild_would_not_fit", "space_unused")
    assert 0 < groups_on(scene, "storage1") < before


async def a_rebuild_leaves_room_for_clients(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="critical_share", value=0.3))
    await begin(scene, 20, 300_000)
    assert "no room" not in await scene.problems()
    await write(scene, "more", 56, 300_000)
    await reported(scene, "fails, the other machines have no room for about")
    scene.cluster.lose(scene.cluster.machines["storage4"])
    lines = await reported(scene, "because the remaining space is kept for clients")
    assert "follow the repair" not in lines
    assert "is being rebuilt" not in lines
    await trio.sleep(90)
    assert groups_on(scene, "storage4")
    for node in (await scene.cluster.operator.status()).nodes[1:4]:
        store = node.heartbeat.store
        assert 0.26 < store.stored / (store.stored + store.free) < 0.33
    await scene.cluster.admit("storage", "storage5", (32 * MIB,))
    await settled(scene, "node_empty", "rebuild_would_not_fit", "disk_critical")


async def a_class_has_no_spare_machine(scene: Scene) -> None:
    await begin(scene, 2)
    await scene.command("disks_label", node="storage4", disk_class="hdd")
    await scene.command("class_create", name="fast", disks="ssd", profile=(2, 1))
    scene.cluster.lose(scene.cluster.machines["storage3"])
    lines = await reported(scene, "storage3 in the storage class fast cannot be rebuilt")
    assert "add a machine with ssd disks" in lines
    assert "is being rebuilt" not in lines
    await scene.cluster.admit("storage", "storage5")
    await settled(scene, "node_empty")


async def an_outage_overlaps_the_reencoding(scene: Scene) -> None:
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    await write(scene, "first", 1)
    async with stopped(cluster, machine):
        await reported(scene, "is down")
        await scene.do("job_start", kind="reencode", spec={})
        await write(scene, "meanwhile", 2)
    await settled(scene)
    await all_encoded(scene)


async def unequal_machines_fill_alike(scene: Scene) -> None:
    await begin(scene, 1)
    status = await settled(scene)
    assert [groups_on(scene, f"storage{n}") for n in range(1, 6)] == [8, 16, 24, 24, 24]
    await scene.command("node_set", node="storage1", weight=status.map.nodes[-1].weight)
    await reported(scene, "because the weights do not match the disks")
    await scene.command("node_weigh", node="storage1")
    await settled(scene)
    await scene.cluster.admit("storage", "storage6", (1024 * MIB,))
    await reported(scene, "of storage6 cannot be used, because the profile 2+1")
    for name in ("storage7", "storage8"):
        await scene.cluster.admit("storage", name, (1024 * MIB,))
    assert (await settled(scene)).writable > 5 * status.writable


LARGE = (64 * MIB,)
SHAPES = {
    only_disk_dies: shape(*[LARGE] * 4),
    only_disk_hangs: shape(*[LARGE] * 4),
    no_machine_is_spare: shape(*[LARGE] * 3),
    a_drain_avoids_a_dead_disk: shape(*[LARGE] * 6),
    the_other_disk_is_too_small: shape((48 * MIB, 16 * MIB), *[LARGE] * 3, groups=32),
    a_rebuild_leaves_room_for_clients: shape(*[(32 * MIB,)] * 4, groups=32),
    unequal_machines_fill_alike: shape((33 * MIB,), (65 * MIB,), *[(97 * MIB,)] * 3, groups=32),
    a_class_has_no_spare_machine: shape(*[LARGE] * 4),
    an_outage_overlaps_the_reencoding: shape(*[LARGE] * 3),
}
SCENARIOS = {scenario.__name__: scenario for scenario in SHAPES}

if __name__ == "__main__":
    for name in sys.argv[1:] or SCENARIOS:
        run_scenario(SCENARIOS[name], SHAPES[SCENARIOS[name]], show=False)
        print("held:", name, flush=True)
