"""Scenarios of the job that balances a node's disks: `python -m tests.sim.balancing [NAME...]`."""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest
import trio

from cfs.core.errors import Refused
from cfs.core.root import commands
from cfs.fs.root.storage.disk_balance import KIND, DiskBalance
from cfs.fs.store import stats
from tests.sim import healing
from tests.sim.copies import run_scenario, stopped
from tests.sim.healing import MIB, shape, status_with
from tests.sim.optimum import FILE_BYTES, at_rest, disks_survived, fill
from tests.sim.tier_scene import Scene

NAME = "storage1"
SMALL = 16 * MIB


async def add_disks(scene: Scene, *sizes: int) -> None:
    async with stopped(scene.cluster, machine := scene.cluster.machines[NAME]):
        for size in sizes:
            machine.add_disk(size)


async def jobs_of(scene: Scene) -> list[dict[str, Any]]:
    return [job for job in (await scene.command("job_list"))["jobs"] if job["kind"] == KIND]


def stored(scene: Scene) -> list[int]:
    """Return the bytes on each disk, in the order in which they were added."""
    disks = scene.cluster.machines[NAME].node.service.stat().disks
    return [disk.stored for disk in sorted(disks, key=lambda disk: disk.name)]


def is_even(sizes: list[int]) -> bool:
    return max(sizes) - min(sizes) <= 3 * FILE_BYTES


