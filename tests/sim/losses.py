"""Scenarios of lost and missing fragments: `python -m tests.sim.losses [--seed N] [SCENARIO ...]`.

The status is judged throughout (`truth`).
"""

from __future__ import annotations

import argparse
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
import trio

from cfs.core.errors import CfsError, Refused
from cfs.core.root import commands, findings
from cfs.fs.root.storage.checks import examiner, inventory, losses
from cfs.fs.root.storage.placement.repair_scheduler import RepairScheduler
from cfs.fs.root.storage.segments.orphan_search import ReferenceWindows
from cfs.fs.root.storage.segments.rescuer import Rescuer
from cfs.fs.store.jobs import Delete, Put
from tests.sim import checks, truth
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import inside, simulate
from tests.sim.run import tracing
from tests.sim.tier_scene import Scene, until

COPIED_BYTES = 40_000
"""The size of a file whose segment is stored as copies, so that a loss can leave no trace."""
PATHS = tuple(f"/f{number}" for number in range(6))


def in_use(scene: Scene) -> tuple[bytes, ...]:
    return tuple(sorted(truth.referenced(checks.leaders(scene.cluster))))


async def write_apart(scene: Scene, *paths: str, size: int = 100_000) -> None:
    """Write files that share no segment."""
    for path in paths:
        await scene.write(path, size=size)
        await until(lambda: len(in_use(scene)) == len(scene.files))


async def row_of(scene: Scene, path: str) -> dict[str, Any]:
    (row,) = (await scene.command("explain", path=path))["segments"]
    return dict(row)


async def holders_of(scene: Scene, path: str) -> list[str]:
    return [name for names in (await row_of(scene, path))["fragments"].values() for name in names]


def replace_disks(scene: Scene, *names: str) -> None:
    for machine in map(scene.cluster.machines.get, names):
        machine.cut_power(None)
        machine.lose_disk()
        machine.replace_disk()


async def repaired(scene: Scene) -> Any:
    await trio.sleep(3)
    await scene.cluster.wait_healthy(120)
    return await scene.cluster.operator.status()


async def healthy(scene: Scene) -> None:
    deadline = trio.current_time() + 90
    while (status := await scene.cluster.operator.status()).health != "ok":
        assert trio.current_time() < deadline, status.problems
        await trio.sleep(1)


async def lost_files(scene: Scene) -> set[str]:
    rows = (await scene.command("findings", files=True))["findings"]
    return {path for row in rows for path in row["files"]}


async def submit(scene: Scene, name: str, job: Any) -> None:
    """Change a node's disk behind the back of the cluster."""
    machine = scene.cluster.machines[name]
    with inside(machine):
        await machine.node.service.committers()[0].submit(job)


async def more_disks_than_parity(scene: Scene) -> None:
    await write_apart(scene, "/coded", "/deleted")
    await write_apart(scene, "/small", size=COPIED_BYTES)
    lost = set(scene.files)
    replace_disks(scene, *await holders_of(scene, "/small"))
    status = await repaired(scene)
    assert (status.health, status.survives) == ("degraded", -1)
    assert "damage_open" in status.problem_kinds
    assert await lost_files(scene) == lost
    assert (await row_of(scene, "/coded"))["survives"] < 0
    with pytest.raises(Refused, match="data is lost"):
        await scene.command("maintenance_start", node="storage1", duration_s=60)

    await scene.unlink("deleted")
    await trio.sleep(15)
    assert len((await scene.command("findings"))["findings"]) == len(lost) - 1
    assert await scene.command("accept_losses") == {"findings": len(lost) - 1}
    await scene.do("job_start", kind="scrub", spec={"deep": True})
    await healthy(scene)
    assert (await scene.command("findings"))["accepted"] == len(lost) - 1
    await scene.write("/coded", size=100_000)  # must not be deduplicated against the lost copy
    await scene.verify("/coded")


async def more_losses_than_findings(scene: Scene) -> None:
    await write_apart(scene, *PATHS)
    with patch.object(losses, "LISTED_MAX", 4):
        replace_disks(scene, "storage1", "storage2", "storage3")
        await repaired(scene)
        while listed := await lost_files(scene):
            assert len(listed) <= 4
            for path in listed:
                await scene.unlink(path[1:])
            await trio.sleep(15)
            status = await scene.cluster.operator.status()
            assert status.survives < 0 or not scene.files
            await scene.do("job_start", kind="scrub", spec={"deep": True})
    assert not scene.files
    await healthy(scene)


