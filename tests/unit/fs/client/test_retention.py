"""Tests that making a file immutable keeps acknowledged writes and refuses later ones."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable
from typing import Any

import pytest
import trio

from cfs.core.api.protection import Retention, RetentionMode
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run


async def clients(world: World) -> tuple[Files, Files]:
    return await world.client("a"), await world.client("b")


async def refused(*calls: Awaitable[Any]) -> None:
    for call in calls:
        with pytest.raises(FsError) as raised:
            await call
        assert raised.value.errno == errno.EPERM


@pytest.mark.parametrize("by_writer", [True, False])
@pytest.mark.parametrize("size", [10, 100_000])
def test_a_file_holds_exactly_the_acknowledged_writes(size: int, *, by_writer: bool) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        fh, attr = await a.create_file(ROOT_INO, b"f", 0o644, os.O_WRONLY | os.O_APPEND)
        await a.sync_names()
        written = bytearray()

        async def write_until_refused() -> None:
            for number in range(250):
                await a.write(fh, 0, bytes([number]) * size)
                written.extend(bytes([number]) * size)
                await trio.sleep(0.001)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(refused, write_until_refused())
            await trio.sleep(0.005)
            await (a if by_writer else b).retention.set_flags(attr.ino, immutable=True)
        assert written
        assert await b.read_file("/f") == written
        await refused(a.fallocate(fh, 3, 0, 5), a.fallocate(fh, 0, 0, 1 << 24))
        await a.fsync(fh)
        await b.retention.set_flags(attr.ino, immutable=False)
        await a.write(fh, 0, b"more")
        assert await b.read_file("/f") == written + b"more"
        await a.close()

    run(scenario)


def test_an_append_only_file_keeps_buffered_appends_through_refusals() -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        fh, attr = await a.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"one")
        await a.retention.set_flags(attr.ino, append_only=True)
        await a.write(fh, 3, b"two")
        await refused(
            a.write(fh, 5, b"xx"),
            a.write(fh, 0, b"oNetwo!", placed=True),
            a.setattr(attr.ino, size=0),
            a.setattr(attr.ino, size=4),
            a.setattr(attr.ino, mode=0o600),
            a.setxattr(attr.ino, b"user.a", b""),
            a.open(attr.ino, os.O_WRONLY),
            a.open(attr.ino, os.O_WRONLY | os.O_APPEND | os.O_TRUNC),
            a.copy_file_range(fh, 0, fh, 3, 2),
        )

        async def write_back(offset: int, pages: bytes, delay_s: float) -> None:
            await trio.sleep(delay_s)
            assert await a.write(fh, offset, pages, placed=True) == len(pages)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_back, 11, b"four", 0)
            nursery.start_soon(write_back, 0, b"onetwothree", 0.1)
        assert await b.read_file("/f") == b"onetwothreefour"
        await a.close()

    run(scenario)


def test_a_delegation_does_not_get_around_protection() -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        await a.write_file("/top/f", b"f")
        await a.write_file("/top/g", b"g")
        ino = (await a.lookup(top, b"f")).ino
        await a.retention.set(ino, legal_hold=True)
        await refused(
            a.unlink(top, b"f"), a.rename(top, b"g", top, b"f"), a.rename(top, b"f", top, b"h")
        )
        await a.retention.set_flags(top, immutable=True)
        await trio.sleep(70)  # the directory can be delegated again
        await a.list_directory("/top")
        await refused(a.mkdir(top, b"d", 0o755), a.unlink(top, b"g"), a.mkdir(top, b"d", 0o755))
        assert await b.read_file("/top/g") == b"g"
        await a.close()

    run(scenario)


def test_object_lock_as_a_gateway_uses_it() -> None:
    async def scenario(world: World) -> None:
        gateway, mount = await clients(world)
        gateway.retention.keeps_versions = True
        bucket = (await gateway.mkdir(ROOT_INO, b"bucket", 0o755)).ino
        folder = (await gateway.mkdir(bucket, b"folder", 0o755)).ino
        await gateway.retention.anchor(folder, bucket)
        fh, attr = await gateway.create_unnamed(folder, 0o644, os.O_WRONLY)
        await gateway.write(fh, 0, b"version")
        period = Retention(RetentionMode.COMPLIANCE, world.clock.time_ns() + 30 * 10**9)
        assert gateway.retention.is_locked(await gateway.retention.set(attr.ino, retention=period))
        await gateway.link(attr.ino, folder, b"key")
        await gateway.release(fh)
        await gateway.rename(folder, b"key", folder, b"older")
        assert (await mount.retention.get(attr.ino)).retention == period
        await refused(
            gateway.unlink(folder, b"older"),
            gateway.retention.clear(attr.ino, bypass_governance=True),
            mount.rename(folder, b"older", folder, b"elsewhere"),
            mount.rename(bucket, b"folder", bucket, b"elsewhere"),
            mount.rename(ROOT_INO, b"bucket", ROOT_INO, b"elsewhere"),
            mount.open(attr.ino, os.O_WRONLY),
        )
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(mount.client, "clock", type(world.clock)())
            patch.setattr(mount.client.clock, "last", period.until_ns * 2)
            await refused(mount.open(attr.ino, os.O_WRONLY), mount.unlink(folder, b"older"))
        assert await mount.read_file("/bucket/folder/older") == b"version"
        await trio.sleep(31)
        await mount.write_file("/bucket/folder/older", b"changed")
        await mount.unlink(folder, b"older")
        await mount.close()

    run(scenario)


@pytest.mark.old_level
def test_cluster_below_feature_level_4_refuses_chattr() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        with pytest.raises(Refused, match="chattr requires feature level 4"):
            await files.retention.set_flags(ROOT_INO, immutable=True)

    run(scenario, seeds=1, level=3)