async def a_full_machine_gets_a_disk(scene: Scene) -> None:
    """The writer is faster than the moves, and waits for them."""
    await scene.cluster.operate(commands.Set(name="move_rate", value=MIB // 5))
    await fill(scene, "old")
    await add_disks(scene, SMALL)
    await status_with(scene, lambda status: KIND in str(healing.jobs_in(status)), 10)
    await trio.sleep(6)
    job = (await jobs_of(scene))[-1]
    assert 0 < job["done"] < job["total"] < 12 * MIB, job
    await healing.write(scene, "new", 12, FILE_BYTES)
    await at_rest(scene)
    assert is_even(sizes := stored(scene)), sizes
    assert disks_survived(scene) == 1
    jobs = await jobs_of(scene)
    await trio.sleep(30)
    assert (stored(scene), await jobs_of(scene)) == (sizes, jobs)


async def a_disk_arrives_as_the_job_ends(scene: Scene) -> None:
    await fill(scene, "old", 30)
    balance, arrivals = DiskBalance.balance, [SMALL]

    async def then_add(*arguments: Any) -> Any:
        outcome = await balance(*arguments)
        if arrivals:
            ended.set()
            await added.wait()
        return outcome

    ended, added = trio.Event(), trio.Event()
    with patch.object(DiskBalance, "balance", then_add):
        await add_disks(scene, SMALL)
        await ended.wait()
        await add_disks(scene, arrivals.pop())
        added.set()
    await at_rest(scene)
    assert is_even(sizes := stored(scene)), sizes


async def a_full_machine_gets_a_wider_profile(scene: Scene) -> None:
    """The old data is on a few disks, so its conversion frees only those, and fills the others."""
    await scene.cluster.operate(commands.Set(name="uneven_share", value=0))
    await fill(scene, "old")
    await add_disks(scene, *[SMALL] * 4)
    await at_rest(scene)
    await fill(scene, "new", 46)
    await scene.cluster.operate(commands.Set(name="uneven_share", value=0.1))
    await scene.command("profile_set", data=4, parity=2)
    await status_with(scene, lambda status: status.disks_survive == 2, 400)
    await at_rest(scene)
    assert disks_survived(scene) == 2
    await healing.write(scene, "last", 10, FILE_BYTES)


async def only_a_rebalance_moves_data_if_the_setting_says_so(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="uneven_share", value=0))
    await fill(scene, "old", 20)
    await add_disks(scene, SMALL)
    await at_rest(scene)
    assert stored(scene)[-1] == 0
    assert (await scene.command("rebalance_plan"))["disk_bytes"][NAME] > 3 * MIB
    await scene.do("job_start", kind="rebalance", spec={})
    assert is_even(stored(scene))
    assert not (await scene.command("rebalance_plan"))["disk_bytes"]


async def a_drain_makes_room_on_the_disks_that_it_needs(scene: Scene) -> None:
    """The only disk with room has the other copy of everything on the drained one."""
    await scene.cluster.operate(commands.Set(name="uneven_share", value=0))
    await fill(scene, "old")
    await add_disks(scene, SMALL, 4 * SMALL)
    await at_rest(scene)
    await healing.write(scene, "new", 12, FILE_BYTES)
    await at_rest(scene)
    await scene.do("disk_drain", node=NAME, disk=f"{NAME}/3")
    assert disks_survived(scene) == 1


async def crashes_during_moves_leave_nothing_to_repair(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="move_rate", value=MIB // 4))
    await fill(scene, "old", 25)
    await add_disks(scene, SMALL)
    for kind in (KIND, "drain-disk"):
        if kind != KIND:
            await scene.command("disk_drain", node=NAME, disk=NAME)
        for pause_s in (4.1, 5.3):
            await trio.sleep(pause_s)
            assert kind in str(healing.jobs_in(await scene.cluster.operator.status()))
            await add_disks(scene)
        await at_rest(scene)
    jobs = (await scene.command("job_list"))["jobs"]
    assert {job["done"] for job in jobs if job["kind"] == "repair"} == {0}
    assert (len(stored(scene)), disks_survived(scene)) == (3, 1)


async def a_class_keeps_its_disks_and_the_job_rests(scene: Scene) -> None:
    slow_disks = [f"{NAME}/3", f"{NAME}/4"]
    await scene.command("disks_label", node=NAME, disks=slow_disks, disk_class="hdd")
    await scene.command("class_create", name="fast", disks="ssd", profile=(1, 1))
    await scene.write("/dir/first", size=10)
    await scene.do("class_assign", path="/dir", name="fast")
    await fill(scene, "dir/", 15)
    await at_rest(scene)
    jobs = await jobs_of(scene)
    await trio.sleep(30)
    assert (stored(scene)[2:], await jobs_of(scene)) == ([0, 0], jobs)
    await add_disks(scene, SMALL)
    await at_rest(scene)
    first, second, *slow, new = stored(scene)
    assert (is_even([first, second, new]), slow) == (True, [0, 0])


def disk_of(scene: Scene, number: int) -> Any:
    return scene.cluster.machines[NAME].more_disks[f"{NAME}/{number}"][0]


async def drain_job(scene: Scene, condition: Callable[[dict[str, Any]], object]) -> None:
    with trio.fail_after(120):
        while True:
            jobs = (await scene.command("job_list"))["jobs"]
            if any(job["kind"] == "drain-disk" and condition(job) for job in jobs):
                return
            await trio.sleep(1)


async def a_drain_leaves_room_for_a_rebuild(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="move_rate", value=MIB // 8))
    await fill(scene, "old", 33 * MIB // FILE_BYTES)
    await scene.command("disk_drain", node=NAME, disk=NAME)
    async with stopped(scene.cluster, scene.cluster.machines[NAME]):
        disk_of(scene, 2).vanish()
    await drain_job(scene, lambda job: "to rebuild about" in job["last_error"])
    await scene.command("disk_drain_undo", node=NAME, disk=NAME)
    with pytest.raises(Refused, match="to rebuild about"):
        await scene.command("disk_drain", node=NAME, disk=NAME)
    await scene.cluster.operate(commands.Set(name="grace_s", value=5))
    await status_with(scene, lambda status: status.disks_survive == 1)


async def a_drain_ends_when_its_disk_is_replaced(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="move_rate", value=MIB // 8))
    await fill(scene, "old", 10)
    await scene.command("disk_drain", node=NAME, disk=f"{NAME}/2")
    with pytest.raises(Refused, match=f"is draining {NAME}/2"):
        await scene.command("disk_drain", node=NAME, disk=NAME)
    async with stopped(scene.cluster, machine := scene.cluster.machines[NAME]):
        disk_of(scene, 2).fail(1, errno.EIO, for_ever=True)
        machine.replace_failed_disks()
    await drain_job(scene, lambda job: job["state"] == "cancelled")
    await at_rest(scene)
    await scene.do("disk_drain", node=NAME, disk=NAME)


SHAPES = {
    a_disk_arrives_as_the_job_ends: shape((SMALL,) * 3),
    a_full_machine_gets_a_wider_profile: shape((SMALL,) * 2, profile="1+1"),
    a_drain_leaves_room_for_a_rebuild: shape((SMALL,) * 5),
    a_drain_ends_when_its_disk_is_replaced: shape((SMALL,) * 4),
    a_full_machine_gets_a_disk: shape((SMALL,) * 3),
    only_a_rebalance_moves_data_if_the_setting_says_so: shape((SMALL,) * 3),
    a_drain_makes_room_on_the_disks_that_it_needs: shape((SMALL,) * 2, profile="1+1"),
    crashes_during_moves_leave_nothing_to_repair: shape((SMALL,) * 3),
    a_class_keeps_its_disks_and_the_job_rests: shape((SMALL,) * 4, profile="1+1"),
}
SCENARIOS = {scenario.__name__: scenario for scenario in SHAPES}

if __name__ == "__main__":
    stats.FULL_BYTES = FILE_BYTES  # the largest fragment
    for name in sys.argv[1:] or SCENARIOS:
        run_scenario(SCENARIOS[name], SHAPES[SCENARIOS[name]], show=False)
        print("held:", name, flush=True)
