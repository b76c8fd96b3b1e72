"""Tests that a shard reports the space and quota which a parked session keeps."""

from __future__ import annotations

import os

import pytest
import trio

from cfs.core.api.quota import USER, Domain
from cfs.fs.display.kept_space import by_session
from cfs.fs.meta.leases import kept_space
from cfs.fs.meta.leases.leases import FORGET_S
from tests.unit.fs.client.test_quotas import MIB, ExhaustedRoot, limit, used
from tests.unit.fs.client.world import World, run


def reported(world: World, node: int = 1) -> list[tuple[Domain, int, int]]:
    rows = world.services[node].shard_leader(0).silences.kept_space()
    return [(row.domains[0], row.files, row.bytes) for row in rows]


def test_removed_files_are_reported_by_owner_with_the_largest_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(kept_space, "ROWS_MAX", 2)
    monkeypatch.setattr(kept_space, "_READ_AT_ONCE", 2)

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        for number, uid in enumerate((7, 7, 8, 9, 10), 1):
            attr = await b.write_file(f"/{number}", bytes(number * 100), sync=True)
            await b.setattr(attr.ino, uid=uid)
            await a.open(attr.ino, os.O_RDONLY)
        await trio.sleep(3)
        world.cut.add("a")
        for name in b"1", b"2", b"4":
            await b.unlink(1, name)
        await b.sync()
        assert not reported(world)
        await trio.sleep(FORGET_S + 15)
        assert reported(world) == [(Domain(USER, 9), 1, 400), (Domain(USER, 7), 2, 300)]
        await b.unlink(1, b"5")
        await b.sync()
        world.lead(2)
        await trio.sleep(15)
        assert reported(world, 2) == [(Domain(USER, 10), 1, 500), (Domain(USER, 9), 1, 400)]
        (usage,) = by_session(world.services[2].shard_leader(0).silences.kept_space())
        assert (usage.client, usage.files, usage.bytes) == ("a", 2, 900)
        world.cut.clear()
        await trio.sleep(6)
        assert not reported(world, 2)

    run(scenario, seeds=1)


def test_reserved_quota_is_reported() -> None:
    async def scenario(world: World) -> None:
        for service in world.services.values():
            service.transactions.leaders = ExhaustedRoot()
        await limit(world, 20 * MIB)
        a = await world.client("a")
        await a.write_file("/unfinished", bytes(2 * MIB))
        world.cut.add("a")
        await trio.sleep(FORGET_S + 15)
        assert used(world).held >= 2 * MIB
        assert reported(world) == [(Domain(USER, 0), 1, used(world).held)]

    run(scenario, seeds=1)
