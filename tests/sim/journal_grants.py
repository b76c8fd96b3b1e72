"""Scripts in which the engine's twin has a grant while something ends its journal.

Each exposes a deliberate bug of `grant_bugs`.
"""

from __future__ import annotations

import os
from typing import Any

import trio

from cfs.core.ids import ROOT_INO
from tests.sim.engine import inside
from tests.sim.stage import Mount, Scene, held, replica

PAGE = b"page" * 100
SHAPES = {"all_lose_power": {"metas": 1}}


def links(machine: Any) -> Any:
    return machine.node.process.ports.journal_links


class Log:
    """A file whose last synced page was stored by the leader's engine."""

    mount: Mount

    def __init__(self, scene: Scene) -> None:
        self.scene, self.synced = scene, b""

    async def open(self) -> Log:
        await trio.sleep(2.0)
        self.mount = await self.scene.mount()
        self.fh, self.attr = await self.mount.create_file(ROOT_INO, b"log", 0o644, os.O_RDWR)
        for _ in range(10):
            await self.append()
            if links(self.scene.leader()).stored_count and links(self.scene.leader()).store.grants:
                return self
        raise AssertionError("the engine stores no record")

    async def append(self) -> None:
        await self.mount.write(self.fh, len(self.synced), PAGE)
        await self.mount.fsync(self.fh)
        self.synced += PAGE

    async def check(self) -> None:
        """Kill the writer, and require everything that it has synced."""
        self.mount.machine.kill()
        data = await (await self.scene.mount()).read_file("/log")
        assert data == self.synced, f"synced data is lost: {len(data)} of {len(self.synced)} bytes"

    async def replay(self) -> None:
        with inside(leader := self.scene.leader()):
            async with replica(leader).replayed():
                pass


async def a_journal_is_replayed(scene: Scene) -> None:
    log = await Log(scene).open()
    await log.replay()
    await log.check()


async def a_journal_is_replayed_during_a_sync(scene: Scene) -> None:
    log = await Log(scene).open()
    async with held(links(scene.leader()), "write", lambda: scene.begin(log.append())) as append:
        await log.replay()
    assert await append.outcome() == "ok"
    await log.check()


async def all_lose_power(scene: Scene) -> None:
    log = await Log(scene).open()
    log.mount.machine.kill()
    scene.leader().cut_power(None)
    await trio.sleep(5.0)
    await log.check()


async def a_shard_is_frozen(scene: Scene) -> None:
    log = await Log(scene).open()
    with inside(scene.leader()):
        leader = scene.leader().node.service.shard_leader(0)
        await leader.freezer.hold(leader, 7)
    synced, append = log.synced, scene.begin(log.append())
    await trio.sleep(1.0)
    assert log.synced == synced, "a frozen shard has acknowledged a record"
    leader.freezer.thaw(7)
    assert await append.outcome() == "ok"
    await log.check()


async def a_journal_is_committed(scene: Scene) -> None:
    log = await Log(scene).open()
    await log.mount.sync()
    assert not links(scene.leader()).store.grants, "a grant outlives its journal"


async def the_leader_is_deposed(scene: Scene) -> None:
    log = await Log(scene).open()
    old, new = scene.leader(), scene.followers()[0]
    with inside(old):
        await replica(old).transfer(new.node.host.node)
    assert not links(old).store.grants, "a grant outlives its term"
    await log.check()
