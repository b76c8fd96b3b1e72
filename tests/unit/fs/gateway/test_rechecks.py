"""Tests of permission rechecks when the kernel decided on outdated attributes."""

from __future__ import annotations

import os
from typing import NamedTuple

import pytest

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.fuse.callers import NO_ID, Callers
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.permissions import Permissions
from cfs.fs.gateway.squashing import NOBODY
from tests.unit.fs.client.world import World, run


class Origin(NamedTuple):
    uid: int
    gid: int
    pid: int = 0


def test_a_request_without_a_uid_uses_its_threads_credentials() -> None:
    callers = Callers()
    own = Caller(os.geteuid(), os.getegid(), tuple(os.getgroups())) if os.geteuid() else None
    assert callers.of(NO_ID, NO_ID, os.getpid()) == own
    assert callers.of(NO_ID, NO_ID, 0) == Caller(NOBODY, NOBODY)


def test_a_create_that_loses_a_race_opens_only_what_its_caller_may() -> None:
    async def scenario(world: World) -> None:
        files, other = await world.client("a"), await world.client("b")
        permissions = Permissions(files, Inodes(), Callers())
        fh, _ = await other.create_file(ROOT_INO, b"f", 0o600, os.O_WRONLY, uid=7)
        await other.write(fh, 0, b"secret")
        flags = os.O_RDWR | os.O_TRUNC
        with pytest.raises(FsError, match="has no permission"):
            await permissions.create_file(Origin(8, 8), (ROOT_INO, b"f"), 0o644, flags, 0)
        assert await other.read_file("/f") == b"secret"
        await permissions.create_file(Origin(7, 7), (ROOT_INO, b"f"), 0o644, flags, 0)
        _, created = await permissions.create_file(Origin(8, 9), (ROOT_INO, b"g"), 0o644, flags, 0)
        assert (created.uid, created.gid) == (8, 9)

    run(scenario, seeds=1)


def test_a_chmod_that_a_chown_overtakes_is_refused() -> None:
    async def scenario(world: World) -> None:
        files, other = await world.client("a"), await world.client("b")
        inodes = Inodes()
        permissions = Permissions(files, inodes, Callers())
        attr = await other.mknod(ROOT_INO, b"f", 0o644, uid=7, gid=7)
        inodes.looked_up(attr.ino)
        inodes.reported(attr)

        async def overtaken(caller: Caller | None) -> Attr:
            await other.setattr(attr.ino, uid=0)
            return await files.setattr(attr.ino, mode=0o4755, caller=caller)

        with pytest.raises(FsError, match="may not"):
            await permissions.as_owner(Origin(7, 7), attr.ino, overtaken, mode=0o4755)
        inodes.reported(await files.getattr(attr.ino))  # an answer that the kernel may have dropped
        with pytest.raises(FsError, match="may not"):
            await permissions.as_owner(Origin(7, 7), attr.ino, overtaken, mode=0o4755)

    run(scenario, seeds=1)
