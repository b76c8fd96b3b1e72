"""Simulates the addition of shards and automatic spreading.

    python -m tests.sim.shard_growth [NAME | faults:SEED | sites:SEED]...

A name is a scenario with assertions of its own. `faults` and `sites` are the ordinary simulations
of one and two sites, with all their checks, during which the cluster grows.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import errno
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest
import trio

from cfs.core.api.meta import Rmdir
from cfs.core.api.quota import TREE
from cfs.core.errors import CfsError, FsError, Refused, suppress_errno
from cfs.core.ids import ROOT_INO, shard_of
from cfs.core.meta import read, spreading
from cfs.core.root import rounds
from cfs.core.root.records import Phase
from cfs.fs.client.names import RENAME_EXCHANGE
from cfs.fs.root.namespace.shard_growth import ShardGrowth
from tests.sim import checks, run
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.sites import A, B, SitesRun
from tests.sim.tier_scene import Scene, until
from tests.sim.workload import name_in

GROW_S = 300.0


async def grow(cluster: Cluster, count: int) -> None:
    """Repeat `cfs admin shards set` until the cluster has `count` shards."""
    with trio.fail_after(GROW_S):
        while cluster.newest_map().shard_count < count:
            with contextlib.suppress(CfsError):
                await cluster.operator.command("shard_count_set", count=count)
            await trio.sleep(0.5)
    cluster.shape = dataclasses.replace(cluster.shape, shards=count)


def directory_in(shard: int, count: int) -> str:
    return "/" + name_in(shard, count, b"top%d" % count).decode()


def shard_states(scene: Scene) -> list[Any]:
    return [group.state for _, group in sorted(checks.leaders(scene.cluster).items())]


async def make_all(files: Any, parent: str, stem: str, count: int) -> dict[str, int]:
    """Create subdirectories, and return the shard of each by its path."""
    await files.make_directories(parent)
    ino, shards = (await files.walk(parent)).ino, {}
    for name in (f"{stem}{number}" for number in range(count)):
        shards[f"{parent}/{name}"] = shard_of((await files.mkdir(ino, name.encode(), 0o755)).ino)
    await files.sync()
    return shards


# --- scenarios


async def inheritance(scene: Scene) -> None:
    """New shards have the snapshots, trash, keys, quotas and deleted segments of the old ones."""
    await scene.write("/garbage", "/limited/first")
    await scene.do("job_start", kind="reseal")
    await scene.unlink("garbage")
    await until(lambda: read.totals(shard_states(scene)[0]).deleted)
    tree = (await scene.command("explain", path="/limited"))["ino"]
    quota = await scene.command("quota_set", kind=TREE, id=tree, name="/limited", bytes=700_000)
    assert await scene.cluster.operator.follow(quota["job"]) == "done"
    await scene.command("snapshot_create", name="old")
    await scene.command("trash_keep", keep_s=3600)
    for count, message in ((0, "cannot be removed"), (129, "at most 128")):
        with pytest.raises(Refused, match=message):
            await scene.command("shard_count_set", count=count)

    async def work(files: Any) -> None:
        await files.setxattr(tree, spreading.SPREAD_XATTR, b"1")
        assert not await files.client.router.has_shard(2, files.client.deadline())
        await grow(scene.cluster, 3)
        assert await files.client.router.has_shard(2, files.client.deadline())
        await trio.sleep(1.0)
        added = [p for p, shard in (await make_all(files, "/limited", "d", 12)).items() if shard]
        for path in added[:2]:
            await files.write_file(f"{path}/fits", bytes(200_000), sync=True)
        with pytest.raises(FsError) as refused:
            await files.write_file(f"{added[2]}/too-much", bytes(200_000), sync=True)
        assert refused.value.errno == errno.EDQUOT
        await files.unlink((await files.walk(added[0])).ino, b"fits")
        await files.sync()
        assert len(await files.list_directory("/.snapshots/.trash")) == 1
        assert len(await files.list_directory("/.snapshots/old/limited")) == 1

    await scene.client(work)
    for state in shard_states(scene):
        totals = read.totals(state)
        assert (len(totals.snapshots), totals.key_floor, totals.trash_s) == (1, 2, 3600)
        assert totals.deleted


async def round_in_flight(scene: Scene) -> None:
    """Shards become active only after a round that condemned segments without them."""
    cluster = scene.cluster
    await scene.write("/garbage")
    segment = scene.entries()[0][0]
    replica, release = cluster.root(), trio.Event()
    propose = replica.propose

    async def stall(command: Any) -> int:
        if getattr(command, "phase", None) == Phase.DELETING:
            await release.wait()
        return await propose(command)

    with patch.object(replica, "propose", stall):
        await scene.unlink("garbage")
        await until(lambda: rounds.read_rounds(replica.state))
        job = (await scene.command("shard_count_set", count=2))["id"]
        await trio.sleep(8.0)
        assert replica.cluster().shard_count == 1
        with pytest.raises(Refused, match="cannot be paused"):
            await scene.command("job_control", id=job, action="cancel")
        release.set()
        await grow(cluster, 2)
    assert read.is_deleted(shard_states(scene)[1], segment)


async def changes_during_seeding(scene: Scene) -> None:
    """A snapshot that is deleted between seeding and activation does not stay in a new shard."""
    await scene.command("snapshot_create", name="doomed")
    send, names = ShardGrowth._send, ["doomed"]

    async def interfere(growth: ShardGrowth, shards: range, command: Any, *rest: Any) -> None:
        await send(growth, shards, command, *rest)
        if type(command).__name__ == "Seed" and names:
            await scene.cluster.root_server().namespace.snapshots.delete(names.pop())
            await trio.sleep(1.0)

    with patch.object(ShardGrowth, "_send", interfere):
        await grow(scene.cluster, 2)
    assert not names
    assert [read.totals(state).snapshots for state in shard_states(scene)] == [(), ()]


async def leader_dies_at_every_step(scene: Scene) -> None:
    """The root leader loses power after each step of the job in turn."""
    cluster, send, left = scene.cluster, ShardGrowth._send, [0]

    async def die(growth: ShardGrowth, *arguments: Any) -> None:
        left[0] -= 1
        if left[0] != 0:
            await send(growth, *arguments)
            left[0] -= 1
        if left[0] == 0:
            nodes = (m for m in cluster.metas() if m.node)
            next(m for m in nodes if m.node.root_server.namespace.growth is growth).cut_power(None)
            await trio.sleep_forever()

    with patch.object(ShardGrowth, "_send", die):
        for count, step in enumerate((1, 2, 4, 6, 8), 2):
            left[0] = step
            await grow(cluster, count)
            assert left[0] < 0
            await cluster.wait_healthy(60)
            await trio.sleep(1.0)  # the new map reaches the leader of shard 0
            await scene.write(f"{directory_in(count - 1, count)}/file")
    inodes = [read.totals(state).inodes for state in shard_states(scene)]
    assert all(inodes), inodes


async def absent_voter(scene: Scene) -> None:
    """A node that misses the creation of a group becomes a full voter of it."""
    cluster, absent = scene.cluster, scene.cluster.machines["meta3"]
    cluster.held_down.add(absent.name)
    absent.kill()
    await grow(cluster, 2)
    await scene.write(f"{directory_in(1, 2)}/file")
    cluster.held_down.clear()
    await cluster.wait_healthy(60)
    assert len(absent.node.host.groups[2].config.voters) == 3


async def automatic_spreading(scene: Scene) -> None:
    """Only hubs of loaded shards spread, also under a delegation, and within the budget."""

    async def used(files: Any, parent: str, stem: str) -> set[int]:
        return set((await make_all(files, parent, stem, 12)).values())

    async def work(files: Any) -> None:
        for hub in ("/home", "/off", "/off/sub", "/data/projects", "/data/repo/objects"):
            await make_all(files, hub, "old", 8)
        await files.setxattr((await files.walk("/off")).ino, spreading.SPREAD_XATTR, b"0")
        await grow(scene.cluster, 3)
        await trio.sleep(spreading.HUB_AGE_S)
        assert await used(files, "/home", "small") == {0}
        with patch.object(spreading, "LARGE_INODES", 50):
            await trio.sleep(spreading.WINDOW_S)
            for parent in ("/data/young", "/off", "/data/repo/objects"):
                assert await used(files, parent, "new") == {0}, parent
            for parent in ("/data/young", "/off"):  # still delegated: no time passes
                ino, began = (await files.walk(parent)).ino, trio.current_time()
                await files.mkdir(ino, b"local", 0o755)
                assert trio.current_time() == began, parent
            assert len(await used(files, "/data/projects", "new")) > 1
            homes = await make_all(files, "/home", "user", 100)
            assert set(homes.values()) == {0, 1, 2}
            assert sum(map(bool, homes.values())) <= spreading.BURST
            await trio.sleep(12)
            assert await used(files, "/off/sub", "new") == {0}
        await move_directories(files, next(path for path, shard in homes.items() if shard))

    with patch.multiple(spreading, HUB_AGE_S=4, WINDOW_S=2.0):
        await scene.client(work)


async def move_directories(files: Any, home: str) -> None:
    """Move directories within a tree whose ancestors are in another shard."""
    for path in ("a/one", "b/two"):
        await files.make_directories(f"{home}/{path}")
    top, a, b = [(await files.walk(f"{home}/{name}")).ino for name in ("", "a", "b")]
    await files.rename(a, b"one", b, b"one")
    await files.rename(top, b"a", b, b"two", RENAME_EXCHANGE)
    assert (await files.walk(f"{home}/b/two")).ino == a
    with pytest.raises(FsError) as refused:
        await files.rename(top, b"b", a, b"cycle")
    assert refused.value.errno == errno.EINVAL


async def racing_removal(scene: Scene) -> None:
    """An rmdir that queues behind the mkdir of a spread directory does not fail with EXDEV."""
    await grow(scene.cluster, 2)
    name, removed = name_in(1, 2, b"raced"), []

    async def create(files: Any) -> None:
        for _ in range(20):
            with suppress_errno(errno.EEXIST, errno.ENOENT):
                await files.mkdir(ROOT_INO, name, 0o755)

    async def remove(files: Any) -> None:
        client, op = files.client, Rmdir(parent=ROOT_INO, name=name)
        for _ in range(40):
            with suppress_errno(errno.ENOENT):
                removed.append(await client.session.mutate(0, op, deadline=client.deadline()))

    async with trio.open_nursery() as nursery:
        for work in (create, remove):
            nursery.start_soon(scene.client, work)
    assert removed


SCENARIOS = {
    scenario.__name__: (scenario, metas)
    for scenario, metas in (
        (inheritance, 1),
        (round_in_flight, 1),
        (changes_during_seeding, 1),
        (automatic_spreading, 1),
        (racing_removal, 1),
        (absent_voter, 3),
        (leader_dies_at_every_step, 3),
    )
}


def run_scenario(name: str, *, show: bool) -> None:
    scenario, metas = SCENARIOS[name]

    async def main(clock: Any) -> None:
        shape, trace = Shape(metas=metas, shards=1, groups=4), run.tracing(clock, show=show)
        scene = Scene(Cluster(seed=name, shape=shape, clock=clock, trace=trace))
        async with trio.open_nursery() as nursery:
            await scene.start(nursery)
            with trio.fail_after(600):
                await scenario(scene)
                await scene.verify()
                assert (await scene.job("job_start", kind="fsck"))["result"]["findings"] == 0
            assert not scene.cluster.watch.violations
            nursery.cancel_scope.cancel()

    simulate(main, 1)


# --- growth during the ordinary simulations


class GrowingRun(run.Run):
    """Adds two shards while clients work and faults strike."""

    async def _client(self, number: int) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super()._client, number)
            if not number:
                await grow(self.cluster, self.shape.shards + 2)
                self.shape = self.cluster.shape

    def _check(self) -> None:
        super()._check()
        added = sorted(checks.leaders(self.cluster).items())[-2:]
        self.trace.counts["new inodes"] = sum(read.totals(g.state).serial > 0 for _, g in added)


class GrowingSites(SitesRun):
    """Adds shards during replication, and at a primary that is about to be replaced by force."""

    _diverging = False

    async def _grow(self) -> None:
        count = self.sites[A].shape.shards + 1
        await grow(self.sites[A], count)
        path, written = directory_in(count - 1, count), []

        async def work(files: Any, _life: Any) -> None:
            await files.make_directories(path)
            await files.write_file(f"{path}/file", path.encode() * 9000, sync=True)
            written.append(path)
            await files.close()

        machine = self.sites[A].new_client(f"{A}grower{count}")
        with trio.fail_after(GROW_S):
            while not written:
                await trio.sleep(1.0)
                await self.sites[A].client(machine, work)
        self._paths.append(path)

    async def _wait_for_initial_sync(self, cluster: Cluster) -> None:
        await super()._wait_for_initial_sync(cluster)
        self._paths: list[str] = []
        await self._grow()

    async def _planned_failovers(self, failing: trio.Nursery) -> None:
        if self.report.seed % 2:
            await super()._planned_failovers(failing)
        else:  # even seeds always diverge
            await self._forced_failover(failing)

    async def _forced_failover(self, failing: trio.Nursery) -> None:
        self._diverging = True
        await super()._forced_failover(failing)

    @contextlib.asynccontextmanager
    async def _partitioned(self) -> AsyncIterator[None]:
        diverging, self._diverging = self._diverging, False
        async with super()._partitioned():
            if diverging:
                await self._grow()
            yield

    async def _end(self) -> None:
        self.sites[B].shape = dataclasses.replace(
            self.sites[B].shape, shards=self.sites[A].shape.shards
        )
        await super()._end()
        for cluster in self.sites.values():
            scene = Scene(cluster)
            scene.files = {f"{path}/file": path.encode() * 9000 for path in self._paths}
            await scene.verify()


def run_with_faults(kind: str, seed: int, *, show: bool) -> str:
    options = run.Options(seed=seed, sites=kind == "sites", work_s=10.0, show=show)
    every_hub = {"LARGE_INODES": 0, "HUB_AGE_S": 0, "HUB_SUBDIRECTORIES": 0}
    with (
        patch.multiple(run, Run=GrowingRun, SitesRun=GrowingSites),
        patch.multiple(spreading, **every_hub),
    ):
        report = run.run_seed(options)
    assert not report.violations, (kind, seed, report.violations)
    shown = ("fault", "sites", "new inodes")
    return ", ".join(f"{k}: {n}" for k, n in report.counts.items() if k.startswith(shown))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--show", action="store_true")
    arguments = parser.parse_args()
    for chosen in arguments.names:
        name, _, number = chosen.partition(":")
        if number:
            print(run_with_faults(name, int(number), show=arguments.show))
        else:
            run_scenario(name, show=arguments.show)
        print("held:", chosen, flush=True)
