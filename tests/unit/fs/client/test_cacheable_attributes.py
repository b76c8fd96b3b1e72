"""Tests that attributes which the kernel may cache stay correct while data is committed."""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
import trio

from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.ranges import KEEP_SIZE, PUNCH_HOLE
from cfs.fs.gateway.fuse.kernel import message
from tests.unit.fs.client.world import SlowKernel, World, run
from tests.unit.seeds import seeds

STEPS = 150


async def change(files: Files, fh: int, ino: int, rng: random.Random) -> None:
    """Apply a random change to a file."""
    kind, offset = rng.random(), rng.choice((0, 0, 5_000, 70_000))
    if kind < 0.5:
        await files.write(fh, offset, rng.randbytes(rng.choice((1, 4096, 30_000, 90_000))))
    elif kind < 0.7:
        await files.setattr(ino, size=rng.choice((0, 0, 3_000, 100_000)))
    elif kind < 0.8:
        await files.fallocate(fh, PUNCH_HOLE | KEEP_SIZE, offset, 6_000)
    elif kind < 0.9:
        await files.setattr(ino, mtime_ns=rng.randrange(1 << 60))
    else:
        await files.setattr(ino, mode=rng.choice((0o600, 0o644)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12))
def test_cacheable_attributes_stay_correct(seed: int) -> None:
    async def scenario(world: World) -> None:
        files, rng, dirty = await world.client("a"), random.Random(seed), 0
        for _ in range(STEPS):
            name = b"%d" % rng.randrange(1 << 60)
            fh, attr = await files.create_file(ROOT_INO, name, 0o644, os.O_RDWR)
            for _ in range(rng.randrange(1, 5)):
                await change(files, fh, attr.ino, rng)
            cached = message.attributes(await files.getattr(attr.ino), 0)
            if files.trust_left_s(attr.ino):
                dirty += files.handle(fh).file.unclean
                for _ in range(4):
                    await trio.sleep(rng.choice((0, 0.02, 0.3, 2)))
                    assert message.attributes(await files.getattr(attr.ino), 0) == cached
            await files.release(fh)
        assert dirty > STEPS // 10

    run(scenario, seeds=1)


def test_data_loss_invalidates_the_kernel_cache() -> None:
    invalidated: set[int] = set()

    class Kernel(SlowKernel):
        async def invalidate(self, ino: int) -> None:
            invalidated.add(ino)

    async def refuse(*_: Any, **__: Any) -> None:
        raise Refused("no such tenant")

    async def scenario(world: World) -> None:
        files = await world.client("a")
        files.attach(Kernel())
        fh, attr = await files.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
        await files.write(fh, 0, bytes(100_000))
        assert files.trust_left_s(attr.ino)
        files.client.writeback._uploads.write = refuse
        with pytest.raises(Refused):
            await files.fsync(fh)
        await trio.sleep(1)
        assert attr.ino in invalidated
        assert (await files.getattr(attr.ino)).size == 0

    run(scenario, seeds=1)
