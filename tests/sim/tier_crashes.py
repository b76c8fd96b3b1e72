"""Takes a tier through its life, and cuts the power at every step of every phase.

A step is a request to the bucket, or the start or end of a tiering RPC, a configuration change or
a deletion. Each distinct step of a phase fails once on each node that takes it. The crash points
inside a disk are enumerated by `tests/unit/fs/store/test_stubs.py`.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from cfs.core.errors import CfsError
from cfs.fs.root.storage.tier.settings import TierSettings
from cfs.fs.store.tier.mover import Mover
from cfs.fs.store.tier.objects import Objects
from cfs.fs.store.tier.service import TierService
from tests.sim.engine import CURRENT
from tests.sim.tier_scene import Scene, until

STEPS = {
    Mover: ("upload", "release", "recall", "restore"),
    Objects: ("claim", "delete", "disown"),
    TierService: ("_fence",),
    TierSettings: ("change",),
}


class Crashes:
    """`victims` is the `node` that takes the step, the root `leader`, or `all` nodes."""

    def __init__(self, scene: Scene, victims: str, patch: pytest.MonkeyPatch) -> None:
        self.seen: set[tuple[str, ...]] = set()
        self.dangling: set[str] = set()
        self._scene = scene
        self._victims = victims
        self._phase = ""
        self._rng = random.Random(scene.cluster.seed)
        if victims == "leader":
            patch.setattr("cfs.fs.store.peers.CALL_TIMEOUT_S", 120.0)
        scene.s3.on_step = self._step
        for owner, names in STEPS.items():
            for name in names:
                patch.setattr(owner, name, self._around(getattr(owner, name)))

    async def phase(self, name: str, action: Callable[[], Awaitable[object]]) -> None:
        self._phase = name
        await action()
        self._phase = ""
        await self._scene.cluster.wait_healthy(120)
        await self._scene.verify()
        assert not self.dangling, f"{name}: stubs without an object: {self.dangling}"

    def _around(self, method: Any) -> Any:
        async def wrapped(*arguments: Any) -> Any:
            # A request outlives the leader that sent it, and each step waits for a new victim.
            outlives = self._victims == "leader" and CURRENT.get().role == "storage"
            with trio.CancelScope(shield=outlives):
                await until(lambda: not outlives or self._scene.cluster.root_server())
                self._step(f"before {method.__name__}")
                await trio.lowlevel.checkpoint()
                result = await method(*arguments)
                await until(lambda: not outlives or self._scene.cluster.root_server())
                self._step(f"after {method.__name__}")
            return result

        return wrapped

    def _step(self, step: str) -> None:
        scene, machine = self._scene, CURRENT.get()
        if not self._phase or not machine.up:
            return
        if self._phase != "collect":  # a node that was down keeps the stubs of garbage for a while
            stubs = {segment.hex() for segment, entry in scene.entries() if entry.stub}
            self.dangling |= stubs - {key[-32:] for key in scene.objects()}
        where = machine.name if machine.role == "storage" else _state_of(machine)
        if (self._phase, step, where) in self.seen:
            return
        metas = scene.cluster.metas()
        victims = {
            "node": [machine],
            "leader": [m for m in metas if m.node and m.node.root_server.replica.leads],
            "all": metas + scene.cluster.storages(),
        }[self._victims]
        for victim in victims:
            self.seen.add((self._phase, step, where))
            victim.cut_power(self._rng)


def _state_of(machine: Any) -> str:
    return str(machine.node.root_server.storage.tiering._readable_config().state)


async def crash_at_every_step(scene: Scene, victims: str) -> None:
    async def add() -> None:
        for _ in range(50):
            try:
                return await scene.add()
            except CfsError:
                await trio.sleep(1.0)
        raise AssertionError("the tier was not added")

    async def move(command: str, counts: tuple[int, int]) -> None:
        """Repeat the command for the fragments of nodes that were down meanwhile."""
        for _ in range(20):
            await scene.do(command, path="/")
            await scene.cluster.wait_healthy(120)
            await until(lambda: sum(scene.counts()) == sum(counts))
            if scene.counts() == counts:
                return
        raise AssertionError(scene.counts())

    async def collect() -> None:
        await until(lambda: len(scene.objects()) == 3 and scene.counts() == (0, 8), 900)

    async def remove() -> None:
        await scene.cluster.operator.job("tier-remove")
        while (await scene.command("tier_status"))["tier"]:  # noqa: ASYNC110 - polls the cluster
            await trio.sleep(2.0)

    await scene.write("/a", "/b", "/garbage")
    await scene.write("/replicated", size=30_000)
    await until(lambda: scene.counts() == (11, 0))
    with pytest.MonkeyPatch.context() as patch:
        crashes = Crashes(scene, victims, patch)
        await crashes.phase("add", add)
        await crashes.phase("evict", lambda: move("tier_evict", (0, 11)))
        await crashes.phase("recall", lambda: move("tier_recall", (11, 0)))
        await move("tier_evict", (0, 11))
        await scene.unlink("garbage")
        await crashes.phase("collect", collect)
        await crashes.phase("remove", remove)
    assert (scene.counts(), scene.s3.objects) == ((8, 0), {})
    steps = {
        f"{at} {name}" for names in STEPS.values() for name in names for at in ("before", "after")
    }
    missed = steps - {step for _, step, _ in crashes.seen}
    assert not missed, missed
    print(f"{len(crashes.seen)} crashes of {victims}")
