"""Simulates changes of the number of metadata replicas.

    python -m tests.sim.replica_count [NAME | faults:SEED]...

A name is a scenario with assertions of its own. `faults` is the ordinary simulation with all its
checks, during which an operator keeps changing `meta_replicas`.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import itertools
import random
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest
import trio

from cfs.core.api.root import GetStatus
from cfs.core.errors import CfsError, Refused
from tests.sim import faults, run
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.shard_growth import directory_in, grow
from tests.sim.tier_scene import Scene, until

WORK_S = 12.0
SETTLE_S = 120.0
KINDS = tuple(kind for kind in faults.KINDS if kind != "upgrade")
"""The faults to draw from."""


async def set_count(cluster: Cluster, count: int) -> None:
    await cluster.operator.command("set", name="meta_replicas", value=count)


def has_count(cluster: Cluster, count: int) -> bool:
    """Return whether exactly the `count` voters in the map hold a replica of each group."""
    nodes = [machine.node for machine in cluster.metas() if machine.node]
    return cluster.unhealthy_reason() is None and all(
        len(group.voters) == count
        and set(group.voters) == {n.host.node for n in nodes if group.group in n.host.groups}
        for group in cluster.newest_map().groups
    )


async def reach(cluster: Cluster, count: int) -> None:
    await set_count(cluster, count)
    await until(lambda: has_count(cluster, count))


@contextlib.contextmanager
def powered_off(cluster: Cluster, *names: str) -> Iterator[None]:
    for name in names:
        cluster.held_down.add(name)
        cluster.machines[name].cut_power(None)
    yield
    cluster.held_down.clear()


async def status_of(cluster: Cluster) -> Any:
    return await cluster.operator.call("root.status", GetStatus())


# --- scenarios


async def any_two_may_fail(scene: Scene) -> None:
    """With five replicas, every shard, including a new one, works without any two nodes."""
    cluster = scene.cluster
    assert (await status_of(cluster)).meta_survives == 1
    await reach(cluster, 5)
    await grow(cluster, 2)
    await until(lambda: has_count(cluster, 5))
    await trio.sleep(2.0)  # heartbeats
    status = await status_of(cluster)
    assert (status.health, status.meta_survives, status.weaker) == ("ok", 2, "data")
    for pair in itertools.combinations([machine.name for machine in cluster.metas()], 2):
        with powered_off(cluster, *pair):
            paths = [f"{directory_in(shard, 2)}/{'-'.join(pair)}" for shard in range(2)]
            await scene.write(*paths, size=100)
        await cluster.wait_healthy(60)


async def too_few_nodes(scene: Scene) -> None:
    """Five replicas need five nodes: to be chosen, to drain a node, and to be healthy."""
    cluster = scene.cluster
    with pytest.raises(Refused, match="use 3, 5 or auto"):
        await set_count(cluster, 4)
    with powered_off(cluster, "meta5"):
        await scene.until_reported("is down: start it")
        with pytest.raises(Refused, match="with 4 metadata nodes in service"):
            await set_count(cluster, 5)
    await cluster.wait_healthy(60)
    await reach(cluster, 5)
    with pytest.raises(Refused, match="meta_replicas is 5"):
        await scene.command("job_start", kind="drain", spec={"node": "meta5"})
    with powered_off(cluster, "meta5"):
        await scene.until_reported("is down: start it")
        await set_count(cluster, 5)  # a playbook may repeat the present value
        await scene.command("node_out", node="meta5")
        await scene.until_reported("only 4 metadata nodes can hold replicas")
        await scene.write("/without")
    await until(lambda: has_count(cluster, 5))


async def absent_while_shrinking(scene: Scene) -> None:
    """A node that misses its removal from groups, even the root group, deletes those replicas."""
    cluster = scene.cluster
    await reach(cluster, 5)
    await set_count(cluster, 3)
    await until(lambda: len(cluster.newest_map().groups[0].voters) == 3)
    voters = cluster.newest_map().groups[0].voters
    leaving = next(m for m in cluster.metas() if m.node.host.node not in voters)
    assert 0 in leaving.node.host.groups
    with powered_off(cluster, leaving.name):
        await until(lambda: len(cluster.root_server().replica.require().config.voters) == 3)
        await scene.write("/meanwhile")
    await until(lambda: has_count(cluster, 3))
    await scene.command("set_auto", name="meta_replicas")
    await until(lambda: [len(g.voters) for g in cluster.newest_map().groups] == [5, 3])
    await cluster.wait_healthy(60)


SCENARIOS = {f.__name__: f for f in (any_two_may_fail, too_few_nodes, absent_while_shrinking)}


def run_scenario(name: str, *, show: bool) -> None:
    async def main(clock: Any) -> None:
        shape, trace = Shape(metas=5, shards=1, groups=4), run.tracing(clock, show=show)
        scene = Scene(Cluster(seed=name, shape=shape, clock=clock, trace=trace))
        async with trio.open_nursery() as nursery:
            await scene.start(nursery)
            with trio.fail_after(600):
                await scene.write("/before")
                await SCENARIOS[name](scene)
                await scene.verify()
            assert not scene.cluster.watch.violations
            nursery.cancel_scope.cancel()

    simulate(main, 1)


# --- changes during the ordinary simulation


class ChangingRun(run.Run):
    """Alternates between five and three replicas while clients work and faults strike."""

    async def _client(self, number: int) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super()._client, number)
            if not number:
                await self._alternate()

    async def _alternate(self) -> None:
        rng = random.Random(f"{self.seed}/replicas")
        for count in itertools.cycle((5, 3)):
            if self.clock.now > self.world.stop_at:
                return
            with contextlib.suppress(CfsError):  # such as five while a node is down
                await set_count(self.cluster, count)
            await trio.sleep(rng.choice((0.3, 1.0, 3.0)))  # may interrupt the last change

    async def _settled(self) -> None:
        count = 5 if self.report.seed % 2 and len(self.cluster.metas()) >= 5 else 3
        await self.cluster.wait_healthy(run.HEAL_S)
        await set_count(self.cluster, count)
        try:
            await until(lambda: has_count(self.cluster, count), SETTLE_S)
        except trio.TooSlowError:
            self.report.violations.append(f"the groups do not have {count} replicas")
        await super()._settled()


def run_with_faults(seed: int, *, show: bool) -> str:
    rng = random.Random(f"{seed}/replica count")
    shape = dataclasses.replace(Shape.draw(rng), metas=rng.choice((5, 5, 6)))
    schedule = faults.draw(rng, WORK_S, ("kill", "power", *rng.sample(KINDS, 4)))
    schedule += faults.draw_journal_faults(rng, WORK_S)
    options = run.Options(
        seed=seed, work_s=WORK_S, shape=shape, schedule=schedule, plan={"logs": 3}, show=show
    )
    with patch.object(run, "Run", ChangingRun):
        report = run.run_seed(options)
    assert not report.violations, (seed, report.violations)
    assert report.counts["operator set"] > 1
    shown = ("fault", "operator set")
    return ", ".join(f"{k}: {n}" for k, n in report.counts.items() if k.startswith(shown))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("names", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--show", action="store_true")
    arguments = parser.parse_args()
    for chosen in arguments.names:
        name, _, number = chosen.partition(":")
        if number:
            print(run_with_faults(int(number), show=arguments.show))
        else:
            run_scenario(name, show=arguments.show)
        print("held:", chosen, flush=True)
