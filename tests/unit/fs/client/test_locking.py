"""Tests file locks across clients: queueing, cancellation, deadlock, failover and expiry."""

from __future__ import annotations

import errno
import os
import random

import pytest
import trio

from cfs.core import levels
from cfs.core.api.locking import BLANKET, OFFSET_MAX
from cfs.core.errors import FsError
from cfs.core.meta import file_locks, read
from cfs.fs.client.files import Files
from cfs.fs.client.leases import lock_table
from tests.unit.fs.client.world import World, run

READ, WRITE, NONE = 0, 1, 2


def weaker(kind: int, other: int) -> int:
    """Return the weaker of two lock types."""
    return max(kind, other, key=(WRITE, READ, NONE).index)


async def two_clients(world: World) -> tuple[Files, Files, int, int, int]:
    """Return two clients, the inode of a file open on both, and the two handles."""
    a, b = await world.client("a"), await world.client("b")
    fa, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
    await b.walk("/f")
    fb = await b.open(attr.ino, os.O_RDWR)
    return a, b, attr.ino, fa, fb


async def refused(number: int, call) -> None:
    with pytest.raises(FsError) as caught:
        await call
    assert caught.value.errno == number


async def held(world: World, ino: int, *, flock: bool = False) -> list[tuple[int, int, int, int]]:
    """Return all locks, including locally granted ones, as (owner, start, end, kind)."""
    for files in world.clients.values():
        await files.client.locks.settle_all(trio.current_time() + 60)
    holders = file_locks.holders(world.shared.state, ino, flock=flock)
    return sorted((h.owner, h.start, h.end, h.kind) for h in holders)


def test_lock_excludes_other_clients_and_getlk_reports_it() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 5, 10, 19, WRITE, 77, wait=False)
        await refused(errno.EAGAIN, b.setlk(ino, 5, 0, 10, READ, 1, wait=False))
        await b.setlk(ino, 5, 0, 9, WRITE, 1, wait=False)
        await b.setlk(ino, 5, 20, OFFSET_MAX, READ, 1, wait=False)
        assert await b.getlk(ino, 5, 0, OFFSET_MAX, READ) == (10, 19, WRITE, 0)
        assert await a.getlk(ino, 6, 15, 15, READ) == (10, 19, WRITE, 77)
        assert await a.getlk(ino, 5, 10, 19, WRITE) is None
        await a.setlk(ino, 5, 13, 14, NONE, 77, wait=False)
        await b.setlk(ino, 5, 13, 13, WRITE, 1, wait=False)
        await b.setlk(ino, 9, 0, 0, WRITE, 1, wait=False, flock=True)
        await refused(errno.EAGAIN, a.setlk(ino, 9, 0, 0, READ, 1, wait=False, flock=True))

    run(scenario)


def test_waiters_are_served_in_order_and_readers_together() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 99, WRITE, 1, wait=False)
        order: list[str] = []

        async def want(files: Files, owner: int, kind: int, label: str) -> None:
            await files.setlk(ino, owner, 0, 99, kind, 1, wait=True)
            order.append(label)
            await trio.sleep(0.5)
            if label == "w3":  # new requests do not overtake waiters, even on a free range
                await refused(errno.EAGAIN, a.setlk(ino, 70, 0, 9, READ, 1, wait=False))
            await files.setlk(ino, owner, 0, 99, NONE, 1, wait=False)

        async with trio.open_nursery() as nursery:
            requests = [
                (b, 2, READ, "r1"),
                (b, 3, READ, "r2"),
                (a, 4, WRITE, "w3"),
                (b, 5, READ, "r4"),
                (a, 6, WRITE, "w5"),
            ]
            for request in requests:
                nursery.start_soon(want, *request)
                await trio.sleep(0.3)
            await trio.sleep(5)
            assert order == []
            await a.setlk(ino, 1, 0, 99, NONE, 1, wait=False)
        assert sorted(order[:3]) == ["r1", "r2", "r4"]  # w3 is blocked, so it delays nobody
        assert order[3:] == ["w3", "w5"]
        assert await held(world, ino) == []

    run(scenario)


