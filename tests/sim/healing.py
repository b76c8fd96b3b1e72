"""Scenarios of dead disks and full machines: `python -m tests.sim.healing [NAME...]`.

Each takes the status at its word: what a line announces must happen, and the action that it names
must make it go away.
"""

from __future__ import annotations

import errno
import sys
from collections import defaultdict
from collections.abc import Callable
from itertools import combinations
from typing import Any

import pytest
import trio

from cfs.core.api.cluster import Profile
from cfs.core.errors import Refused
from cfs.core.root import commands
from cfs.fs.root.storage.checks.examiner import REVIEW_S
from tests.sim import checks, truth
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
            and set(status.problem_kinds)
            <= {"metas_few", "key_not_applied", "profile_safer", *notes}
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


async def a_target_restarts_during_a_rebuild(scene: Scene) -> None:
    await begin(scene, 40)
    await scene.cluster.operate(commands.Set(name="repair_rate", value=50_000))
    await scene.cluster.admit("storage", "storage4", LARGE)
    async with stopped(scene.cluster, scene.cluster.machines["storage1"]):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("cfs.fs.root.storage.placement.fragments.CALL_FRAGMENTS", 1)
            await status_with(scene, lambda status: fragments_on(status, "storage4") > 3)
        await scene.cluster.operate(commands.Set(name="grace_s", value=3600))
        await scene.cluster.admit("storage", "storage5", LARGE)
        async with stopped(scene.cluster, scene.cluster.machines["storage4"]):
            await status_with(scene, lambda _status: groups_on(scene, "storage5") == 8, 400)
        await status_with(scene, lambda status: not fragments_on(status, "storage4"), 50)
        await scene.verify()


def fragments_on(status: Any, name: str) -> int:
    """Return the fragments that a node last reported, or -1."""
    (beat,) = (node.heartbeat for node in status.nodes if node.name == name)
    return beat.store.fragments if beat and beat.store else -1


async def no_machine_is_spare(scene: Scene) -> None:
    await begin(scene, 4)
    kill_disk(scene, "storage3")
    lines = await reported(scene, "storage3 cannot be rebuilt, because no other machine")
    assert "is rebuilt" not in lines
    await trio.sleep(2 * GRACE_S)
    await write(scene, "meanwhile", 4)
    await scene.cluster.admit("storage", "storage4", LARGE)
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
    with pytest.raises(Refused, match="no room for about"):
        await scene.command("job_start", kind="drain", spec={"node": "storage4"})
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
    await scene.cluster.admit("storage", "storage5", LARGE)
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


def assert_separated(scene: Scene) -> None:
    """Check on the disks themselves that none has two fragments of a segment."""
    for machine in (machine for machine in scene.cluster.storages() if machine.node):
        for committer in machine.node.service._committers:
            if committer.disk.is_sound:
                segments = [segment for segment, _, _ in committer.disk.index.after(b"", 0)]
                assert len(segments) == len(set(segments)), committer.disk.name


async def write_mixed(scene: Scene, prefix: str) -> None:
    """Write erasure-coded files, and smaller ones that are replicated."""
    await write(scene, prefix, 3)
    await write(scene, f"{prefix}-small", 3, 40_000)


async def can_lose(scene: Scene, machines: int, disks: int | None, *notes: str) -> None:
    status = await settled(scene, *notes)
    assert (status.survives, status.disks_survive) == (machines, disks)
    await check_claims(scene, status)