async def a_lost_disk_returns(scene: Scene) -> None:
    await write_apart(scene, *PATHS)
    machine = scene.cluster.machines["storage1"]
    old = machine.disk, machine.pairs
    with patch.object(Rescuer, "rescue", AsyncMock()):  # its copies would be counted too
        replace_disks(scene, "storage1", "storage2")
        await repaired(scene)
        assert await lost_files(scene) == set(PATHS)
        machine.more_disks["found"] = old
        machine.kill()
        await healthy(scene)
    assert scene.counts()[0] == 3 * len(PATHS)


async def one_disk_costs_no_search(scene: Scene) -> None:
    await write_apart(scene, *PATHS, size=COPIED_BYTES)
    with patch.object(inventory, "ReferenceWindows", wraps=ReferenceWindows) as spy:
        replace_disks(scene, "storage1")
        assert (await repaired(scene)).health == "ok"
        assert not spy.called
        replace_disks(scene, "storage1", "storage2")
        await repaired(scene)
        assert spy.called


async def the_other_copy_is_offline(scene: Scene) -> None:
    await write_apart(scene, "/small", size=COPIED_BYTES)
    replaced, offline = await holders_of(scene, "/small")
    scene.cluster.held_down.add(offline)
    scene.cluster.machines[offline].kill()
    replace_disks(scene, replaced)
    await trio.sleep(20)
    findings = await scene.command("findings")
    assert (findings["findings"], set(findings["unverified"])) == ([], {replaced, offline})
    scene.cluster.held_down.clear()
    await healthy(scene)
    assert (await row_of(scene, "/small"))["survives"] == 1


async def reads_report_what_they_miss(scene: Scene) -> None:
    await write_apart(scene, *PATHS, "/lost")
    first = (await holders_of(scene, PATHS[0]))[0]
    segments = [bytes.fromhex((await row_of(scene, path))["segment"]) for path in scene.files]
    await submit(scene, first, Delete(segments=tuple(segments)))
    await scene.verify(PATHS[0])
    await until(lambda: scene.counts()[0] == 3 * len(segments))
    await healthy(scene)

    async def read(files: Any) -> None:
        with pytest.raises(CfsError):
            await files.read_file("/lost")

    for name in await holders_of(scene, "/lost"):
        await submit(scene, name, Delete(segments=(segments[-1],)))
    await scene.client(read)
    await scene.until_reported("data is lost")
    assert await lost_files(scene) == {"/lost"}


async def a_marked_node_does_not_count(scene: Scene) -> None:
    await write_apart(scene, *PATHS)
    node = scene.cluster.machines["storage1"].node.process.member.node_id
    with patch.object(RepairScheduler, "start", AsyncMock()):
        await scene.cluster.operate(commands.MarkUnverified(node_ids=(node,)))
        await submit(scene, "storage1", Delete(segments=in_use(scene)))
        await scene.until_reported("storage1 may have lost fragments")
        with pytest.raises(Refused, match="some data would be unreadable"):
            await scene.command("maintenance_start", node="storage2", duration_s=60)
    await healthy(scene)
    assert scene.counts()[0] == 3 * len(PATHS)
    await scene.command("maintenance_start", node="storage2", duration_s=60)


async def misplaced_fragments_are_not_drained_away(scene: Scene) -> None:
    await write_apart(scene, "/file")
    row = await row_of(scene, "/file")
    segment, machines = bytes.fromhex(row["segment"]), scene.cluster.machines
    (stranger,) = {m.name for m in scene.cluster.storages()} - set(row["belongs_on"])
    await scene.do("job_start", kind="drain", spec={"node": stranger})
    for index, name in enumerate(row["belongs_on"][:2]):
        disk = machines[name].node.service.committers()[0].disk
        entry, payload = disk.read(segment, index, 0, disk.find(segment, index)[1].payload_length)
        sizes = {"segment_length": entry.segment_length, "raw_bytes": 0, "sealed_bytes": 0}
        put = Put(
            segment=segment, index=index, data=2, parity=1, payload=payload, repair=True, **sizes
        )
        await submit(scene, stranger, put)
        await submit(scene, name, Delete(segments=(segment,)))
    row = await row_of(scene, "/file")
    assert (row["survives"], list(row["misplaced"])) == (-1, [stranger])
    await scene.do("job_start", kind="scrub", spec={"deep": True})
    assert await lost_files(scene) == {"/file"}
    assert "but has 2 fragments" in await scene.problems()
    with pytest.raises(Refused, match="still has a fragment"):
        await scene.command("node_remove", node=stranger)
    await scene.do("job_start", kind="drain", spec={"node": stranger})
    await scene.command("node_remove", node=stranger)
    scene.cluster.remove(machines[stranger])
    await healthy(scene)
    await scene.verify()