def test_cancelled_waiter_leaves_the_queue() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 9, READ, 1, wait=False)
        for after in (0.0002, 0.002, 0.3, 2.1, 4.0):
            with trio.move_on_after(after) as scope:
                await b.setlk(ino, 2, 0, 9, WRITE, 1, wait=True)
            assert scope.cancelled_caught
            await trio.sleep(0.05)
            start = trio.current_time()
            await b.setlk(ino, 3, 0, 9, READ, 1, wait=True)
            assert trio.current_time() - start < 0.2, "the writer before it is gone"
            await b.setlk(ino, 3, 0, 9, NONE, 1, wait=False)
        await a.setlk(ino, 1, 0, 9, NONE, 1, wait=False)
        await trio.sleep(0.1)
        assert await held(world, ino) == []

    run(scenario)


def test_interrupted_lock_restores_the_previous_ranges() -> None:
    async def scenario(world: World) -> None:
        a, _, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 1, 10, 19, READ, 1, wait=False)
        for after in (0.0, 0.0003, 0.0008, 0.0015, 0.0022, 0.003):
            with trio.move_on_after(after) as scope:
                await a.setlk(ino, 1, 0, 29, WRITE, 1, wait=True)
            await trio.sleep(0.1)
            if scope.cancelled_caught:
                assert await held(world, ino) == [(1, 10, 19, READ)]
            else:
                assert await held(world, ino) == [(1, 0, 29, WRITE)]
                await a.setlk(ino, 1, 0, 29, NONE, 1, wait=False)
                await a.setlk(ino, 1, 10, 19, READ, 1, wait=False)

    run(scenario, 5)


def test_deadlock_is_refused() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        _, other = await a.create_file(1, b"g", 0o644, os.O_RDWR)
        await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False)
        await b.setlk(other.ino, 2, 0, 9, WRITE, 1, wait=False)
        got: list[str] = []

        async def wait() -> None:
            await a.setlk(other.ino, 1, 5, 5, READ, 1, wait=True)
            got.append("a")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(0.5)
            start = trio.current_time()
            await refused(errno.EDEADLK, b.setlk(ino, 2, 0, 0, READ, 1, wait=True))
            assert trio.current_time() - start < 0.1
            await refused(errno.EAGAIN, b.setlk(ino, 2, 0, 0, READ, 1, wait=False))
            assert not got
            await b.setlk(other.ino, 2, 0, OFFSET_MAX, NONE, 1, wait=False)
        assert got == ["a"]

    run(scenario)


def test_upgrade_does_not_queue_behind_its_own_waiters() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 9, READ, 1, wait=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: b.setlk(ino, 2, 0, 9, WRITE, 1, wait=True))
            await trio.sleep(0.5)
            start = trio.current_time()
            await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=True)
            assert trio.current_time() - start < 0.1
            await a.setlk(ino, 1, 0, 9, NONE, 1, wait=False)
        assert await held(world, ino) == [(2, 0, 9, WRITE)]

    run(scenario)


@pytest.mark.parametrize("level", [levels.OLDEST, levels.newest()])
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize(
    ("flock", "outer", "inner"),
    [
        (True, (0, 9, READ), (0, 9, READ)),
        (False, (0, 9, READ), (5, 20, READ)),
        (False, (0, 9, WRITE), (10, 19, WRITE)),
    ],
)
def test_a_request_that_no_held_lock_blocks_passes_a_waiter(level, is_remote, flock, outer, inner):
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        step = b if is_remote else a
        await a.setlk(ino, 1, *outer, 1, wait=True, flock=flock)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: b.setlk(ino, 2, 0, 99, WRITE, 1, wait=True, flock=flock))
            await trio.sleep(0.5)
            with trio.fail_after(1):
                await step.setlk(ino, 3, *inner, 1, wait=True, flock=flock)
            await step.setlk(ino, 3, 0, 99, NONE, 1, wait=False, flock=flock)
            await a.setlk(ino, 1, 0, 99, NONE, 1, wait=False, flock=flock)
        assert [lock[0] for lock in await held(world, ino, flock=flock)] == [2]

    run(scenario, seeds=1, level=level)