async def check_claims(scene: Scene, status: Any) -> None:
    """Check what a healthy status can lose against the working disks and `cfs explain`."""
    assert_separated(scene)
    places = defaultdict(list)
    for machine in (machine for machine in scene.cluster.storages() if machine.node):
        for disk in (c.disk for c in machine.node.service._committers if c.disk.is_sound):
            for segment, index, entry in disk.index.after(b"", 0):
                places[segment].append((machine.name, index, entry.data))
    for segment in truth.referenced(checks.leaders(scene.cluster)):
        (needed,) = {data for _, _, data in places[segment]}
        assert len({index for _, index, _ in places[segment]}) >= needed + status.map.profile.parity
        for lost in combinations({name for name, _, _ in places[segment]}, status.survives):
            assert len({i for name, i, _ in places[segment] if name not in lost}) >= needed
    for path in list(scene.files)[-6:]:
        for row in (await scene.command("explain", path=path))["segments"]:
            assert row["survives"] >= status.survives, row
            assert row.get("disks_survive", row["survives"]) >= (status.disks_survive or 0), row


async def readable_without(scene: Scene, *disks: tuple[str, int]) -> None:
    """Read everything while some disks fail, and then restart their nodes with them."""
    for name, number in disks:
        kill_disk(scene, name, number)
    await scene.verify()
    await trio.sleep(REVIEW_S)  # else the findings of these reads would wait for minutes
    machines = [scene.cluster.machines[name] for name in dict(disks)]
    async with stopped(scene.cluster, *machines):
        for disk in (disk for machine in machines for disk in machine._all_disks()):
            disk.heal()
    await trio.sleep(3)


async def add_disk(scene: Scene, name: str) -> None:
    async with stopped(scene.cluster, machine := scene.cluster.machines[name]):
        machine.add_disk(*LARGE)


async def one_machine_heals(scene: Scene) -> None:
    await begin(scene, 1)
    await write_mixed(scene, "before")
    await can_lose(scene, 0, 1)
    kill_disk(scene, "storage1", 1)
    await write_mixed(scene, "meanwhile")
    await scene.verify()
    await reported(scene, "because too few devices are left for the profile")
    await add_disk(scene, "storage1")
    await can_lose(scene, 0, 1, "disk_complaint")
    await readable_without(scene, ("storage1", 2))


async def one_spare_for_two_dead_disks(scene: Scene) -> None:
    await begin(scene, 1)
    await write_mixed(scene, "before")
    async with stopped(scene.cluster, machine := scene.cluster.machines["storage1"]):
        kill_disk(scene, "storage1", 1)
        machine.replace_failed_disks()
        (away := machine._all_disks()[2]).vanish()
    await status_with(scene, lambda status: status.disks_survive == 0)
    status = await status_with(scene, lambda status: status.disks_survive == 1)
    assert (status.health, "lacks 1 of 6" in str(status.problems)) == ("degraded", True)
    assert fewest_spare_fragments(scene) == 1
    async with stopped(scene.cluster, machine):
        away.reappear()
    await status_with(scene, lambda status: status.disks_survive == 2, 30)
    assert fewest_spare_fragments(scene) == 2
    assert_separated(scene)


async def a_disk_is_added_while_another_is_away(scene: Scene) -> None:
    await write(scene, "before", 4)
    async with stopped(scene.cluster, machine := scene.cluster.machines["storage1"]):
        (away := machine._all_disks()[3]).vanish()
        machine.add_disk(*LARGE)
    await write(scene, "meanwhile", 8)
    await trio.sleep(2)
    async with stopped(scene.cluster, machine):
        away.reappear()
        machine._all_disks()[4].vanish()
    await trio.sleep(10)
    status = await status_with(scene, lambda status: status.disks_survive is not None)
    assert (status.health, status.disks_survive, fewest_spare_fragments(scene)) == (
        "degraded",
        0,
        0,
    )
    await scene.cluster.operate(commands.Set(name="grace_s", value=GRACE_S))
    await can_lose(scene, 0, 1, "disk_complaint")
    assert fewest_spare_fragments(scene) == 1


def fewest_spare_fragments(scene: Scene) -> int:
    """Return how many fragments the worst segment of a file has beyond those that a read needs."""
    rows = [
        (segment, index, entry.data)
        for committer in scene.cluster.machines["storage1"].node.service.committers()
        for segment, index, entry in committer.disk.index.after(b"", 0)
    ]
    used = truth.referenced(checks.leaders(scene.cluster))
    return min(
        len({index for other, index, _ in rows if other == segment}) - data
        for segment, _, data in rows
        if segment in used
    )


