"""Scenarios of reverted, copied and removed machines: `python -m tests.sim.copies [NAME...]`."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import AsyncIterator, Iterator
from functools import partialmethod
from types import SimpleNamespace
from typing import Any
from unittest import mock

import trio

from cfs.core.api.methods import ROOT_HEARTBEAT
from cfs.core.api.root import GetStatus
from cfs.core.root import events, findings, incarnations, jobs, records, restore_hold
from cfs.fs.membership.heartbeat import HeartbeatSender
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.state.state import State
from cfs.fs.recovery.quorum import Survivor
from tests.sim import truth
from tests.sim.cluster import Cluster, Shape
from tests.sim.disks import SimStore
from tests.sim.engine import simulate
from tests.sim.images import Image
from tests.sim.machine import Machine
from tests.sim.run import tracing
from tests.sim.tier_scene import Scene, until


@contextlib.asynccontextmanager
async def stopped(cluster: Cluster, *machines: Machine) -> AsyncIterator[None]:
    """Keep machines down during a block, and wait until they run again."""
    for machine in machines:
        cluster.held_down.add(machine.name)
        machine.kill()
    yield
    cluster.held_down -= {machine.name for machine in machines}
    await until(lambda: all(machine.node for machine in machines))


def record_of(cluster: Cluster, name: str) -> Any:
    return next(record for record in cluster.root().nodes() if record.node.name == name)


def leader_of(cluster: Cluster) -> Machine:
    return next(m for m in cluster.metas() if m.node and m.node.root_server.replica.leads)


def reverts(cluster: Cluster) -> list[str]:
    """Return the names of the nodes that were seen to go back in time, once for each time."""
    logged = events.read_events(cluster.root().state, 0, 1000)
    return [event.arguments[0] for event in logged if event.code == "gone_back"]


def suspicions(cluster: Cluster, name: str) -> int:
    return reverts(cluster).count(name) if cluster.root() else 0


async def assert_repaired(scene: Scene, name: str, *, times: int) -> None:
    """Check that a node was suspected so often, and that it can stand in for another again."""
    cluster = scene.cluster
    await until(lambda: suspicions(cluster, name) >= times, 20)
    await cluster.wait_healthy(120)
    assert suspicions(cluster, name) == times
    other = next(machine for machine in cluster.storages() if machine.name != name)
    async with stopped(cluster, other):
        await scene.verify()
    await cluster.wait_healthy(120)


# --- reverts


async def restarts_are_no_reverts(scene: Scene) -> None:
    cluster, machine = scene.cluster, scene.cluster.machines["storage1"]
    for number, end in enumerate((machine.kill, lambda: machine.cut_power(machine.rng))):
        await scene.write(f"/file{number}")
        end()
        leader_of(cluster).kill()
        await trio.sleep(5.0)
        await cluster.wait_healthy(60)
    assert all(record.suspected == record.precaution for record in cluster.root().nodes())
    assert not reverts(cluster)
    assert not restore_hold.is_held(cluster.root().state)


async def storage_reverted(scene: Scene) -> None:
    """The snapshot is of a running node, which is reverted right after a burst of writes."""
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    await scene.write("/old")
    await trio.sleep(2.0)
    image = Image(machine)
    await scene.write("/new")
    async with stopped(cluster, machine):
        image.restore(machine)
    await assert_repaired(scene, "storage3", times=1)
    assert reverts(cluster) == ["storage3"]


async def disk_reverted_under_a_new_leader(scene: Scene) -> None:
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    image = Image(machine)
    await scene.write("/new")
    await trio.sleep(2.0)
    async with stopped(cluster, machine, leader_of(cluster)):
        image.restore_disk(machine)
    await assert_repaired(scene, "storage3", times=1)


@contextlib.contextmanager
def heartbeats_delayed(machine: Machine) -> Iterator[None]:
    """Keep a node's heartbeats from leaving, as a busy machine does for a second or two."""
    leader = machine.node.process.leader
    call = leader.call

    async def delayed(method: Any, *arguments: Any, **options: Any) -> Any:
        if method.name == ROOT_HEARTBEAT.name:
            await trio.sleep_forever()
        return await call(method, *arguments, **options)

    with mock.patch.object(leader, "call", delayed):
        yield


