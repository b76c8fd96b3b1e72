"""Tests of the pyfuse3 handlers' replies that an invalidation could overtake."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import pytest

from cfs.core.ids import ROOT_INO
from tests.unit.fs.client.world import World, run

handlers = pytest.importorskip("cfs.fs.gateway.fuse.libfuse.handlers")

CONTEXT = SimpleNamespace(uid=0, gid=0, pid=os.getpid(), umask=0)


def test_a_listing_is_answered_before_its_next_batch_is_fetched() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        for name in (b"f", b"g", b"h"):
            await files.mknod(ROOT_INO, name, 0o644)
        operations, readdir, reply = handlers.FuseHandlers(files), files.readdir, []

        async def one_by_one(*arguments, **options):
            assert not reply
            return (await readdir(*arguments, **options))[:1]

        def add(_token, name, _entry, cookie):
            reply.append((name, cookie))
            return True

        fh, cookie, names = await operations.opendir(ROOT_INO, CONTEXT), handlers.COOKIE_PARENT, []
        with (
            mock.patch.object(handlers.pyfuse3, "readdir_reply", add),
            mock.patch.object(files, "readdir", one_by_one),
        ):
            for _ in range(4):
                await operations.readdir(fh, cookie, None)
                if reply:
                    name, cookie = reply.pop()
                    names.append(name)
        assert sorted(names) == [b"f", b"g", b"h"]

    run(scenario, seeds=1)


def test_the_reply_to_a_link_is_not_cached() -> None:
    async def scenario(world: World) -> None:
        operations = handlers.FuseHandlers(await world.client("a"))
        for number in range(10):  # until the directory is delegated
            _, entry = await operations.create(ROOT_INO, b"%d" % number, 0o644, os.O_RDWR, CONTEXT)
        assert entry.attr_timeout
        assert not (await operations.link(entry.st_ino, ROOT_INO, b"f", CONTEXT)).attr_timeout
        assert (await operations.lookup(ROOT_INO, b"f", CONTEXT)).attr_timeout

    run(scenario, seeds=1)