async def an_idle_disk_dies(scene: Scene) -> None:
    """No write meets the fault, so the disk's index still lists all its fragments."""
    await begin(scene, 8)
    await trio.sleep(5)
    kill_disk(scene, "storage1", 1)
    await reported(scene, "storage1 lacks")
    await can_lose(scene, 0, 1, "disk_complaint")
    await readable_without(scene, ("storage1", 2))


async def a_read_only_disk_has_the_last_copies(scene: Scene) -> None:
    """It is read-only after a restart, at which another disk has died."""
    await begin(scene, 8)
    async with stopped(scene.cluster, machine := scene.cluster.machines["storage1"]):
        machine.disk.read_only = True
        kill_disk(scene, "storage1", 1)
    await scene.verify()
    await add_disk(scene, "storage1")
    await can_lose(scene, 0, 1, "disk_complaint")
    await scene.do("disk_drain", node="storage1", disk="storage1")
    assert "read-only" not in await scene.problems()
    await readable_without(scene, ("storage1", 2))


async def a_read_only_disk_is_drained(scene: Scene) -> None:
    await write_mixed(scene, "before")
    scene.cluster.machines["storage1"].disk.read_only = True
    await scene.do("disk_drain", node="storage1", disk="storage1")
    await can_lose(scene, 0, 1)


async def one_copy_becomes_redundant(scene: Scene) -> None:
    await write_mixed(scene, "before")
    with pytest.raises(Refused, match="add storage nodes first, or disks"):
        await scene.command("profile_set", data=4, parity=2)
    await reported(scene, "run cfs admin profile set 2+1")
    await scene.command("profile_set", data=2, parity=1)
    await can_lose(scene, 0, 1)
    assert "fits this cluster" not in await scene.problems()
    await scene.do("disk_drain", node="storage1", disk="storage1/4")
    with pytest.raises(Refused, match="add a disk first"):
        await scene.command("disk_drain", node="storage1", disk="storage1/3")
    await can_lose(scene, 0, 1)
    await scene.do("job_start", kind="scrub", spec={"deep": True})
    await readable_without(scene, ("storage1", 0))


async def three_machines_take_two_parities(scene: Scene) -> None:
    await write_mixed(scene, "before")
    with pytest.raises(Refused, match="no longer survive the loss of a machine"):
        await scene.command("profile_set", data=4, parity=1)
    await scene.command("profile_set", data=4, parity=2)
    await status_with(scene, lambda status: status.survives != 1 or status.health == "ok")
    await can_lose(scene, 1, 2)
    await readable_without(scene, ("storage1", 0), ("storage2", 1))
    await readable_without(scene, ("storage3", 0), ("storage3", 1))
    await settled(scene, "reads_refused")
    await scene.command("maintenance_start", node="storage1", duration_s=600)
    async with stopped(scene.cluster, scene.cluster.machines["storage1"]):
        await write_mixed(scene, "meanwhile")
        await scene.verify()
    await scene.command("maintenance_end", node="storage1")
    await can_lose(scene, 1, 2, "reads_refused")
    await scene.command("profile_set", data=2, parity=1)
    await until(lambda: groups_on(scene, "storage1") == scene.cluster.shape.groups)
    await can_lose(scene, 1, None, "reads_refused")


async def short_lists_keep_their_copies(scene: Scene) -> None:
    """Stacks would lower the redundancy of existing data, so they wait for the operator."""
    await write_mixed(scene, "before")
    for machine in scene.cluster.storages():
        await add_disk(scene, machine.name)
    await reported(scene, "(cfs admin profile set 4+2)")
    await trio.sleep(5)
    assert (await scene.cluster.operator.status()).survives == 2
    await scene.command("profile_set", data=4, parity=2)
    await can_lose(scene, 1, 2)