def test_a_downgrade_is_reported_before_the_read_lock_that_it_allowed() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        directory = await a.mkdir(1, b"d", 0o755)
        fh, attr = await a.create_file(directory.ino, b"f", 0o644, os.O_RDWR)
        await a.setlk(attr.ino, 1, 20, 29, READ, 1, wait=False, fh=fh)
        await a.setlk(attr.ino, 2, 0, 9, WRITE, 1, wait=False, fh=fh)
        await held(world, attr.ino)
        for owner in (2, 1):
            await a.setlk(attr.ino, owner, 0, 9, READ, 1, wait=False, fh=fh)
        assert all(r.reported != r.ranges for r in a.client.locks.of(attr.ino).values())
        assert await held(world, attr.ino) == [(1, 0, 9, READ), (1, 20, 29, READ), (2, 0, 9, READ)]

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_request_that_must_not_block_waits_for_a_close_but_not_for_a_silent_holder(is_silent):
    async def scenario(world: World) -> None:
        a, b, ino, fa, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 0, WRITE, 1, wait=False, flock=True, fh=fa)
        await b.getattr(ino)
        closed_at = trio.current_time() + 10

        async def close_slowly(_ino: int) -> None:
            await trio.sleep_until(closed_at)
            await a.release(fa)

        a.handles.finish_closes = close_slowly
        taking = b.setlk(ino, 2, 0, 0, WRITE, 1, wait=False, flock=True)
        if is_silent:
            world.cut.add("a")
            with trio.fail_after(5):
                await refused(errno.EAGAIN, taking)
        else:
            await taking

    run(scenario, seeds=1)


def test_two_shared_flocks_may_both_become_exclusive_in_turn() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        for files, owner in ((a, 1), (b, 2)):
            await files.setlk(ino, owner, 0, 0, READ, 1, wait=False, flock=True)
        turns: list[int] = []

        async def convert(files: Files, owner: int) -> None:
            await files.setlk(ino, owner, 0, 0, WRITE, 1, wait=True, flock=True)
            turns.append(owner)
            await files.setlk(ino, owner, 0, 0, NONE, 1, wait=False, flock=True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(convert, a, 1)
            nursery.start_soon(convert, b, 2)
        assert sorted(turns) == [1, 2]

    run(scenario)


def test_refused_flock_conversion_drops_the_old_lock() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        for files in (a, b):
            await files.setlk(ino, 1, 0, 0, READ, 1, wait=False, flock=True)
        await refused(errno.EAGAIN, a.setlk(ino, 1, 0, 0, WRITE, 1, wait=False, flock=True))
        await b.setlk(ino, 1, 0, 0, WRITE, 1, wait=False, flock=True)  # else a livelock
        assert len(await held(world, ino, flock=True)) == 1

    run(scenario)


def test_locks_are_released_with_their_owner_or_handle() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fa, _ = await two_clients(world)
        second = await a.open(ino, os.O_RDWR)
        await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False, fh=fa)
        await a.setlk(ino, 2, 20, 29, WRITE, 1, wait=False, fh=fa)
        await a.setlk(ino, 3, 0, 0, WRITE, 1, wait=False, flock=True, fh=fa)
        await a.setlk(ino, 4, 40, 49, WRITE, 1, wait=False, fh=second)
        await a.flush(fa, 1)
        assert await held(world, ino) == [(2, 20, 29, WRITE), (4, 40, 49, WRITE)]
        calls = world.calls("meta.mutate", "a")
        await a.flush(fa, 1)
        assert world.calls("meta.mutate", "a") == calls, "an owner without locks costs nothing"
        await a.release(fa)
        await b.setlk(ino, 9, 0, 0, READ, 1, wait=False, flock=True)
        assert await held(world, ino) == [(4, 40, 49, WRITE)]
        await a.setlk(ino, 5, 60, 69, WRITE, 1, wait=False)
        await a.release(second)
        await trio.sleep(0.05)
        assert await held(world, ino) == []

    run(scenario)


def test_locks_and_wait_order_survive_a_leader_change() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False)
        order: list[int] = []

        async def want(files: Files, owner: int) -> None:
            await files.setlk(ino, owner, 0, 9, WRITE, 1, wait=True)
            order.append(owner)
            await files.setlk(ino, owner, 0, 9, NONE, 1, wait=False)

        async with trio.open_nursery() as nursery:
            for files, owner in ((b, 2), (a, 3), (b, 4)):
                nursery.start_soon(want, files, owner)
                await trio.sleep(0.3)
            world.lead(2)
            await trio.sleep(0.5)
            await refused(errno.EAGAIN, b.setlk(ino, 9, 5, 5, READ, 1, wait=False))
            await trio.sleep(8)
            world.lead(1)
            await trio.sleep(8)
            assert order == []
            await a.setlk(ino, 1, 0, 9, NONE, 1, wait=False)
        assert order == [2, 3, 4]

    run(scenario)