async def more_nodes_than_parity(scene: Scene) -> None:
    await write_apart(scene, "/small", size=COPIED_BYTES)
    victims = await holders_of(scene, "/small")
    for name in victims:
        scene.cluster.lose(scene.cluster.machines[name])
    await trio.sleep(5)
    for name in victims:
        await scene.command("node_out", node=name)
    await scene.until_reported("data is lost")
    with pytest.raises(Refused):
        await scene.command("node_remove", node=victims[0])
    await scene.command("accept_losses")
    await healthy(scene)
    for name in victims:
        await scene.command("node_remove", node=name)


async def more_parity_counts_once_it_is_written(scene: Scene) -> None:
    await write_apart(scene, *PATHS[:2])
    await scene.command("profile_set", data=1, parity=2)
    status = await scene.cluster.operator.status()
    assert (status.health, status.survives) == ("degraded", 1)
    await healthy(scene)
    assert (await scene.cluster.operator.status()).survives == 2


async def open_findings(scene: Scene) -> list[str]:
    return [row["where"] for row in (await scene.command("findings"))["findings"]]


async def report_damage(scene: Scene, name: str) -> None:
    """Damage every fragment of a node, and have that found but not repaired."""
    machine = scene.cluster.machines[name]
    for _, _, entry in machine.node.service.committers()[0].disk.after(b"", 0, 100):
        machine.disk.flip(f"{entry.log_file:08d}.volume", entry.payload_at + 100)
    await scene.do("job_start", kind="scrub", spec={"repair": False})
    await trio.sleep(2 * examiner.REVIEW_S)
    assert {where.split()[0] for where in await open_findings(scene)} == {name}


async def findings_end_with_their_cause(scene: Scene) -> None:
    await write_apart(scene, "/coded")
    await write_apart(scene, "/small", size=COPIED_BYTES)
    await trio.sleep(2 * examiner.REVIEW_S)
    for cure in ("replace", "out"):
        name = (await holders_of(scene, "/small"))[0]
        with patch.object(findings, "KEPT_MAX", 1 if cure == "replace" else 10):
            await report_damage(scene, name)
        if cure == "replace":
            replace_disks(scene, name)
        else:
            scene.cluster.lose(scene.cluster.machines[name])
            await trio.sleep(5)
            await scene.command("node_out", node=name)
        await trio.sleep(3)
        await healthy(scene)
        await trio.sleep(2 * examiner.REVIEW_S)
        assert (await scene.command("findings"))["overflow"] == 0
        assert (await row_of(scene, "/small"))["survives"] == 1
    await scene.verify()


STORAGE_NODES = {
    findings_end_with_their_cause: 4,
    more_disks_than_parity: 3,
    more_losses_than_findings: 3,
    a_lost_disk_returns: 3,
    one_disk_costs_no_search: 3,
    the_other_copy_is_offline: 3,
    reads_report_what_they_miss: 3,
    a_marked_node_does_not_count: 3,
    misplaced_fragments_are_not_drained_away: 4,
    more_nodes_than_parity: 5,
    more_parity_counts_once_it_is_written: 3,
}
SCENARIOS = {scenario.__name__: scenario for scenario in STORAGE_NODES}
UNJUDGED = (
    findings_end_with_their_cause,
    reads_report_what_they_miss,
    misplaced_fragments_are_not_drained_away,
)
"""The scenarios that remove or damage fragments in a way that no node can notice."""


def run_scenario(name: str, seed: int, *, show: bool) -> None:
    scenario = SCENARIOS[name]

    async def main(clock: Any) -> None:
        shape = Shape(metas=1, shards=1, groups=4, storages=STORAGE_NODES[scenario])
        trace = tracing(clock, show=show)
        scene = Scene(Cluster(seed=f"losses{seed}", shape=shape, clock=clock, trace=trace))
        judge = truth.StatusJudge(scene.cluster)
        async with trio.open_nursery() as nursery:
            await scene.start(nursery)
            if scenario not in UNJUDGED:
                nursery.start_soon(judge.run)
            with trio.fail_after(400):
                await scenario(scene)
            await trio.sleep(2 * truth.POLL_S)
            nursery.cancel_scope.cancel()
        assert not judge.violations, judge.violations

    simulate(main, seed)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--show", action="store_true")
    options = parser.parse_args()
    for chosen in options.names:
        run_scenario(chosen, options.seed, show=options.show)
        print("held:", chosen, flush=True)