async def disk_reverted_before_a_heartbeat(scene: Scene) -> None:
    """The root leader never learns how far the disk had got."""
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    await scene.write("/old")
    await trio.sleep(2.0)
    image = Image(machine)
    with heartbeats_delayed(machine):
        await scene.write(*(f"/new{number}" for number in range(10)))
    assert len(truth.holdings(machine)) > 1
    await revert_and_check(scene, machine, image)
    assert record_of(cluster, "storage3").precaution == 1


async def shut_down(cluster: Cluster, machine: Machine) -> None:
    """End a node as SIGTERM does, and keep it down."""
    cluster.held_down.add(machine.name)
    machine.life.scope.cancel()
    await machine.life.ended.wait()


async def clean_stops_need_no_comparison(scene: Scene) -> None:
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    for number in range(2):
        with heartbeats_delayed(machine):
            await scene.write(f"/file{number}")
        await shut_down(cluster, machine)
        async with stopped(cluster, machine, leader_of(cluster)):
            pass
        await until(lambda: machine.node._heartbeat.was_answered)
        await cluster.wait_healthy(60)
    assert not any(record.suspected for record in cluster.root().nodes())


async def closed_disk_reverted_before_a_heartbeat(scene: Scene) -> None:
    """The copy is of a stopped node, and the root leader never hears of its next run."""
    cluster, machine = scene.cluster, scene.cluster.machines["storage3"]
    await scene.write("/old")
    await shut_down(cluster, machine)
    image = Image(machine)
    with mock.patch.object(HeartbeatSender, "make", partialmethod(silence, machine)):
        cluster.held_down.clear()
        await until(lambda: machine.node and machine.node.service._committers)
        await scene.write("/new1", "/new2")
        held = set(truth.holdings(machine))
    async with stopped(cluster, machine):
        image.restore_disk(machine)
    await cluster.wait_healthy(120)
    assert set(truth.holdings(machine)) >= held


def silence(sender: HeartbeatSender, machine: Machine, make: Any = HeartbeatSender.make) -> Any:
    """Build a heartbeat, unless it is that of this machine."""
    if sender._node_id == machine.home.membership().node_id:
        raise OSError("the heartbeat is lost")
    return make(sender)


async def power_failure_is_no_loss(scene: Scene) -> None:
    """Every node is compared, but not before the last one is back, and no loss is reported."""
    cluster = scene.cluster
    await scene.write("/file")
    *early, late = cluster.storages()
    async with stopped(cluster, late):
        for machine in (*early, *cluster.metas()):
            machine.cut_power(machine.rng)
        await scene.until_reported("were not shut down cleanly")
        await trio.sleep(30.0)
        assert not [job for job in jobs.read_jobs(cluster.root().state) if job.kind == "repair"]
        assert "data_unreadable" not in (await cluster.operator.status()).problem_kinds
    await until(lambda: all(record_of(cluster, m.name).verified for m in cluster.storages()), 30)
    await cluster.wait_healthy(60)
    assert not findings.read_findings(cluster.root().state)


async def one_of_three_disks_reverted(scene: Scene) -> None:
    """On one machine, the other disks make up for it, so nothing is called unreadable."""
    cluster, machine = scene.cluster, scene.cluster.machines["storage1"]
    image = Image(machine)
    await scene.write("/new1", "/new2", "/new3")
    await trio.sleep(2.0)
    await revert_and_check(scene, machine, image)
    assert reverts(cluster) == ["storage1"]


async def comparison_yields_to_an_outage(scene: Scene) -> None:
    """A precaution that needs a node which has gone down ends, and is repeated later."""
    cluster = scene.cluster
    crashed, other, _ = cluster.storages()

    def repairs() -> list[Any]:
        return [job for job in jobs.read_jobs(cluster.root().state) if job.kind == "repair"]

    await scene.write("/file")
    async with stopped(cluster, crashed):
        pass
    with trio.fail_after(20):
        while not repairs():  # noqa: ASYNC110 - polls the cluster
            await trio.sleep(0.001)
    async with stopped(cluster, other):
        await trio.sleep(60.0)
        assert [job.result.get("postponed_for") for job in repairs()] == [other.name]
        assert record_of(cluster, crashed.name).is_unconfirmed
    await cluster.wait_healthy(30)


