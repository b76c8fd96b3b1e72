"""Tests that a shard deletes a session's record exactly when no retry can need it."""

from __future__ import annotations

import math
from unittest import mock

import pytest
import trio

from cfs.core import levels
from cfs.core.api.meta import Release
from cfs.core.errors import Refused, Unavailable
from cfs.core.meta import commands, read
from cfs.fs.kv import prefetch
from cfs.fs.meta.leases.leases import FORGET_S
from cfs.fs.meta.shard import session_sweep
from tests.unit.fs.client.test_closing import write
from tests.unit.fs.client.world import World, run


@pytest.mark.parametrize(
    ("level", "kept"), [(3, {"writer", "reader", "open"}), (levels.newest(), {"open"})]
)
def test_ended_sessions_are_deleted_with_their_replies(level: int, kept: set[str]) -> None:
    async def scenario(world: World) -> None:
        writer, reader, staying = [await world.client(n) for n in ("writer", "reader", "open")]
        await write(writer, b"f", b"x")
        for files in (reader, staying):
            await files.lookup(1, b"f")
        await writer.close()
        await reader.close()
        await trio.sleep(session_sweep.KEEP_S + FORGET_S / 2)
        state = world.shared.state
        assert {record.name for record in read.sessions(state).values()} == kept
        assert bool(list(state.scan(b"a", b"b"))) == ("writer" in kept)
        assert await staying.read_file("/f") == b"x"

    run(scenario, seeds=1, level=level)


@pytest.mark.parametrize(("election_s", "waits_s"), [(0, 0.5), (3, 3.5), (30, 6.5)])
def test_the_end_of_a_session_follows_an_election(election_s, waits_s) -> None:
    async def scenario(world: World) -> None:
        async def close() -> None:
            with trio.fail_after(waits_s):
                await files.client.session.end()

        files = await world.client("writer")
        await write(files, b"f", b"x")
        await files.sync()
        world.lead(None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(close)
            await trio.sleep(election_s)
            world.lead(2)
        await trio.sleep(1)
        is_open = any(record.open for record in read.sessions(world.shared.state).values())
        assert is_open == (election_s > waits_s)

    run(scenario, seeds=1)


@pytest.mark.parametrize("error", [Unavailable("down"), Refused("revoked")])
def test_the_end_of_a_session_does_not_wait_for_a_cluster_that_is_down_or_refuses(error) -> None:
    async def scenario(world: World) -> None:
        files = await world.client("writer")
        await write(files, b"f", b"x")
        await files.sync()
        world.serve = mock.AsyncMock(side_effect=error)
        began = trio.current_time()
        await files.client.session.end()
        assert trio.current_time() - began < 0.1

    run(scenario, seeds=1)


def test_a_late_request_does_not_reopen_an_ended_session() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("writer")
        await write(files, b"f", b"x")
        await files.close()
        await trio.sleep(1)
        with pytest.raises(Unavailable, match="has ended"):
            await files.client.session.mutate(
                0, Release(inos=(2,)), deadline=files.client.deadline()
            )
        assert not any(record.open for record in read.sessions(world.shared.state).values())

    run(scenario, seeds=1)


def test_a_new_leader_on_a_cold_disk_loads_its_sessions_off_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sessions, reads = read.sessions, []

    async def seek() -> None:
        await trio.sleep(2.5)  # longer than the service's poll
        reads.append("thread")

    def on_slow_disk(state):
        if prefetch.first_time("sessions"):
            raise prefetch.NotCached(seek)
        reads.append("loop")
        return sessions(state)

    async def scenario(world: World) -> None:
        files = await world.client("writer")
        await write(files, b"f", b"x")
        await files.sync()
        monkeypatch.setattr(prefetch, "_cold_until", math.inf)
        monkeypatch.setattr(read, "sessions", on_slow_disk)
        world.lead(2)
        assert await (await world.client("reader")).read_file("/f") == b"x"
        assert reads == ["thread", "loop"]

    run(scenario, seeds=1)


def test_abandoned_sessions_are_found_on_every_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_sweep, "PAGE", 3)

    async def scenario(world: World) -> None:
        world.silent_session_s = FORGET_S
        vanished = await world.client("vanished")
        await write(vanished, b"f", b"x")
        await trio.sleep(5)
        assert vanished.client.session.hold()
        opened = tuple(commands.OpenSession(session=100 + n, name="idle") for n in range(10))
        await world.groups[1].propose(commands.encode_batch(commands.Batch(1, opened)))
        await trio.sleep(5 * FORGET_S)
        left = read.sessions(world.shared.state).values()
        assert [(record.name, record.open) for record in left] == [("vanished", False)]

    run(scenario, seeds=1)
