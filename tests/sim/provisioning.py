"""Scenarios for Kubernetes claims: the real controller and root leader, on the simulator.

python -m tests.sim.provisioning [NAME...] [many:COUNT]
"""

from __future__ import annotations

import argparse
import errno
import functools
import itertools
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest
import trio

from cfs.core.api.methods import ROOT_ATTACH
from cfs.core.api.provisioning import Attach
from cfs.core.api.quota import TREE
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError, FsError, Refused
from cfs.core.root import commands, jobs, quotas, snapshots
from cfs.fs.client.files import Files
from cfs.fs.csi import ids, methods
from cfs.fs.csi import messages as m
from cfs.fs.csi.controller import Controller
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.provisioning import copies, grants
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored
from cfs.net.grpc.status import Code, status_of
from cfs.net.tasks import run_all
from tests.sim import run
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.tier_scene import Scene, until

SIZE = 1 << 20
AREA = "/kubernetes/k8s"
SHARED = m.VolumeCapability(
    mount=m.MountVolume(), access_mode=m.AccessMode(m.Mode.MULTI_NODE_MULTI_WRITER)
)
REPEATED = (Code.UNAVAILABLE, Code.ABORTED, Code.DEADLINE_EXCEEDED)


class Kubernetes(Scene):
    """A cluster with a controller, whose calls are repeated as the sidecars do."""

    provisioner = "k8s"

    async def start(self, nursery: trio.Nursery) -> None:
        await super().start(nursery)
        server, started = self.cluster.root_server(), trio.Event()
        grant = grants.Grant(name=self.provisioner, volumes={"default": 0}, serial=0)
        await Stored(grants.GRANTS, server.replica, server.vault).update(lambda _: [grant])
        machine = self.cluster.machine("provisioner", self.provisioner)
        self.cluster.enrol(machine)

        async def main(_machine: Any, life: Any) -> None:
            self.process = life.process(machine, "process.Process")
            started.set()
            await self.process.pool.run()

        await machine.start(nursery, main)
        await started.wait()
        await trio.sleep(0.1)
        self.handlers = Controller(self).handlers

    async def call(self, method: Any, request: Any) -> Any:
        """Stand in for the controller's `Link`."""
        return await self.process.leader.call(method, request, timeout_s=60, attempt_s=30)

    async def csi(self, method: Any, *fields: Any, **named: Any) -> Any:
        while True:
            try:
                return await self.handlers[method.path][1](method.request(*fields, **named))
            except CfsError as error:
                if status_of(error) not in REPEATED:
                    raise
            await trio.sleep(1)

    async def create(self, name: str, source: str = "", **parameters: str) -> str:
        content = None
        if "@" in source:
            content = m.VolumeContentSource(snapshot=m.SnapshotSource(source))
        elif source:
            content = m.VolumeContentSource(volume=m.VolumeSource(source))
        size = m.CapacityRange(SIZE)
        reply = await self.csi(methods.CREATE_VOLUME, name, size, (SHARED,), parameters, content)
        return reply.volume.volume_id

    async def snapshot(self, source: str, name: str, *, wait: bool = True) -> m.Snapshot:
        while True:
            snapshot = (await self.csi(methods.CREATE_SNAPSHOT, source, name)).snapshot
            if snapshot.ready_to_use or not wait:
                return snapshot

    async def populate(self, volume: str, count: int = 3) -> list[str]:
        paths = [f"{ids.parse_volume(volume).path}/d{n % 2}/f{n}" for n in range(count)]
        await self.write(*paths, size=3000)
        return paths

    async def compare(self, paths: list[str], original: str, copy: str) -> None:
        """Check that a copy has the files of the original, and nothing else."""
        old, new = (ids.parse_volume(volume).path for volume in (original, copy))

        async def work(files: Any) -> None:
            listed = [
                f"{old}/{directory.name.decode()}/{file.name.decode()}"
                for directory in await files.list_directory(new)
                for file in await files.list_directory(f"{new}/{directory.name.decode()}")
            ]
            assert sorted(listed) == sorted(paths)
            for path in paths:
                assert await files.read_file(path.replace(old, new)) == self.files[path]

        await self.client(work)

    async def check_limit(self, volume: str, size: int = SIZE) -> None:
        async def work(files: Any) -> None:
            top = await files.walk(ids.parse_volume(volume).path)
            assert (await files.statfs(top.ino)).capacity == size
            handle, _ = await files.create_file(top.ino, b"probe", 0o600, 1)
            with pytest.raises(FsError) as refused:
                await files.write(handle, size, b"x")
            assert refused.value.errno == errno.EDQUOT
            await files.release(handle)
            await files.unlink(top.ino, b"probe")

        await self.client(work)

    async def delete_all(self) -> None:
        """Delete every claim and snapshot, and check that nothing at all is left of them."""
        for entry in (await self.csi(methods.LIST_VOLUMES)).entries:
            await self.csi(methods.DELETE_VOLUME, entry.volume.volume_id)
        for entry in (await self.csi(methods.LIST_SNAPSHOTS)).entries:
            await self.csi(methods.DELETE_SNAPSHOT, entry.snapshot.snapshot_id)
        await self.check_empty()

    async def check_empty(self) -> None:
        async def work(files: Any) -> None:
            for directory in await files.list_directory(AREA):
                with trio.fail_after(600):
                    while await files.list_directory(f"{AREA}/{directory.name.decode()}"):  # noqa: ASYNC110
                        await trio.sleep(2)

        await self.client(work)
        await until(lambda: self.cluster.root() and not self.unfinished())
        await until(lambda: not snapshots.read_snapshots(self.cluster.root().state, local=True))
        assert quotas.read_all(self.cluster.root().state) == []
        self.files.clear()

    def unfinished(self) -> list[Any]:
        records = jobs.read_jobs(self.cluster.root().state)
        return [job for job in records if job.kind.startswith("claim") and not jobs.is_over(job)]