async def revert_and_check(scene: Scene, machine: Machine, image: Image) -> None:
    """Put a disk back, and check that it has all its fragments once the health is `ok`."""
    cluster, held = scene.cluster, fragments_on(machine)
    async with stopped(cluster, machine):
        image.restore_disk(machine)
    await until(lambda: machine.node._heartbeat.was_answered)
    while (status := await cluster.operator.status()).health != "ok":
        assert (status.survives, status.disks_survive or 0) == (0, 0), status.problems
        await trio.sleep(0.1)
    assert fragments_on(machine) >= held


def fragments_on(machine: Machine) -> set[tuple[bytes, int]]:
    return {(name, index) for name, rows in truth.holdings(machine).items() for index, _ in rows}


async def metadata_reverted(scene: Scene) -> None:
    """A reverted follower of idle groups catches up, and its vote does not count meanwhile."""
    cluster = scene.cluster
    machine = min(
        cluster.metas(), key=lambda m: sum(g.is_leader for g in m.node.host.groups.values())
    )
    image = Image(machine)
    await scene.write("/new")
    await trio.sleep(2.0)
    async with stopped(cluster, machine):
        image.restore(machine)
    await until(lambda: machine.node.host.groups[1].doubtful, 5)
    await cluster.wait_healthy(60)
    await until(lambda: not machine.node.host.groups[1].doubtful)


async def metadata_majority_reverted(scene: Scene) -> None:
    """Two reverted nodes do not outvote the one that has the newer entries, even if it is slow."""
    cluster = scene.cluster
    intact, *reverted = cluster.metas()
    images = [Image(machine) for machine in reverted]
    await scene.write("/new")
    await trio.sleep(2.0)
    async with stopped(cluster, *reverted):
        await trio.sleep(5.0)
        for image, machine in zip(images, reverted, strict=True):
            image.restore(machine)
    await trio.sleep(0.5)
    intact.freeze()
    await trio.sleep(10.0)
    assert cluster.root() is None
    intact.thaw()
    await cluster.wait_healthy(60)


async def all_metadata_reverted(scene: Scene) -> None:
    """Only the storage nodes remember the later state. The cluster goes on as after a restore."""
    cluster = scene.cluster
    await scene.write("/old")
    key = await scene.command("s3_key_create", user="ann", uid=7, gid=7)
    await trio.sleep(2.0)
    metas = cluster.metas()
    images = [Image(machine) for machine in metas]
    await scene.write("/lost")
    await trio.sleep(2.0)
    issued = records.get_counters(cluster.root().state).next_session
    async with stopped(cluster, *metas):
        for image, machine in zip(images, metas, strict=True):
            image.restore(machine)
        cluster.watch.forget_history()
    del scene.files["/lost"]
    await scene.until_reported("the metadata was restored")
    await scene.until_reported(f"S3 key {key['access']}")
    assert records.get_counters(cluster.root().state).next_session > issued
    await scene.write("/new")
    await scene.command("restore_release")
    await cluster.wait_healthy(120)
    assert not restore_hold.is_held(cluster.root().state)


# --- copies


async def copies_are_refused(scene: Scene) -> None:
    cluster = scene.cluster
    for original in (cluster.machines["storage3"], leader_of(cluster)):
        copy = Image(original).clone(cluster, f"copy-of-{original.name}")
        await cluster.start_outsider(copy)
        await scene.write(f"/beside-{original.name}")
        await until(lambda copy=copy: copy.excluded, 10)
        await scene.until_reported(f"identity of {original.name} was refused (address {copy.name}")
        async with stopped(cluster, original):  # the copy does not use this chance
            await cluster.start_outsider(copy)
            await trio.sleep(5.0)
            assert "to start it nevertheless" in copy.failures[-1]
        await cluster.wait_healthy(60)
        assert record_of(cluster, original.name).node.host == original.name
    assert suspicions(cluster, "storage3") == 0


async def original_returns(scene: Scene) -> None:
    """A copy has replaced a stopped node. The original gets its address back, and is repaired."""
    cluster, original = scene.cluster, scene.cluster.machines["storage3"]
    copy = Image(original).clone(cluster, "copy")
    await scene.write("/only-on-original1", "/only-on-original2", "/only-on-original3")
    async with stopped(cluster, original):
        await cluster.start_outsider(copy)
        await until(lambda: record_of(cluster, "storage3").node.host == "copy")
        await until(lambda: record_of(cluster, "storage3").verified == 1)
        await scene.write("/only-on-copy")
        await trio.sleep(1.0)
        copy.kill()
    await until(lambda: record_of(cluster, "storage3").node.host == "storage3")
    await assert_repaired(scene, "storage3", times=2)
    node_id = record_of(cluster, "storage3").node.node_id
    assert incarnations.read(cluster.root().state, node_id).address[0] == "storage3"