def test_lost_replies_leave_no_lock_behind() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        for turn in range(20):
            world.lose.append(lambda method, _: method in {"meta.mutate", "meta.lockwait"})
            await a.setlk(ino, 1, turn, 50, WRITE, 1, wait=True)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: b.setlk(ino, 2, 0, 50, WRITE, 1, wait=True))
                await trio.sleep(0.2 * (turn % 3))
                await a.setlk(ino, 1, 0, 50, NONE, 1, wait=False)
            assert await held(world, ino) == [(2, 0, 50, WRITE)]
            await b.setlk(ino, 2, 0, 50, NONE, 1, wait=False)
        assert await held(world, ino) == []
        assert read.totals(world.shared.state).file_locks == 0

    run(scenario)


def test_partitioned_client_loses_contended_locks_and_reports_it() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fa, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False)
        world.cut.add("a")
        start = trio.current_time()
        await b.setlk(ino, 2, 0, 9, WRITE, 1, wait=True)
        assert trio.current_time() - start == pytest.approx(world.lock_grace_s, abs=1)
        assert await held(world, ino) == [(2, 0, 9, WRITE)]
        world.cut.clear()
        await trio.sleep(5)
        for _ in range(2):
            with pytest.raises(FsError, match="locks were lost"):
                await a.fsync(fa)
        await refused(errno.EAGAIN, a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False))
        await b.setlk(ino, 2, 0, 9, NONE, 1, wait=False)
        await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False)

    run(scenario)


def test_lock_lost_before_its_reply_is_not_reported_as_held() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        outcomes: list[str] = []

        def lose_one() -> trio.Event:
            """Drop the reply to the next mutation; return an event that is set when it happens."""
            lost = trio.Event()

            def matches(method: str, _request: object) -> bool:
                if method == "meta.mutate":
                    lost.set()
                return lost.is_set()

            world.lose.append(matches)
            return lost

        async def lock(*, wait: bool) -> None:
            try:
                await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=wait)
            except FsError as error:
                outcomes.append(errno.errorcode[error.errno])
            else:
                outcomes.append("taken")

        lost = lose_one()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: lock(wait=False))
            await lost.wait()
            world.cut.add("a")
            await b.setlk(ino, 2, 0, 9, WRITE, 1, wait=True)
            world.cut.clear()
        assert outcomes == ["EAGAIN"]
        await b.setlk(ino, 2, 0, 9, NONE, 1, wait=False)
        lost = lose_one()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: lock(wait=True))
            await lost.wait()
            world.cut.add("a")
            await b.setlk(ino, 2, 0, 9, WRITE, 1, wait=True)
            world.cut.clear()
            await trio.sleep(10)
            assert outcomes == ["EAGAIN"]
            await b.setlk(ino, 2, 0, 9, NONE, 1, wait=False)
        assert outcomes == ["EAGAIN", "taken"]
        assert await held(world, ino) == [(1, 0, 9, WRITE)]

    run(scenario)


def test_lock_waiters_per_client_are_limited() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a", lock_waiters=2)
        _, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        await a.setlk(attr.ino, 1, 0, 9, WRITE, 1, wait=False)
        async with trio.open_nursery() as nursery:
            for owner in (2, 3):
                nursery.start_soon(lambda o=owner: a.setlk(attr.ino, o, 0, 9, READ, 1, wait=True))
            await trio.sleep(0.1)
            await refused(errno.ENOLCK, a.setlk(attr.ino, 4, 0, 9, READ, 1, wait=True))
            await a.setlk(attr.ino, 1, 0, 9, NONE, 1, wait=False)
        await a.setlk(attr.ino, 4, 0, 9, READ, 1, wait=True)

    run(scenario, 1)


def test_dead_waiter_blocks_others_only_briefly() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        await a.setlk(ino, 1, 0, 9, WRITE, 1, wait=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: b.setlk(ino, 2, 0, 9, WRITE, 1, wait=True))
            await trio.sleep(0.5)
            world.cut.add("b")
            await a.setlk(ino, 1, 0, 9, NONE, 1, wait=False)
            start = trio.current_time()
            await a.setlk(ino, 3, 0, 9, READ, 1, wait=True)
            assert trio.current_time() - start < 10
            nursery.cancel_scope.cancel()
        world.cut.clear()

    run(scenario)


