"""Scenarios of slow and hung disks: `python -m tests.sim.slow_disks [NAME...]`."""

from __future__ import annotations

import sys
from typing import Any

import trio

from cfs.core.api.root import GetStatus
from tests.sim.cluster import Shape
from tests.sim.copies import run_scenario, stopped
from tests.sim.machine import Machine
from tests.sim.tier_scene import Scene, until

SYNC_S = 3.0


def slow_down(machine: Machine, *names: str) -> None:
    """Make the calls of some functions on a machine's disk take seconds."""

    def takes(function: Any) -> float:
        is_slow = getattr(function, "__name__", "") in names
        return SYNC_S if is_slow else Machine.takes(machine, function)

    machine.takes = takes  # type: ignore[method-assign]


async def assert_quick_writes(scene: Scene, prefix: str) -> None:
    began = trio.current_time()
    await scene.write(*(f"/{prefix}{number}" for number in range(4)))
    assert trio.current_time() - began < SYNC_S


async def slow_storage_disk(scene: Scene) -> None:
    """Writes avoid the node at full redundancy, and are erasure-coded once it has recovered."""
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    slow_down(machine, "commit", "probe")
    await scene.write("/first")
    with trio.fail_after(30):
        await scene.until_reported("disk storage3 of storage3 takes 3.0 s for a sync")
    await trio.sleep(2.0)
    await assert_quick_writes(scene, "avoiding")
    assert (await scene.command("explain", path="/avoiding0"))["survives"] == 1
    explained = await scene.command("explain", path="/first")
    assert "storage3 takes 3.0 s" in explained["slow_disks"][0]
    slow_down(machine)
    await until(lambda: cluster.root().degraded())
    await until(lambda: not cluster.root().degraded())
    (segment,) = (await scene.command("explain", path="/avoiding0"))["segments"]
    assert segment["form"] == "2+1"


async def hung_storage_disk(scene: Scene) -> None:
    """The node stays up, and does not count as redundancy."""
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    await scene.write("/before")
    machine.stalled = True
    await scene.until_reported("disk storage3 of storage3 has not answered for")
    status = await cluster.operator.call("root.status", GetStatus())
    assert (status.health, status.survives) == ("degraded", 0)
    assert {node.state for node in status.nodes} == {"in"}
    assert not any("mount them" in problem for problem in status.problems), status.problems
    await assert_quick_writes(scene, "meanwhile")
    await scene.verify()
    machine.stalled = False
    await cluster.wait_healthy(120)
    async with stopped(cluster, cluster.machines["storage1"]):
        await scene.verify()


async def slow_metadata_disk(scene: Scene) -> None:
    cluster = scene.cluster
    machine = next(m for m in cluster.metas() if m.node.host.groups[1].is_leader)
    inline = machine.node.host.writer._inline
    machine.node.host.writer._inline = _SlowLog(inline)
    await scene.write("/first", "/second", "/third")
    await scene.until_reported(f"the disk of metadata node {machine.name} takes 3.0 s")
    await until(lambda: not any(g.is_leader for g in machine.node.host.groups.values()), 20)
    await trio.sleep(5.0)
    await assert_quick_writes(scene, "elsewhere")


class _SlowLog:
    def __init__(self, threads: Any) -> None:
        self._threads = threads

    async def run(self, function: Any, *args: Any) -> Any:
        await trio.sleep(SYNC_S)
        return await self._threads.run(function, *args)


SCENARIOS = {f.__name__: f for f in (slow_storage_disk, hung_storage_disk, slow_metadata_disk)}

if __name__ == "__main__":
    for name in sys.argv[1:] or SCENARIOS:
        run_scenario(SCENARIOS[name], Shape(shards=1, groups=2), show=False)
        print("held:", name, flush=True)