# --- removed nodes


async def recover(cluster: Cluster) -> tuple[Machine, list[Machine]]:
    """Lose two metadata nodes, and emulate `cfs node recover-meta` on the third."""
    *lost, survivor = cluster.metas()
    await trio.sleep(2.0)
    for machine in lost:
        cluster.lose(machine)
    async with stopped(cluster, survivor):
        state = State(SimStore(survivor.pairs, SimpleNamespace(alive=True)))
        node_id = survivor.home.membership().node_id
        Survivor({node_id: (Wal(survivor.disk), state)}, {}).make_sole_voter()
    await until(cluster.root)
    await until(lambda: all(m.node.process.view.map.revoked for m in cluster.storages()))
    return survivor, lost


def has_leader(machines: list[Machine]) -> bool:
    return any(g.is_leader for m in machines if m.node for g in m.node.host.groups.values())


async def removed_nodes_reach_only_storage(scene: Scene) -> None:
    cluster = scene.cluster
    key = await scene.command("s3_key_create", user="ann", uid=7, gid=7)
    survivor, lost = await recover(cluster)
    await scene.until_reported(f"S3 key {key['access']}")
    async with stopped(cluster, survivor, *cluster.storages()[1:]):
        for machine in lost:
            await cluster.start_outsider(machine)
        for _ in range(100):
            assert not has_leader(lost)
            await trio.sleep(0.1)
        assert all("according to storage1" in machine.failures[-1] for machine in lost)


async def removed_nodes_learn_it_later(scene: Scene) -> None:
    """Removed nodes that had elected a leader in isolation end once a real member answers."""
    cluster = scene.cluster
    survivor, lost = await recover(cluster)
    async with stopped(cluster, survivor, *cluster.storages()):
        for machine in lost:
            await cluster.start_outsider(machine)
        await until(lambda: has_leader(lost))
        await trio.sleep(10.0)
    await until(lambda: all(machine.excluded for machine in lost), 10)
    await scene.write("/after")
    status = await cluster.operator.call("root.status", GetStatus())
    assert [node.name for node in status.nodes if node.role == "meta"] == [survivor.name]


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (
        restarts_are_no_reverts,
        storage_reverted,
        disk_reverted_under_a_new_leader,
        disk_reverted_before_a_heartbeat,
        one_of_three_disks_reverted,
        clean_stops_need_no_comparison,
        closed_disk_reverted_before_a_heartbeat,
        power_failure_is_no_loss,
        comparison_yields_to_an_outage,
        metadata_reverted,
        metadata_majority_reverted,
        all_metadata_reverted,
        copies_are_refused,
        original_returns,
        removed_nodes_reach_only_storage,
        removed_nodes_learn_it_later,
    )
}
SHAPES = {
    one_of_three_disks_reverted: Shape(
        metas=1, shards=1, groups=2, storages=1, disks=((1 << 30,) * 3,)
    )
}


def run_scenario(scenario: Any, shape: Shape, *, show: bool) -> None:
    """Run a scenario on a new cluster at the newest feature level, then read all its files."""

    async def main(clock: Any) -> None:
        trace = tracing(clock, show=show)
        scene = Scene(Cluster(seed=scenario.__name__, shape=shape, clock=clock, trace=trace))
        async with trio.open_nursery() as nursery:
            with trio.fail_after(900):
                await scene.start(nursery)
                await trio.sleep(6.0)  # the disks begin their histories
                await scenario(scene)
                await scene.verify()
            assert not scene.cluster.watch.violations, scene.cluster.watch.violations
            nursery.cancel_scope.cancel()

    simulate(main, 1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--show", action="store_true")
    arguments = parser.parse_args()
    for name in arguments.names:
        shape = SHAPES.get(SCENARIOS[name], Shape(shards=1, groups=2))
        run_scenario(SCENARIOS[name], shape, show=arguments.show)
        print("held:", name, flush=True)
