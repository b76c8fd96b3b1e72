"""NFS calls that reach a gateway after another one has already acted on them."""

import errno
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.locking import LockKind
from cfs.core.errors import FsError
from cfs.core.lock_hosts import host_id
from cfs.fs.gateway.nfs.blocked import BlockedLocks
from cfs.fs.gateway.nfs.names import Names
from tests.system.nfs_wire import CREATE, NO_ATTRIBUTES
from tests.unit.fs.client.test_compounds import pair
from tests.unit.fs.client.world import run
from tests.unit.fs.gateway.test_mandates import ORIGIN, start
from tests.unit.fs.gateway.test_nfs_costs import UNCHECKED, call, exported


@pytest.mark.parametrize("fate", ["kept", "renamed", "removed"])
def test_a_repeated_create_returns_its_own_file_or_asks_for_a_new_call(fate):
    async def scenario(world):
        files, other, top = await pair(world)
        table, parent = await exported(files, top)
        names, first = Names(files, table), call(CREATE, parent, b"f", UNCHECKED, *NO_ATTRIBUTES)
        again = call(CREATE, parent, b"f", UNCHECKED, *NO_ATTRIBUTES, xid=first.xid)
        handle = (await names.create(first))[12:44]
        if fate != "kept":
            await (
                other.unlink(top, b"f") if fate == "removed" else other.rename(top, b"f", top, b"g")
            )
            await other.mknod(top, b"f", 0o666)
            await trio.sleep(60)
        if fate == "removed":
            with pytest.raises(FsError) as raised:
                await names.create(again)
            assert raised.value.errno == errno.EAGAIN
        else:
            assert (await names.create(again))[12:44] == handle

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_at_granter", [True, False])
@pytest.mark.parametrize("read_locked", ["nothing", "the same bytes", "the next bytes"])
def test_a_cancelled_grant_is_undone_unless_that_ends_a_held_lock(read_locked, is_at_granter):
    async def scenario(world):
        files, other, ino = await start(world)
        host = host_id(ORIGIN.address, b"client")
        wanted = meta.Lock(ino=ino, owner=1, pid=1, kind=int(LockKind.WRITE), end=9, host=host)
        blocker, locks = replace(wanted, owner=2, kind=int(LockKind.READ)), other.host_locks
        assert await locks.set(blocker)
        if read_locked != "nothing":
            first = 0 if read_locked == "the same bytes" else 10
            assert await locks.set(replace(blocker, owner=1, start=first, end=first + 9))
        granter = BlockedLocks(world.nursery, files.host_locks, lambda: True)
        notify = AsyncMock()
        assert not await granter.lock(replace(wanted, waits=True), ORIGIN, notify)
        await locks.set(replace(blocker, kind=int(LockKind.NONE)))
        await trio.sleep(1)
        notify.assert_awaited_once()
        successor = BlockedLocks(world.nursery, locks, lambda: True)
        await (granter if is_at_granter else successor).cancel(wanted)
        is_locked = await locks.conflict(replace(wanted, owner=3)) is not None
        assert is_locked == (read_locked == "the same bytes")

    run(scenario, seeds=1)