async def life_cycle(scene: Kubernetes, suffix: str = "") -> None:
    """A claim is filled, expanded, snapshotted and restored, and then everything is deleted."""
    volume = await scene.create(f"a{suffix}")
    await scene.check_limit(volume)
    paths = await scene.populate(volume)
    snapshot = await scene.snapshot(volume, f"s{suffix}")
    await scene.csi(methods.CONTROLLER_EXPAND_VOLUME, volume, m.CapacityRange(2 * SIZE))
    await scene.check_limit(volume, 2 * SIZE)
    restored = await scene.create(f"b{suffix}", snapshot.snapshot_id)
    await scene.compare(paths, volume, restored)
    await scene.check_limit(restored)
    await scene.delete_all()


async def leader_dies(scene: Kubernetes, every: int = 7, start: int = 0) -> None:
    """The root leader loses power at every `every`th durable step of that life cycle."""
    cluster, count, deaths = scene.cluster, [start], [0]

    def deadly(step: Callable[..., Awaitable[Any]], is_ours: Callable[..., bool]) -> Any:
        @functools.wraps(step)
        async def wrapped(*arguments: Any, **named: Any) -> Any:
            result = await step(*arguments, **named)
            count[0] += is_ours(*arguments)
            everyone_up = all(machine.node for machine in cluster.metas())
            if count[0] >= every and everyone_up and (server := cluster.root_server()):
                count[0] = -(deaths[0] % 5)  # so that the same step is not hit again and again
                deaths[0] += 1
                next(x for x in cluster.metas() if x.node.root_server is server).cut_power(None)
                await trio.lowlevel.checkpoint()
            return result

        return wrapped

    steps = ("PutQuota", "ForgetQuota", "StartJob", "SettleSnapshot", "DeleteSnapshot", "Audit")
    with (
        patch.object(
            RootReplica,
            "propose",
            deadly(RootReplica.propose, lambda _, c: type(c).__name__ in steps),
        ),
        patch.object(Files, "sync", deadly(Files.sync, lambda _: True)),
    ):
        await life_cycle(scene)
    assert deaths[0] >= 3, deaths
    print(f"{deaths[0]} leaders died")
    await cluster.wait_healthy(120)


async def controller_dies(scene: Kubernetes, step_ms: int = 3) -> None:
    """Each call of that life cycle is abandoned again and again, each time a little later."""
    call, abandoned = scene.call, [0]

    async def impatient(method: Any, request: Any) -> Any:
        for attempt in itertools.count(1):
            with trio.move_on_after(attempt * step_ms / 1000):
                return await call(method, request)
            abandoned[0] += 1
        raise AssertionError

    with patch.object(scene, "call", impatient):
        await life_cycle(scene)
    assert abandoned[0] > 10, abandoned
    print(f"{abandoned[0]} calls were abandoned")


async def races(scene: Kubernetes) -> None:
    """Creations, copies and deletions of a few names race; a copy is complete or absent."""
    rng, volume = random.Random(1), await scene.create("source")
    paths = await scene.populate(volume)

    async def act(number: int) -> None:
        await trio.sleep(rng.random() * 3)
        name = f"c{number % 3}"
        if number % 4:
            assert await scene.create(name, volume) == f"default:k8s/{name}"
        else:
            await scene.csi(methods.DELETE_VOLUME, f"default:k8s/{name}")

    await run_all(act, range(16))
    listed = [e.volume.volume_id for e in (await scene.csi(methods.LIST_VOLUMES)).entries]
    assert len(listed) > 1
    for copy in listed:
        await scene.compare(paths, volume, copy)
        await scene.check_limit(copy)
    await scene.delete_all()


