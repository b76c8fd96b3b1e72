"""What a kernel may keep of a file stays true while what was written to it is committed."""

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
from cfs.fs.gate.kernel import message
from tests.unit.fs.client.world import SlowKernel, World, run
from tests.unit.seeds import seeds

STEPS = 150


async def change(files: Files, fh: int, ino: int, chance: random.Random) -> None:
    """Change a file in one of the ways there are."""
    kind, offset = chance.random(), chance.choice((0, 0, 5_000, 70_000))
    if kind < 0.5:
        await files.write(fh, offset, chance.randbytes(chance.choice((1, 4096, 30_000, 90_000))))
    elif kind < 0.7:
        await files.setattr(ino, size=chance.choice((0, 0, 3_000, 100_000)))
    elif kind < 0.8:
        await files.fallocate(fh, PUNCH_HOLE | KEEP_SIZE, offset, 6_000)
    elif kind < 0.9:
        await files.setattr(ino, mtime_ns=chance.randrange(1 << 60))
    else:
        await files.setattr(ino, mode=chance.choice((0o600, 0o644)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12))
def test_attributes_that_may_be_kept_stay_true(seed: int) -> None:
    async def scenario(world: World) -> None:
        files, chance, dirty = await world.client("a"), random.Random(seed), 0
        for _ in range(STEPS):
            name = b"%d" % chance.randrange(1 << 60)
            fh, attr = await files.create_file(ROOT_INO, name, 0o644, os.O_RDWR)
            for _ in range(chance.randrange(1, 5)):
                await change(files, fh, attr.ino, chance)
            shown = message.attributes(await files.getattr(attr.ino), 0)
            if files.trust_left_s(attr.ino):
                dirty += files.handle(fh).file.unclean
                for _ in range(4):
                    await trio.sleep(chance.choice((0, 0.02, 0.3, 2)))
                    assert message.attributes(await files.getattr(attr.ino), 0) == shown
            await files.release(fh)
        assert dirty > STEPS // 10

    run(scenario, seeds=1)


def test_a_kernel_hears_of_bytes_that_were_lost() -> None:
    told: set[int] = set()

    class Kernel(SlowKernel):
        async def invalidate(self, ino: int) -> None:
            told.add(ino)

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
        assert attr.ino in told
        assert (await files.getattr(attr.ino)).size == 0

    run(scenario, seeds=1)
