"""The changes of a cut-off gateway take effect later only if it has kept its lease."""

import math
import os
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.locking import LOCK_GRACE_S, LockKind
from cfs.core.errors import FsError, Unavailable
from cfs.core.lock_hosts import host_id
from cfs.fs.client.shards.leader_clock import READING_S
from cfs.fs.gateway.fuse.kernel.adapter import result_of
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.nfs.blocked import BlockedLocks
from cfs.fs.gateway.smb.fence import Fence
from cfs.net.mandate import Mandate, under
from cfs.net.oncrpc.message import Origin
from tests.unit.fs.client.world import run

ORIGIN = Origin("192.0.2.7", 700, "192.0.2.1", tcp=True)
LEASE_S = 1
RENEWED = pytest.mark.parametrize("is_renewed", [True, False])


async def start(world):
    files, other = await world.client("a", delegate=False), await world.client("b", delegate=False)
    return files, other, (await other.write_file("/f", b"old", sync=True)).ino


def leased(seconds):
    mandate = Mandate()
    mandate.extend(trio.current_time() + seconds)
    return mandate


def cut(world, files):
    def refuse(method, request):
        if method == "meta.mutate" and request.session == files.client.session.id:
            raise Unavailable("cut off")
        return 0

    world.call_delay = refuse


async def reconnect(world):
    """End the cut after the lease, and leave time for retries."""
    await trio.sleep(2 * LEASE_S)
    world.call_delay = None
    await trio.sleep(2)


async def chmod(files, ino):
    with suppress(FsError):
        await files.setattr(ino, mode=0o666)


async def decide(mandate, is_renewed):
    mandate.extend(math.inf) if is_renewed else mandate.revoke()
    await trio.sleep(2)


@RENEWED
def test_a_blocked_lock_is_granted_only_under_the_lease(is_renewed):
    async def scenario(world):
        files, other, ino = await start(world)
        host = host_id(ORIGIN.address, b"client")
        held = meta.Lock(ino=ino, owner=1, kind=int(LockKind.WRITE), host=host)
        assert await other.host_locks.set(held)
        blocked = BlockedLocks(world.nursery, files.host_locks, lambda: True)
        with under(mandate := leased(LEASE_S)):
            waiting = replace(held, owner=2, waits=True)
            assert not await blocked.lock(waiting, ORIGIN, AsyncMock())
        cut(world, files)
        await other.host_locks.set(replace(held, kind=int(LockKind.NONE)))
        await reconnect(world)
        assert await other.host_locks.conflict(held) is None
        await decide(mandate, is_renewed)
        assert (await other.host_locks.conflict(held) is not None) == is_renewed

    run(scenario, seeds=1)


@RENEWED
def test_a_lost_lease_withdraws_only_the_changes_under_it(is_renewed):
    async def scenario(world):
        (files, other, _), made = await start(world), set()

        async def create(name, mandate):
            with under(mandate), suppress(FsError):
                await files.mknod(1, name, 0o644)
                made.add(name)

        await create(b"first", None)
        cut(world, files)
        mandates = {b"moved": leased(LEASE_S), b"stayed": leased(60), b"direct": None}
        for name, mandate in mandates.items():
            world.nursery.start_soon(create, name, mandate)
        await reconnect(world)
        await decide(mandates[b"moved"], is_renewed)
        assert made == {b"first", b"stayed", b"direct", *[b"moved"] * is_renewed}
        if not is_renewed:
            with pytest.raises(FsError, match="ENOENT"):
                await other.lookup(1, b"moved")

    run(scenario, seeds=3)


@RENEWED
@pytest.mark.parametrize("change", ["write", "truncate", "chmod", "unlink"])
def test_a_change_that_samba_has_begun_ends_only_under_the_lease(change, is_renewed):
    async def scenario(world):
        files, other, ino = await start(world)
        fh = await files.open(ino, os.O_WRONLY)

        async def handle(_request):
            with suppress(FsError):
                await {
                    "write": lambda: files.write(fh, 0, b"STALE"),
                    "truncate": lambda: files.setattr(ino, size=1),
                    "chmod": lambda: files.setattr(ino, mode=0o666),
                    "unlink": lambda: files.unlink(1, b"f"),
                }[change]()

        async def state():
            with suppress(FsError):
                attr = await other.lookup(1, b"f")
                return attr.size, attr.mode

        fence, before = Fence(files), await state()
        fence.open_until(trio.current_time() + LEASE_S)
        cut(world, files)
        table = fence.wrap(dict.fromkeys(Opcode, handle))
        world.nursery.start_soon(result_of, table[Opcode.WRITE](SimpleNamespace()))
        await reconnect(world)
        assert await state() == before
        if not is_renewed:
            fence.reset()
        fence.open_until(math.inf)
        await trio.sleep(2)
        assert (await state() != before) == is_renewed

    run(scenario, seeds=1)