async def slow_copies(scene: Kubernetes) -> None:
    """A snapshot shows the time of its cut, and is not ready or usable until it is complete."""
    volume, held = await scene.create("a"), trio.Event()
    paths, copy_to_the_end = await scene.populate(volume), copies.copy_to_the_end

    async def slowly(*arguments: Any) -> None:
        await held.wait()
        await copy_to_the_end(*arguments)

    with patch.object(copies, "copy_to_the_end", slowly):
        first, lost, unwanted = [await scene.snapshot(volume, n, wait=False) for n in "stu"]
        assert not first.ready_to_use
        with trio.move_on_after(10) as restore:
            await scene.create("b", first.snapshot_id)
        assert restore.cancelled_caught
        await scene.write(f"{ids.parse_volume(volume).path}/d0/later", size=10)
        await scene.csi(methods.DELETE_SNAPSHOT, unwanted.snapshot_id)
        await scene.command("job_control", id=scene.unfinished()[1].number, action="cancel")
        with pytest.raises(Refused, match="point in time is gone"):
            await scene.snapshot(volume, "t")
        await scene.csi(methods.DELETE_VOLUME, volume)
        await trio.sleep(20)
        held.set()
        assert (await scene.snapshot(volume, "s")).creation_time == first.creation_time
    await scene.compare(paths, volume, await scene.create("b", first.snapshot_id))
    listed = (await scene.csi(methods.LIST_SNAPSHOTS, source_volume_id=volume)).entries
    assert {e.snapshot for e in listed if not e.snapshot.ready_to_use} == {lost}
    await scene.delete_all()


async def source_deleted(scene: Kubernetes) -> None:
    """A source that is deleted just before the cut fails the copy, which leaves nothing."""
    volume, take = await scene.create("a"), Snapshots.take
    await scene.populate(volume)

    async def late(*arguments: Any, **named: Any) -> Any:
        await scene.csi(methods.DELETE_VOLUME, volume)
        return await take(*arguments, **named)

    with patch.object(Snapshots, "take", late), pytest.raises(Refused, match="deleted before"):
        await scene.create("b", volume)
    await scene.check_empty()


async def protected_files(scene: Kubernetes) -> None:
    """Deletion removes flagged files, annexes and deep trees, and waits for a legal hold."""
    held, other = await scene.create("held"), await scene.create("other")
    (locked, *_), (flagged, *_) = await scene.populate(held), await scene.populate(other, 300)
    inos = {}

    async def protect(files: Any) -> None:
        inos["locked"] = (await files.walk(locked)).ino
        await files.retention.set(inos["locked"], legal_hold=True)
        top = await files.walk(ids.parse_volume(other).path)
        await files.make_directories(ids.parse_volume(other).path + "/x" * 300)
        files.annexes.privileged = True
        await files.mknod((await files.annexes.make(top.ino)).ino, b"part", 0o600)
        await files.retention.set_flags((await files.walk(flagged)).ino, immutable=True)
        await files.retention.set_flags(top.ino, append_only=True)

    async def release(files: Any) -> None:
        assert len(await files.list_directory(f"{AREA}/deleted")) == 1
        await files.retention.set(inos["locked"], legal_hold=False)

    await scene.client(protect)
    for volume in (held, other):
        await scene.csi(methods.DELETE_VOLUME, volume)
    await scene.until_reported("claim-delete")
    await trio.sleep(10)
    (job,) = scene.unfinished()
    assert "/data/d0/f0" in job.last_error, job
    await scene.client(release)
    await scene.command("job_control", id=job.number, action="resume")
    await scene.check_empty()


async def misplaced(scene: Kubernetes) -> None:
    """A directory that a user could have prepared is refused, as is a quota above the claims."""

    async def prepare(files: Any) -> None:
        await files.symlink(1, b"kubernetes", b"/")

    await scene.client(prepare)
    with pytest.raises(Refused, match="only root can change"):
        await scene.create("a")
    await scene.client(lambda files: files.unlink(1, b"kubernetes"))
    await scene.client(lambda files: files.make_directories("/kubernetes"))
    top = (await scene.command("explain", path="/kubernetes"))["ino"]
    await scene.cluster.operator.follow(
        (await scene.command("quota_set", kind=TREE, id=top, name="/kubernetes", bytes=SIZE))["job"]
    )
    with pytest.raises(Refused, match="do not nest"):
        await scene.create("a")
    await scene.cluster.operator.follow(
        (await scene.command("quota_remove", kind=TREE, id=top))["job"]
    )
    await scene.check_empty()


