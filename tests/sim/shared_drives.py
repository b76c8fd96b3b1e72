"""Disks that turn out to share a drive: `python -m tests.sim.shared_drives [NAME...]`."""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from typing import Any

import pytest
import trio

from cfs.core.errors import Refused
from cfs.core.root import commands
from tests.sim import healing
from tests.sim.copies import run_scenario, stopped
from tests.sim.healing import MIB, settled, shape, status_with
from tests.sim.tier_scene import Scene

NAME = "storage1"
SIZE = 64 * MIB
KIND = "fragments_together"


def disks(scene: Scene) -> list[Any]:
    machine = scene.cluster.machines[NAME]
    return [machine.disk, *(disk for disk, _ in machine.more_disks.values())]


def put_on_one_drive(scene: Scene, *numbers: int) -> None:
    for number in numbers:
        disks(scene)[number].drive = "pool"


def fragments_on_a_drive(scene: Scene) -> int:
    """Return the most fragments of one segment that the failure of a drive would take."""
    drives = defaultdict[bytes, Counter[Any]](Counter)
    for committer in scene.cluster.machines[NAME].node.service.committers():
        for segment, _, _ in committer.disk.index.after(b"", 0) if committer.disk.is_sound else ():
            drives[segment][committer.disk.drives] += 1
    return max(max(counts.values()) for counts in drives.values())


async def add_disk(scene: Scene, drive: str = "") -> None:
    async with stopped(scene.cluster, machine := scene.cluster.machines[NAME]):
        machine.add_disk(SIZE)
        disks(scene)[-1].drive = drive


async def stored_fragments_move_apart(scene: Scene) -> None:
    await healing.write(scene, "old", 12)
    put_on_one_drive(scene, 0, 1)
    status = await status_with(scene, lambda status: KIND in status.problem_kinds)
    assert (status.health, status.disks_survive) == ("degraded", 1)
    status = await settled(scene, "device_shared", "space_unused")
    assert (status.disks_survive, fragments_on_a_drive(scene)) == (2, 1)


async def a_node_with_too_few_drives_takes_writes(scene: Scene) -> None:
    await healing.write(scene, "old", 4)
    async with stopped(scene.cluster, scene.cluster.machines[NAME]):
        put_on_one_drive(scene, *range(6))
    await healing.write(scene, "new", 4)
    status = await settled(scene, KIND)
    assert (status.disks_survive, fragments_on_a_drive(scene)) == (0, 3)
    assert "add 2 disks on separate drives" in str(status.causes)
    with pytest.raises(Refused):
        await scene.command("profile_set", data=4, parity=2)
    for _ in range(2):
        await add_disk(scene)
    status = await settled(scene, "device_shared", "space_unused")
    assert (status.disks_survive, fragments_on_a_drive(scene)) == (1, 1)


async def no_rebuild_puts_fragments_together(scene: Scene) -> None:
    """Neither a disk that has passed its check nor a new one stands in for a lost drive."""
    await scene.cluster.operate(commands.Set(name="grace_s", value=5))
    await healing.write(scene, "old", 4)
    put_on_one_drive(scene, 0, 1)
    await status_with(scene, lambda status: "device_shared" in status.problem_kinds)
    await trio.sleep(6)  # the list of disks is written
    async with stopped(scene.cluster, machine := scene.cluster.machines[NAME]):
        disks(scene)[3].vanish()
    await add_disk(scene, "pool")
    await trio.sleep(30)
    await healing.write(scene, "new", 4)
    status = await status_with(scene, lambda status: "rebuild_blocked" in status.problem_kinds)
    assert len(machine.node.service.committers()) == 4
    assert (KIND in status.problem_kinds, fragments_on_a_drive(scene)) == (False, 1)


async def _share_a_drive(scene: Scene) -> None:
    put_on_one_drive(scene, 0, 1)
    await status_with(scene, lambda status: "device_shared" in status.problem_kinds)
    await healing.write(scene, "old", 8)
    await trio.sleep(6)  # the list of disks is written


async def _survived_without(scene: Scene, count: int) -> int:
    status = await status_with(scene, lambda status: f"lacks {count} of" in str(status.problems))
    assert ("may be unreadable" in str(status.causes)) == (status.disks_survive < 0)
    return status.disks_survive


async def a_lost_drive_counts_once(scene: Scene) -> None:
    await _share_a_drive(scene)
    for number in (0, 1):
        disks(scene)[number].vanish()
    assert await _survived_without(scene, 2) == 0
    await healing.write(scene, "new", 4)
    async with stopped(scene.cluster, scene.cluster.machines[NAME]):
        pass
    await trio.sleep(5)
    assert await _survived_without(scene, 2) == 0


async def disks_of_a_drive_that_fail_apart_count_twice(scene: Scene) -> None:
    """The second may have received other fragments of the segments on the first."""
    await _share_a_drive(scene)
    disks(scene)[0].vanish()
    assert await _survived_without(scene, 1) == 0
    await healing.write(scene, "new", 8)
    await trio.sleep(6)
    async with stopped(scene.cluster, scene.cluster.machines[NAME]):
        disks(scene)[1].vanish()
    assert await _survived_without(scene, 2) == -1


SHAPES = {
    a_lost_drive_counts_once: shape((SIZE,) * 5),
    disks_of_a_drive_that_fail_apart_count_twice: shape((SIZE,) * 5),
    stored_fragments_move_apart: shape((SIZE,) * 7, profile="4+2"),
    a_node_with_too_few_drives_takes_writes: shape((SIZE,) * 6),
    no_rebuild_puts_fragments_together: shape((SIZE,) * 4),
}
SCENARIOS = {scenario.__name__: scenario for scenario in SHAPES}

if __name__ == "__main__":
    for name in sys.argv[1:] or SCENARIOS:
        run_scenario(SCENARIOS[name], SHAPES[SCENARIOS[name]], show=False)
        print("held:", name, flush=True)
