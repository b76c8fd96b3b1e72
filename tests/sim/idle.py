"""Scenarios of an idle cluster: `python -m tests.sim.idle [NAME...]`.

Long rests never end by themselves here. So a worker that misses its event fails the scenario,
instead of being a few seconds late.
"""

from __future__ import annotations

import errno
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState
from cfs.core.api.meta import LockKind
from cfs.core.api.scrub import ReportMissing
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO, SEGMENT_ID_BYTES, shard_of
from cfs.core.meta import read
from cfs.core.root import commands
from cfs.core.root.jobs import read_jobs
from cfs.fs.root.cluster import weigher
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.repair_scheduler import STABLE_S
from cfs.net.activity import AWAKE_S, Activity
from tests.sim import healing
from tests.sim.cluster import Shape
from tests.sim.copies import leader_of, record_of, run_scenario
from tests.sim.disks import SimStore
from tests.sim.engine import CURRENT, RunQueue, inside, where
from tests.sim.tier_scene import Scene

GIB = 1 << 30
ONE_MACHINE = healing.shape((GIB,) * 3)
STEPS_PER_S = {"meta": 21, "storage": 23, "client": 9}
"""Just above the present numbers, so that a new poller shows. Without rests they are far higher."""


def rest_endlessly() -> None:
    """Let only events end the rests that are longer than those of the probes."""
    resting = Activity.resting

    def endless(self: Activity, deadline: float) -> Any:
        return resting(self, deadline if deadline <= trio.current_time() + 1.0 else math.inf)

    Activity.resting = endless


@contextmanager
def steps() -> Iterator[list[tuple[Any, str]]]:
    """Record the process and the call stack of each task that becomes runnable."""
    seen, append = [], RunQueue.append

    def record(queue: RunQueue, task: Any) -> None:
        seen.append((task.context.get(CURRENT), where(task)))
        append(queue, task)

    with patch.object(RunQueue, "append", record):
        yield seen


async def become_idle(scene: Scene) -> None:
    """Wait until all nodes have been idle for longer than any worker's interval."""
    nodes = [m.node.process for m in (*scene.cluster.metas(), *scene.cluster.storages()) if m.node]
    with trio.fail_after(200):
        while True:
            counts = [process.activity.count for process in nodes]
            await trio.sleep(AWAKE_S + 6.3)
            if counts == [process.activity.count for process in nodes]:
                return


async def within(seconds: float, condition: Callable[[], object]) -> None:
    assert not condition()
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 - polls the cluster
            await trio.sleep(0.02)


def reported(scene: Scene, name: str) -> Any:
    """Return the last heartbeat that the root leader has of a node."""
    with inside(leader_of(scene.cluster)):
        nodes = scene.cluster.root_server().status.nodes()
    return next(node.heartbeat for node in nodes if node.name == name)


def is_in(scene: Scene, name: str, state: NodeState) -> bool:
    return record_of(scene.cluster, name).node.state == state


def jobs(scene: Scene) -> set[str]:
    return {job.kind for job in read_jobs(scene.cluster.root().state)}


async def few_tasks_wake(scene: Scene) -> None:
    await scene.write("/file")

    async def work(files: Any) -> None:
        await files.read_file("/file")
        await trio.sleep(70)
        await become_idle(scene)
        with steps() as seen:
            await trio.sleep(40)
        rates = Counter(process.role for process, _ in seen if process is not None)
        for role, rate_max in STEPS_PER_S.items():
            tasks = Counter(stack for process, stack in seen if process and process.role == role)
            print(f"{role}: {rates[role] / 40:.1f} steps per second")
            assert 0 < rates[role] / 40 <= rate_max, tasks.most_common(10)

    await scene.client(work)


async def an_entry_wakes_every_worker_of_its_node(scene: Scene) -> None:
    await become_idle(scene)
    with steps() as seen:
        await scene.cluster.operate(commands.Set(name="grace_s", value=700))
        await trio.sleep(0.01)
    modules = {frame.split(":")[0] for _, stack in seen for frame in stack.split(" < ")}
    expected = (
        "members placer processes repair_scheduler weigher slow_disks watcher runner leadership "
        "replica examiner disk_balance copies upgrade quotas master deletion collector replayer "
        "roll_call time_note volume_keys ticks host heartbeat"
    )
    assert not {f"{name}.py" for name in expected.split()} - modules