async def many(scene: Kubernetes, count: int = 20) -> None:
    """Claims that are created together pause no writer, and a busy client learns each limit."""
    volumes: list[str] = []

    async def work(files: Any) -> None:
        async def create(number: int) -> None:
            volumes.append(volume := await scene.create(f"pvc-{number}"))
            top = await files.walk(ids.parse_volume(volume).path)
            handle, _ = await files.create_file(top.ino, b"f", 0o600, 1)
            with pytest.raises(FsError, match="quota"):
                await files.write(handle, SIZE, b"x")
            await files.release(handle)

        for first in range(0, count, 500):
            began, numbers = time.process_time(), range(first, min(count, first + 500))
            await run_all(create, numbers, at_once=10)
            spent_ms = 1000 * (time.process_time() - began) / len(numbers)
            print(
                f"claims {first} to {numbers[-1]}: {spent_ms:.0f} ms of CPU time each", flush=True
            )

    with patch.object(scene.cluster.root_server().namespace.quotas, "_hold_still", None):
        await scene.client(work)
    assert len((await scene.command("quota_list"))["quotas"]) == count
    listed = (await scene.csi(methods.LIST_VOLUMES)).entries
    assert sorted(entry.volume.volume_id for entry in listed) == sorted(volumes)
    await scene.delete_all()


class Node:
    """A Kubernetes node: a client with a recorded certificate, which runs until it is killed."""

    def __init__(self, scene: Kubernetes, name: str) -> None:
        self._cluster, self.name = scene.cluster, f"k8s/{name}/default"
        self.machine = scene.cluster.new_client(self.name)
        self.machine.scope = Scope(0, tenant=True)

    async def start(self) -> Node:
        ready, machine = trio.Event(), self.machine
        issue = commands.IssueCertificate(
            serial=machine.serial,
            role="client",
            name=self.name,
            node_id=0,
            expires_ms=1 << 50,
            now_ms=1,
            scope=machine.scope,
        )
        await self._cluster.operate(issue, lambda: self._certificate() and 0)

        async def live(files: Any, life: Any) -> None:
            self._leader = life.node.process.leader
            await files.getattr(1)
            ready.set()
            await trio.sleep_forever()

        self._cluster.nursery.start_soon(self._cluster.client, machine, live)
        await ready.wait()
        return self

    async def attach(self, *paths: str) -> dict[str, str]:
        return (await self._leader.call(ROOT_ATTACH, Attach(paths=paths), timeout_s=60)).elsewhere

    def is_revoked(self) -> bool:
        return self._certificate().revoked

    def _certificate(self) -> Any:
        certificates = admission.certificates(self._cluster.root().state)
        return next((c for c in certificates if c.serial == self.machine.serial), None)


async def attachments(scene: Kubernetes) -> None:
    """A directory has one node, which keeps it while idle, and is revoked before it loses it."""
    nodes = [await Node(scene, name).start() for name in "abc"]
    winners: list[Node] = []

    async def race(node: Node) -> None:
        if not await node.attach("/x", f"/{node.name}"):
            winners.append(node)

    await run_all(race, nodes)
    (holder,) = winners
    second, third = (node for node in nodes if node is not holder)
    await trio.sleep(150)
    assert await second.attach("/x") == {"/x": holder.name}
    assert await holder.attach("/y") == {}
    assert await second.attach("/x", "/y") == {"/y": holder.name}

    scene.cluster.lose(holder.machine)
    await trio.sleep(30)
    assert await third.attach("/y") == {"/y": holder.name}
    assert not holder.is_revoked()
    await trio.sleep(45)
    assert await third.attach("/x", "/y") == {"/x": second.name}
    assert [node for node in nodes if node.is_revoked()] == [holder]

    async def intrude(files: Any) -> None:
        with pytest.raises(Refused, match="not a Kubernetes node"):
            await files.client.router.call(
                0, ROOT_ATTACH, Attach(paths=("/z",)), deadline=files.client.deadline()
            )

    await scene.client(intrude)


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (
        life_cycle,
        leader_dies,
        controller_dies,
        races,
        slow_copies,
        source_deleted,
        protected_files,
        misplaced,
        many,
        attachments,
    )
}


def run_scenario(chosen: str, *, show: bool) -> None:
    name, *numbers = chosen.split(":")

    async def main(clock: Any) -> None:
        shape = Shape(metas=3 if name == "leader_dies" else 1, shards=2, groups=4)
        trace = run.tracing(clock, show=show)
        scene = Kubernetes(Cluster(seed=chosen, shape=shape, clock=clock, trace=trace))
        async with trio.open_nursery() as nursery:
            await scene.start(nursery)
            with trio.fail_after(3600):
                await SCENARIOS[name](scene, *map(int, numbers))
                assert (await scene.job("job_start", kind="fsck"))["result"]["findings"] == 0
            assert not scene.cluster.watch.violations
            nursery.cancel_scope.cancel()

    simulate(main, 1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--show", action="store_true")
    arguments = parser.parse_args()
    for each in arguments.names:
        run_scenario(each, show=arguments.show)
        print("held:", each, flush=True)