async def one_machine_grows_to_four(scene: Scene) -> None:
    cluster, notes = scene.cluster, ("disk_complaint", "space_unused", "node_empty")
    await begin(scene, 1)
    await write_mixed(scene, "alone")
    kill_disk(scene, "storage1", 3)
    await reported(scene, "storage1 lacks")
    await can_lose(scene, 0, 1, *notes)
    await cluster.admit("storage", "storage2", LARGE * 2)
    await cluster.admit("storage", "storage3", LARGE * 3)
    await reported(scene, "more fragments on one machine than necessary")
    await can_lose(scene, 1, None, *notes)
    await scene.command("profile_set", data=4, parity=2)
    await write_mixed(scene, "three")
    await can_lose(scene, 1, 2, *notes)
    await cluster.admit("storage", "storage4", LARGE * 4)
    await scene.do("job_start", kind="rebalance", spec={})
    kill_disk(scene, "storage2", 1)
    await write_mixed(scene, "four")
    await reported(scene, "storage2 lacks")
    await can_lose(scene, 1, 2, *notes)
    cluster.lose(cluster.machines["storage4"])
    await write_mixed(scene, "fewer")
    await reported(scene, "storage4 is out and its data was rebuilt")
    await can_lose(scene, 0, 2, *notes)


async def a_stack_moves_to_a_replacement(scene: Scene) -> None:
    await write_mixed(scene, "before")
    with pytest.raises(Refused, match="add storage nodes first"):
        await scene.command("drain_check", node="storage1")
    await scene.cluster.admit("storage", "storage4", LARGE * 2)
    await trio.sleep(2)
    await scene.do("job_start", kind="drain", spec={"node": "storage1"})
    await scene.command("node_remove", node="storage1")
    scene.cluster.remove(scene.cluster.machines["storage1"])
    await can_lose(scene, 1, 2)


async def a_stack_is_tiered_and_classed(scene: Scene) -> None:
    await write_mixed(scene, "dir/")
    await scene.command("class_create", name="safe", disks="any", profile=(2, 2))
    await scene.do("class_assign", path="/dir", name="safe")
    assert (await scene.command("explain", path="/dir/0"))["segments"][0]["disks_survive"] == 2
    await scene.add()
    await scene.do("tier_evict", path="/dir")
    assert await scene.is_tiered("/dir/0")
    await readable_without(scene, ("storage1", 0))
    await scene.do("tier_recall", path="/dir")
    assert not await scene.is_tiered("/dir/0")
    assert_separated(scene)
    await readable_without(scene, ("storage1", 1), ("storage1", 2))


LARGE = (64 * MIB,)
SHAPES = {
    one_machine_heals: shape(LARGE * 3),
    one_spare_for_two_dead_disks: shape(LARGE * 6, profile="4+2"),
    a_disk_is_added_while_another_is_away: shape(LARGE * 4),
    an_idle_disk_dies: shape(LARGE * 4),
    a_read_only_disk_has_the_last_copies: shape(LARGE * 4),
    a_read_only_disk_is_drained: shape(LARGE * 4),
    one_copy_becomes_redundant: shape(LARGE * 4, profile="1+0"),
    three_machines_take_two_parities: shape(*[LARGE * 2] * 3),
    short_lists_keep_their_copies: shape(*[LARGE] * 3, profile="4+2"),
    one_machine_grows_to_four: shape(LARGE * 4),
    a_stack_moves_to_a_replacement: shape(*[LARGE * 2] * 3, profile="4+2"),
    a_stack_is_tiered_and_classed: shape(LARGE * 4),
    only_disk_dies: shape(*[LARGE] * 4),
    only_disk_hangs: shape(*[LARGE] * 4),
    a_target_restarts_during_a_rebuild: shape(*[LARGE] * 3),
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
