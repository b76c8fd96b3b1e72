"""A lock that a client has granted locally stays exclusive when the feature level rises."""

import errno
import os

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.locking import OFFSET_MAX, LockKind
from cfs.core.errors import FsError
from tests.unit.fs.client.world import run


@pytest.mark.parametrize("level", [1, levels.STALLS - 1, levels.STALLS, levels.newest()])
def test_an_idle_lease_takes_no_local_lock_with_it(level):
    async def scenario(world):
        holder = await world.client("holder")
        fh, attr = await holder.create_file(1, b"f", 0o644, os.O_RDWR)
        for kind in (LockKind.WRITE, LockKind.NONE) * 4 + (LockKind.WRITE,):
            await holder.setlk(attr.ino, 1, 0, OFFSET_MAX, kind, 1, wait=False, fh=fh)
        assert holder.client.locks.is_local(attr.ino)
        world.map = holder.client.router._view.map = replace(world.map, level=levels.newest())
        await trio.sleep(5)
        assert holder.client.inodes[attr.ino].writable == (level < levels.STALLS)
        rival = await world.client("rival")
        with pytest.raises(FsError) as refusal:
            await rival.setlk(attr.ino, 2, 0, OFFSET_MAX, LockKind.WRITE, 2, wait=False)
        assert refusal.value.errno == errno.EAGAIN

    run(scenario, seeds=1, level=level)