@pytest.mark.parametrize("delay", ["none", "in transit", "at the leader", "election"])
def test_the_shard_refuses_a_change_that_was_sent_in_time_and_is_late(delay):
    async def scenario(world):
        files, other, ino = await start(world)
        with under(leased(LEASE_S)):
            await files.setattr(ino, mode=0o600)
        await other.getattr(ino)
        if delay == "in transit":
            world.call_delay = lambda method, _: 1.5 * LEASE_S * (method == "meta.mutate")
        elif delay == "at the leader":
            world.hold_recall = trio.Event()
        elif delay == "election":
            world.lead(2)
        with under(mandate := leased(10 if delay == "election" else LEASE_S)):
            world.nursery.start_soon(chmod, files, ino)
        await trio.sleep(1.5 * LEASE_S)
        if world.hold_recall is not None:
            world.hold_recall.set()
        await trio.sleep(10)
        await decide(mandate, is_renewed=False)
        is_in_time = delay in {"none", "election"}
        assert (await other.getattr(ino)).mode & 0o777 == (0o666 if is_in_time else 0o600)

    run(scenario, seeds=1)


def test_an_early_release_ends_the_retries_and_names_the_nodes_with_a_copy():
    async def scenario(world):
        files, other, ino = await start(world)
        with under(mandate := leased(60)):
            await files.setattr(ino, mode=0o600)
            await other.getattr(ino)
            cut(world, files)
            world.nursery.start_soon(chmod, files, ino)
        await trio.sleep(1)
        assert not files.client.session.hold_back()
        mandate.revoke()
        assert files.client.session.hold_back() == {1, 2}
        await reconnect(world)
        assert (await other.getattr(ino)).mode & 0o777 == 0o600

    run(scenario, seeds=1)


def test_a_reading_of_the_leaders_clock_serves_until_it_is_old():
    async def scenario(world):
        files, other, ino = await start(world)
        requests = []
        for pause_s in 0, READING_S - 10, 20:
            await trio.sleep(pause_s)
            await other.getattr(ino)
            before = world.calls("meta.mutate", "a")
            with under(leased(LEASE_S)):
                await chmod(files, ino)
            requests.append(world.calls("meta.mutate", "a") - before)
        assert requests == [2, 1, 2]

    run(scenario, seeds=1)


async def lose_write_lease(world, meanwhile):
    """Cut off the client `a` until another client has got its file."""
    world.cut.add("a")
    await trio.sleep(2 * LOCK_GRACE_S)
    await meanwhile()
    world.cut.clear()
    await trio.sleep(30)


@pytest.mark.parametrize("lease_s", [LEASE_S, math.inf, None])
@pytest.mark.parametrize("change", ["write", "chmod"])
def test_a_change_under_a_lost_write_lease_is_stored_only_with_its_mandate(change, lease_s):
    async def scenario(world):
        files, other, ino = await start(world)
        fh = await files.open(ino, os.O_WRONLY)
        await files.write(fh, 0, b"old")
        await files.fsync(fh)
        await trio.sleep(1)
        before = await files.getattr(ino)
        with under(mandate := lease_s and leased(lease_s)):
            await (files.write(fh, 3, b"LATE") if change == "write" else chmod(files, ino))

        async def undo():
            await other.setattr(ino, **{"size": 3} if change == "write" else {"mode": before.mode})

        await lose_write_lease(world, undo)
        if lease_s == LEASE_S:
            await decide(mandate, is_renewed=False)
        after = await other.getattr(ino)
        assert ((after.size, after.mode) == (3, before.mode)) == (lease_s == LEASE_S)

    run(scenario, seeds=1)


@RENEWED
def test_data_without_its_write_lease_waits_for_a_renewal_of_its_mandate(is_renewed):
    """The mandate seems valid throughout, as after a pause in which the clock stood still."""

    def renew():
        if is_renewed:
            mandate.extend(math.inf, since=trio.current_time() + 1)
        else:
            mandate.revoke()

    async def scenario(world):
        files, other, ino = await start(world)
        fh = await files.open(ino, os.O_WRONLY)
        await files.write(fh, 0, b"old")
        await files.fsync(fh)
        mandate.extend(math.inf, since=trio.current_time())
        with under(mandate):
            await files.write(fh, 3, b"LATE")
        await lose_write_lease(world, lambda: other.setattr(ino, size=3))
        assert (await other.getattr(ino)).size == (7 if is_renewed else 3)

    mandate = Mandate(lambda: trio.lowlevel.current_trio_token().run_sync_soon(renew))
    run(scenario, seeds=1)


@pytest.mark.parametrize(
    ("mode", "change", "is_stored"),
    [
        (0o666, {"mode": 0o755}, True),
        (0o666, {"mode": 0o4755}, False),
        (0o4755, {"atime_ns": 1}, True),
        (0o4755, {"mode": 0o6755}, False),
    ],
)
def test_late_data_is_not_stored_in_a_file_that_has_gained_privileges(mode, change, is_stored):
    async def scenario(world):
        files, other, ino = await start(world)
        await other.setattr(ino, mode=mode)
        await files.write(await files.open(ino, os.O_WRONLY), 3, b"LATE")
        await lose_write_lease(world, lambda: other.setattr(ino, **change))
        assert (await other.getattr(ino)).size == (7 if is_stored else 3)

    run(scenario, seeds=1)