async def a_dead_node_is_down_in_time(scene: Scene) -> None:
    for phase_s in (0.0, 0.3, 0.6):
        await become_idle(scene)
        await trio.sleep(phase_s)
        (machine := scene.cluster.machines["storage1"]).freeze()
        try:
            await within(3.6, lambda: is_in(scene, "storage1", NodeState.DOWN))
            await trio.sleep(10)
        finally:
            machine.thaw()
        await within(1.1, lambda: is_in(scene, "storage1", NodeState.IN))


async def a_short_stall_takes_no_node_down(scene: Scene) -> None:
    for name, seconds in (("storage1", 1.9), ("meta1", 20.0)) * 3:
        await become_idle(scene)
        epoch, machine = scene.cluster.root()._view.epoch, scene.cluster.machines[name]
        machine.freeze()
        await trio.sleep(seconds)
        machine.thaw()
        await trio.sleep(5)
        assert scene.cluster.root()._view.epoch == epoch


async def a_stalled_leader_extends_the_leases(scene: Scene) -> None:
    machine = scene.cluster.machines["meta1"]
    for _ in range(4):
        await become_idle(scene)
        recalls = machine.node.service.shard_leader(0).recalls
        before = recalls._stopped_s
        machine.freeze()
        await trio.sleep(5)
        machine.thaw()
        await trio.sleep(0.01)
        assert 4.85 <= recalls._stopped_s - before <= 6


async def a_hung_disk_is_reported_in_time(scene: Scene) -> None:
    await become_idle(scene)
    with patch.object(scene.cluster.machines["storage1"], "stalled", new=True):
        await within(6.6, lambda: all(d.slow_ms for d in reported(scene, "storage1").store.disks))
        await within(5.6, lambda: all(d.hung for d in reported(scene, "storage1").store.disks))
    await within(1.6, lambda: not any(d.hung for d in reported(scene, "storage1").store.disks))
    await scene.cluster.wait_healthy(120)


async def a_dead_disk_is_reported_and_repaired_in_time(scene: Scene) -> None:
    await scene.cluster.operate(commands.Set(name="grace_s", value=20))
    await scene.write("/file")
    await become_idle(scene)
    healing.kill_disk(scene, "storage1", 1)
    await within(1.1, lambda: len(reported(scene, "storage1").store.usable_disks) == 2)
    await within(20.6, lambda: "repair" in jobs(scene))


async def a_full_metadata_disk_is_reported_in_time(scene: Scene) -> None:
    await become_idle(scene)
    with patch.object(SimStore, "is_low", lambda _self: True):
        await within(1.1, lambda: reported(scene, "meta1").full)
    await within(1.1, lambda: not reported(scene, "meta1").full)


async def a_grown_disk_changes_the_weight(scene: Scene) -> None:
    await scene.write("/file")
    await become_idle(scene)
    weighed = record_of(scene.cluster, "storage1").node.weighed
    scene.cluster.machines["storage1"].disk.capacity *= 4
    await within(
        weigher.SETTLED_S + 2,
        lambda: record_of(scene.cluster, "storage1").node.weighed != weighed,
    )


async def reencoding_waits_for_its_time_and_no_longer(scene: Scene) -> None:
    await scene.write("/file")
    await become_idle(scene)
    before = len(read_jobs(scene.cluster.root().state))
    await scene.cluster.operate(commands.MarkDegraded())
    await trio.sleep(STABLE_S - 0.5)
    await within(1.6, lambda: len(read_jobs(scene.cluster.root().state)) > before)


async def a_reported_segment_is_examined(scene: Scene) -> None:
    await become_idle(scene)
    request, examined = ReportMissing(segment=bytes(SEGMENT_ID_BYTES)), []

    async def garbage(_self: Any, segments: list[bytes]) -> set[bytes]:
        examined.extend(segments)
        return set(segments)

    with patch.object(Fragments, "garbage", garbage):
        await scene.cluster.operator.call("root.missing", request)
        await trio.sleep(0.1)
    assert examined == [request.segment]


