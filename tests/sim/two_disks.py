"""Scenarios of a machine with two disks: `python -m tests.sim.two_disks [NAME...]`."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from cfs.core.root import commands, findings
from tests.sim import healing, truth
from tests.sim.copies import record_of, run_scenario, stopped
from tests.sim.healing import LARGE, MIB, can_lose, status_with, write_mixed
from tests.sim.optimum import disks_survived, fill
from tests.sim.tier_scene import Scene, until

NAME = "storage1"


def disks_of(scene: Scene) -> list[Any]:
    return scene.cluster.machines[NAME]._all_disks()


@asynccontextmanager
async def unplugged(scene: Scene, number: int) -> AsyncIterator[None]:
    """Take a disk away, and afterwards restart the node with it."""
    disks_of(scene)[number].vanish()
    yield
    async with stopped(scene.cluster, scene.cluster.machines[NAME]):
        disks_of(scene)[number].reappear()


async def is_mirrored(scene: Scene, *notes: str) -> None:
    await can_lose(scene, 0, 1, *notes)
    assert disks_survived(scene) == 1
    assert not record_of(scene.cluster, NAME).sole_disks


async def writes_go_on_and_the_disk_returns(scene: Scene) -> None:
    await write_mixed(scene, "before")
    for number in (0, 1):
        async with unplugged(scene, number):
            await write_mixed(scene, f"alone{number}-")
            await scene.verify()
            status = await status_with(scene, lambda status: status.disks_survive == 0)
            assert (status.health, status.writable > 55 * MIB) == ("degraded", True)
            await healing.reported(scene, "new data has only one copy")
        await is_mirrored(scene)


async def a_disk_hangs_twice(scene: Scene) -> None:
    """No restart leads to a comparison, so only the notes of the other disk bring the repairs."""
    committer = scene.cluster.machines[NAME].node.service._committers[0]
    for number in range(2):
        with committer.latency.waiting("commit"):
            await until(lambda: committer.is_hung)
            await write_mixed(scene, f"alone{number}-")
            assert disks_survived(scene) == 0
        await is_mirrored(scene)


async def the_disk_is_replaced(scene: Scene) -> None:
    await healing.begin(scene, 2)
    healing.kill_disk(scene, NAME, 1)
    await write_mixed(scene, "alone")
    async with stopped(scene.cluster, machine := scene.cluster.machines[NAME]):
        machine.replace_failed_disks()
    await is_mirrored(scene)


async def writes_wait_if_the_setting_says_so(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="copies_min", value=2))
    await write_mixed(scene, "before")
    async with trio.open_nursery() as nursery, unplugged(scene, 0):
        nursery.start_soon(scene.write, "/waits")  # the client does not know of the failure yet
        await healing.reported(scene, "writes are blocked")
        count = len(scene.entries())
        await trio.sleep(20)
        assert ("/waits" in scene.files, len(scene.entries())) == (False, count)
    await is_mirrored(scene)


async def only_a_full_disk_refuses_writes(scene: Scene) -> None:
    disks_of(scene)[0].vanish()
    await fill(scene, "alone")
    assert sum(map(len, scene.files.values())) > 55 * MIB


async def the_disk_with_the_single_copies_fails(scene: Scene) -> None:
    """The other disk looks complete, and the loss must be reported all the same."""
    await write_mixed(scene, "before")
    machine, kept = scene.cluster.machines[NAME], dict(scene.files)
    async with unplugged(scene, 0):
        await healing.write(scene, "alone", 2)
        await until(lambda: record_of(scene.cluster, NAME).sole_disks)
        machine.kill()
        healing.kill_disk(scene, NAME, 1)
    await status_with(scene, lambda status: status.disks_survive == -1, 20)
    async with stopped(scene.cluster, machine):
        machine.replace_failed_disks()
    await until(lambda: not record_of(scene.cluster, NAME).sole_disks)
    assert len(truth.with_state(scene.cluster, findings.FindingState.OPEN)) == 2
    scene.files = kept


async def the_last_disk_is_read_only(scene: Scene) -> None:
    """The replacement of the dead disk gets its data, so that it can be replaced too."""
    await write_mixed(scene, "before")
    healing.kill_disk(scene, NAME, 1)
    await write_mixed(scene, "alone")
    async with stopped(scene.cluster, machine := scene.cluster.machines[NAME]):
        machine.replace_failed_disks()
        machine.disk.read_only = True
    await status_with(scene, lambda status: status.disks_survive == -1, 20)
    await status_with(scene, lambda status: status.disks_survive == 0, 20)
    await write_mixed(scene, "again")
    async with stopped(scene.cluster, machine):
        healing.kill_disk(scene, NAME, 0)
        machine.replace_failed_disks()
    await is_mirrored(scene)


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (
        writes_go_on_and_the_disk_returns,
        a_disk_hangs_twice,
        the_disk_is_replaced,
        writes_wait_if_the_setting_says_so,
        only_a_full_disk_refuses_writes,
        the_disk_with_the_single_copies_fails,
        the_last_disk_is_read_only,
    )
}

if __name__ == "__main__":
    for name in sys.argv[1:] or SCENARIOS:
        run_scenario(SCENARIOS[name], healing.shape(LARGE * 2, profile="1+1"), show=False)
        print("held:", name, flush=True)
