"""A change to a file without a name takes nothing along that was done after it.

Such a file goes with its last handle. An operation in line that came too late would fail, and so
would all those behind it, though they were shown as done.
"""

from __future__ import annotations

import contextlib
import os

import pytest
import trio

from cfs.core.errors import FsError
from cfs.core.meta import read
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run

LATE_S = 3.5
"""Longer than between two renewals, shorter than an attempt."""

CHANGES = {
    "mode": lambda files, ino: files.setattr(ino, mode=0o600),
    "size": lambda files, ino: files.setattr(ino, size=0),
    "xattr": lambda files, ino: files.setxattr(ino, b"user.a", b"1"),
}


async def unnamed(files: Files, directory: int) -> tuple[int | None, int]:
    handle, attr = await files.create_unnamed(directory, 0o644, os.O_RDWR)
    await files.write(handle, 0, b"bytes")
    return handle, attr.ino


async def removed(files: Files, directory: int) -> tuple[int | None, int]:
    handle, attr = await files.create_file(directory, b"f", 0o644, os.O_RDWR)
    await files.write(handle, 0, b"bytes")
    await files.unlink(directory, b"f")
    return handle, attr.ino


async def removed_and_closed(files: Files, directory: int) -> tuple[int | None, int]:
    handle, attr = await files.create_file(directory, b"f", 0o644, os.O_RDWR)
    await files.release(handle)
    await files.sync_names()
    await files.unlink(directory, b"f")
    files.client.session.trusted_lane(0).hurry()
    await trio.sleep(0.0001)  # the removal is on its way alone
    return None, attr.ino


@pytest.mark.parametrize("leader", [None, 2])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("nameless", [unnamed, removed, removed_and_closed])
def test_what_follows_a_change_to_a_nameless_file_is_kept(nameless, change, leader) -> None:
    async def main(world: World) -> None:
        files = await world.client("a")
        directory = (await files.mkdir(1, b"d", 0o755)).ino
        await trio.sleep(10)  # the reaper waits after a start
        await files.getattr(directory)
        await files.mknod(directory, b"first", 0o644)
        assert files.client.delegations.here(directory)
        handle, ino = await nameless(files, directory)
        first = files.client.session.numbering()[0]
        world.call_delay = lambda _, request: LATE_S * (getattr(request, "first_seq", 0) >= first)
        with contextlib.suppress(FsError):
            await CHANGES[change](files, ino)
        if handle is not None:
            await files.release(handle)
        await files.mknod(directory, b"next", 0o644)
        if leader:
            world.lead(leader)
            world.call_delay = lambda method, _: 5.0 * (method == "meta.mutate")
        await trio.sleep(15)
        world.call_delay = None
        await trio.sleep(15)
        other = await world.client("b")
        await other.lookup(directory, b"next")
        assert not files.client.ownership.losses
        assert not read.orphans(world.shared.state, 0, 10)

    run(main)