async def a_lone_leader_takes_in_peers(scene: Scene) -> None:
    await become_idle(scene)
    groups = scene.cluster.machines["meta1"].node.host.groups.values()
    for name in ("meta2", "meta3"):
        await scene.cluster.admit("meta", name)
    await within(10, lambda: all(len(group.config.voters) == 3 for group in groups))
    await become_idle(scene)
    leader = leader_of(scene.cluster)
    await scene.command("maintenance_start", node=leader.name, duration_s=60)
    await within(12, lambda: not any(g.is_leader for g in leader.node.host.groups.values()))
    await trio.sleep(62)
    assert not (await scene.command("maintenance_list"))["windows"]


async def the_shards_follow_the_feature_level(scene: Scene) -> None:
    await become_idle(scene)
    groups = scene.cluster.machines["meta1"].node.host.groups.values()
    await scene.command("upgrade_finish")
    await trio.sleep(1.1)
    assert {group.level for group in groups} == {levels.newest()}


async def a_client_writes_back_and_journals_are_dropped(scene: Scene) -> None:
    group = scene.cluster.machines["meta1"].node.host.groups[1]

    async def work(files: Any) -> None:
        fh, attr = await files.create_file(ROOT_INO, b"log", 0o644, os.O_RDWR)
        await files.fsync(fh)
        await become_idle(scene)
        await files.write(fh, 0, b"x" * 100)
        await within(1.6, lambda: read.attr(group.state, attr.ino).size == 100)
        for offset in range(100, 400, 100):
            await files.write(fh, offset, b"y" * 100)
            await files.fsync(fh)
        assert not group.journals.is_empty
        await become_idle(scene)
        assert group.journals.is_empty
        await files.release(fh)
        await become_idle(scene)
        assert read.write_lease(group.state, attr.ino) is None

    await scene.client(work)


async def a_deadlock_across_shards_is_refused(scene: Scene) -> None:
    inos: dict[int, int] = {}
    refused: list[int] = []

    async def create(files: Any) -> None:
        for number in range(20):
            await files.make_directories(f"/d{number}")
            ino = (await files.write_file(f"/d{number}/f", b"", sync=True)).ino
            inos.setdefault(shard_of(ino), ino)

    async def lock(files: Any, first: int, second: int) -> None:
        await files.setlk(first, 1, 0, 9, LockKind.WRITE, 1, wait=False)
        await trio.sleep(40)
        try:
            await files.setlk(second, 1, 0, 9, LockKind.WRITE, 1, wait=True)
        except FsError as error:
            refused.append(error.errno)

    await scene.client(create)
    one, other = inos.values()
    with trio.fail_after(46):
        async with trio.open_nursery() as clients:
            clients.start_soon(scene.client, lambda files: lock(files, one, other))
            clients.start_soon(scene.client, lambda files: lock(files, other, one))
    assert refused == [errno.EDEADLK]


SHAPES: dict[Any, Shape] = {
    few_tasks_wake: ONE_MACHINE,
    an_entry_wakes_every_worker_of_its_node: ONE_MACHINE,
    a_dead_node_is_down_in_time: ONE_MACHINE,
    a_short_stall_takes_no_node_down: ONE_MACHINE,
    a_stalled_leader_extends_the_leases: ONE_MACHINE,
    a_hung_disk_is_reported_in_time: ONE_MACHINE,
    a_dead_disk_is_reported_and_repaired_in_time: ONE_MACHINE,
    a_full_metadata_disk_is_reported_in_time: ONE_MACHINE,
    a_grown_disk_changes_the_weight: ONE_MACHINE,
    reencoding_waits_for_its_time_and_no_longer: ONE_MACHINE,
    a_reported_segment_is_examined: ONE_MACHINE,
    a_lone_leader_takes_in_peers: ONE_MACHINE,
    the_shards_follow_the_feature_level: Shape(metas=1, level=levels.newest() - 1),
    a_client_writes_back_and_journals_are_dropped: ONE_MACHINE,
    a_deadlock_across_shards_is_refused: Shape(metas=1),
}
SCENARIOS = {scenario.__name__: scenario for scenario in SHAPES}

if __name__ == "__main__":
    rest_endlessly()
    for name in sys.argv[1:] or SCENARIOS:
        run_scenario(SCENARIOS[name], SHAPES[SCENARIOS[name]], show=False)
        print("held:", name, flush=True)
