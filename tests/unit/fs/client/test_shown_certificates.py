"""Tests what a shard knows of its clients' certificates, on which a rotation of the CA rests."""

from __future__ import annotations

import trio

from cfs.fs.meta.shard import certificates
from tests.unit.fs.client.world import World, run


def test_a_shard_lists_what_each_living_client_has_shown() -> None:
    async def scenario(world: World) -> None:
        def shown() -> dict[str, int]:
            leader = world.services[world.shared.leader].shard_leader(0)
            return {row.name: row.serial for row in certificates.shown(leader)}

        a, b = await world.client("a"), await world.client("b")
        for files in (a, b):
            await files.mkdir(1, files.client.name.encode(), 0o755)
        a.client.session.serial = lambda: 2
        await trio.sleep(3)
        assert shown() == {"a": 2, "b": 1}  # b has only its connection's, like an older release
        world.cut.add("a")
        a.client.session.serial = lambda: 3
        await trio.sleep(3)
        assert shown()["a"] == 2
        await trio.sleep(80)
        assert shown()["a"] == 0  # parked
        world.cut.clear()
        await b.client.session.end()
        await trio.sleep(15)
        assert shown() == {"a": 3}
        world.cut.add("a")
        await trio.sleep(1)
        leader = world.services[world.shared.leader].shard_leader(0)
        entry = leader.table.sessions[a.client.session.id]
        entry.peer.hung_up_at, entry.restarts = trio.current_time(), True
        assert shown() == {"a": 3}
        entry.restarts = False
        assert not shown()

    run(scenario, seeds=1)