def test_lock_holder_sees_the_writes_of_the_previous_holder() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fa, fb = await two_clients(world)
        count = 0

        async def add(files: Files, fh: int, owner: int) -> None:
            for _ in range(10):
                await files.setlk(ino, owner, 0, 7, WRITE, 1, wait=True)
                old = int(await files.read(fh, 0, 8) or b"0")
                await files.write(fh, 0, b"%8d" % (old + 1))
                await files.setlk(ino, owner, 0, 7, NONE, 1, wait=False)

        async with trio.open_nursery() as nursery:
            for files, fh, owner in ((a, fa, 1), (a, fa, 2), (b, fb, 3), (b, fb, 4)):
                nursery.start_soon(add, files, fh, owner)
                count += 10
        assert int(await a.read(fa, 0, 8)) == count

    run(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_conflicting_locks_are_never_held_together(seed: int) -> None:
    """Checks mutual exclusion under random locks, cancellations, lost replies and failovers."""

    async def scenario(world: World) -> None:
        clients = [await world.client(name) for name in ("a", "b", "c")]
        _, attr = await clients[0].create_file(1, b"f", 0o644, os.O_RDWR)
        ino = attr.ino
        holds: dict[tuple[int, int], list[int]] = {}
        taken = interrupted = deadlocks = 0

        def check(holder: tuple[int, int], start: int, end: int, kind: int) -> None:
            for other, have in holds.items():
                for byte in range(start, end + 1):
                    if other != holder and have[byte] != NONE:
                        assert kind == have[byte] == READ, (holder, other, byte)

        async def work(client: int, owner: int) -> None:
            nonlocal taken, interrupted, deadlocks
            rng = random.Random(seed * 100 + client * 10 + owner)
            files = clients[client]
            mine = holds.setdefault((client, owner), [NONE] * 10)
            for _ in range(40):
                start = rng.randrange(10)
                end, kind = rng.randrange(start, 10), rng.choice([READ, WRITE, NONE])
                before = mine[start : end + 1]
                # another owner may get a released range before this call returns
                mine[start : end + 1] = [weaker(kind, b) for b in before]
                try:
                    with trio.move_on_after(rng.choice([0.001, 0.01, 3.0, 30.0])) as scope:
                        await files.setlk(ino, owner, start, end, kind, 1, wait=rng.random() < 0.7)
                except FsError as error:
                    if error.errno not in {errno.EAGAIN, errno.EDEADLK}:
                        raise
                    deadlocks += error.errno == errno.EDEADLK
                    mine[start : end + 1] = before
                else:
                    if scope.cancelled_caught:
                        interrupted += 1
                        if kind != NONE:
                            mine[start : end + 1] = before
                    else:
                        taken += 1
                        if kind != NONE:
                            check((client, owner), start, end, kind)
                        mine[start : end + 1] = [kind] * (end + 1 - start)
                await trio.sleep(rng.choice([0.0, 0.01, 0.3]))
            mine[:] = [NONE] * 10
            await files.setlk(ino, owner, 0, OFFSET_MAX, NONE, 1, wait=False)

        async def disturb() -> None:
            rng = random.Random(seed)
            while True:
                await trio.sleep(rng.choice([0.3, 2.0]))
                if rng.random() < 0.3:
                    world.lead(rng.choice([1, 2]))
                else:
                    world.lose.append(lambda method, _: method in {"meta.mutate", "meta.lockwait"})

        async with trio.open_nursery() as faults:
            faults.start_soon(disturb)
            async with trio.open_nursery() as nursery:
                for client in range(3):
                    for owner in (1, 2):
                        nursery.start_soon(work, client, owner)
            faults.cancel_scope.cancel()
        await trio.sleep(1)
        assert await held(world, ino) == []
        assert taken > 60
        assert interrupted > 5
        assert deadlocks

    run(scenario, 1)


def test_uncontended_file_is_locked_with_one_message() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        directory = await a.mkdir(1, b"d", 0o755)
        fh, attr = await a.create_file(directory.ino, b"f", 0o644, os.O_RDWR)
        ino = attr.ino
        await a.fsync(fh)
        before = len(world.log)
        for _ in range(100):
            await a.setlk(ino, 1, 0, 9, WRITE, 7, wait=True)
            await refused(errno.EAGAIN, a.setlk(ino, 2, 5, 5, READ, 8, wait=False))
            assert await a.getlk(ino, 2, 0, OFFSET_MAX, READ) == (0, 9, WRITE, 7)
            await a.setlk(ino, 1, 0, 9, NONE, 7, wait=False)
        await a.setlk(ino, 1, 0, 9, WRITE, 7, wait=False, fh=fh)
        (blanket,) = [request for m, _, request in world.log[before:] if m == "meta.mutate"]
        assert {op.owner for op in blanket.ops} == {BLANKET}
        assert not [entry for entry in world.log[before:] if entry[0] == "meta.getlock"]
        b = await world.client("b")
        assert await b.getlk(ino, 1, 0, OFFSET_MAX, READ) == (0, 9, WRITE, 0)
        await refused(errno.EAGAIN, b.setlk(ino, 1, 9, 9, READ, 1, wait=False))
        await b.setlk(ino, 1, 10, 10, READ, 1, wait=False)
        await refused(errno.EAGAIN, a.setlk(ino, 1, 0, 20, WRITE, 7, wait=False))

    run(scenario)


def test_frequently_locked_file_is_locked_locally_until_contended() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, _, fb = await two_clients(world)

        async def turns(files: Files, count: int) -> int:
            name = "a" if files is a else "b"
            before = world.calls("meta.mutate", name)
            for _ in range(count):
                await files.setlk(ino, 1, 0, 9, WRITE, 7, wait=False)
                await files.setlk(ino, 1, 0, 9, NONE, 7, wait=False)
            return world.calls("meta.mutate", name) - before

        assert await turns(b, 20) < 12
        assert await turns(b, 20) == 0
        assert await turns(a, 1) == 3, "the first is refused, and has the lease recalled"
        assert await turns(b, 1) == 2, "local locking backs off after a recall"
        await trio.sleep(3)
        await a.setlk(ino, 1, 50, 50, WRITE, 7, wait=False)
        assert await turns(b, 10) >= 20, "another client holds a lock"
        await a.setlk(ino, 1, 50, 50, NONE, 7, wait=False)
        await trio.sleep(70)
        await turns(b, 8)
        assert await turns(b, 20) == 0
        await b.write(fb, 0, b"1")
        assert await turns(b, 20) == 0

    run(scenario)


def test_released_lease_leaves_no_lock_behind() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a", writable=8)
        b = await world.client("b")
        inos: list[int] = []
        for number in range(40):
            fh, attr = await a.create_file(1, b"f%d" % number, 0o644, os.O_RDWR)
            inos.append(attr.ino)
            await a.setlk(attr.ino, 1, 0, 9, WRITE, 7, wait=False, fh=fh)
            if number % 2:  # report this lock to the shard
                await a.client.locks.settle(attr.ino, trio.current_time() + 60)
            await a.fsync(fh)
            await a.flush(fh, 1)
            await a.release(fh)
        await trio.sleep(2)
        for ino in inos:
            await b.setlk(ino, 1, 0, 9, WRITE, 7, wait=False)

    run(scenario)


@pytest.mark.parametrize(("is_local", "allowed"), [(True, 3), (False, 4)])
def test_a_file_with_too_many_ranges_takes_no_new_owner(is_local, allowed, monkeypatch) -> None:
    """The shard allows one range more than a client that grants locks itself."""
    for module in (file_locks, lock_table):
        monkeypatch.setattr(module, "FILE_RANGES_MAX", 3)

    async def scenario(world: World) -> None:
        a, b, ino, _, _ = await two_clients(world)
        if is_local:
            b = a
            for kind in (WRITE, NONE) * 5:  # repeated use earns the right to lock locally
                await a.setlk(ino, 0, 0, 0, kind, 1, wait=False)
        for owner in range(allowed):
            await (a, b)[owner % 2].setlk(ino, owner, owner, owner, WRITE, 1, wait=False)
        assert a.client.locks.is_local(ino) == is_local
        await refused(errno.ENOLCK, a.setlk(ino, allowed, allowed, allowed, WRITE, 1, wait=False))
        await a.setlk(ino, 0, 0, 0, NONE, 1, wait=False)
        await a.setlk(ino, allowed, allowed, allowed, WRITE, 1, wait=False)
        assert await held(world, ino) == [(n, n, n, WRITE) for n in range(1, allowed + 1)]

    run(scenario, 1)
