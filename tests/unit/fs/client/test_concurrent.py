"""Tests that concurrent tasks on one or two clients never read stale data from a file.

Each block is a register. A read may return a write's value unless another change to the block
started after that write ended, and ended before the read started.
"""

from __future__ import annotations

import os
import random
from dataclasses import dataclass

import pytest
import trio

from cfs.fs.client.files import Files
from cfs.fs.client.ranges import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from tests.unit.fs.client.world import World, run
from tests.unit.seeds import seeds

BLOCK = 4096
BLOCKS = 24
ZERO = 0


@dataclass
class Change:
    """A recorded test write of one value to a range of file blocks, with start and end times.

    The range is `[first, stop)`.
    """

    value: int
    first: int
    stop: int
    begun: float
    ended: float = float("inf")


class Registers:
    def __init__(self) -> None:
        self.changes = [Change(ZERO, 0, BLOCKS, -1, -1)]

    def begin(self, value: int, first: int, stop: int) -> Change:
        self.changes.append(Change(value, first, stop, trio.current_time()))
        return self.changes[-1]

    def allowed(self, block: int, begun: float) -> set[int]:
        """Return the values that a read of a file block may see, given concurrent writes.

        The read started at `begun` and ends now.
        """
        changes = [c for c in self.changes if c.first <= block < c.stop]
        latest = max((c.begun for c in changes if c.ended < begun), default=-1)
        return {c.value for c in changes if c.ended >= latest}


async def work(
    files: Files, fh: int, ino: int, registers: Registers, rng: random.Random, steps: int
) -> None:
    calls = ("write", "cut", "punch", "sync", "forget", "pause", "read")
    weights = [rng.choice((0, 1, 4)) for _ in calls[1:]]  # a different mix for each task
    for call in rng.choices(calls, (2, *weights), k=steps):
        first = rng.randrange(BLOCKS)
        stop = min(BLOCKS, first + rng.choice((1, 2, 5, 12)))
        at, length = first * BLOCK, (stop - first) * BLOCK
        match call:
            case "write":
                value = len(registers.changes)
                change = registers.begin(value, first, stop)
                await files.write(fh, at, value.to_bytes(4, "big") * (length // 4))
                change.ended = trio.current_time()
            case "cut":
                first = rng.choice((0, first))
                change = registers.begin(ZERO, first, BLOCKS)
                await files.setattr(ino, size=first * BLOCK)
                change.ended = trio.current_time()
            case "punch":
                change = registers.begin(ZERO, first, stop)
                mode = rng.choice((PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE | KEEP_SIZE, ZERO_RANGE))
                await files.fallocate(fh, mode, at, length)
                change.ended = trio.current_time()
            case "sync":
                await files.fsync(fh)
            case "forget":
                files.handle(fh).file.tiles_epoch = -1  # as when there are too many extents
            case "pause":
                await trio.sleep(rng.choice((0.001, 0.003, 0.02, 0.6)))
            case "read":
                begun = trio.current_time()
                data = (await files.read(fh, at, length)).ljust(length, b"\0")
                for number in range(first, stop):
                    block = data[(number - first) * BLOCK :][:BLOCK]
                    value = int.from_bytes(block[:4], "big")
                    assert block == block[:4] * (BLOCK // 4), "torn"
                    allowed = registers.allowed(number, begun)
                    assert value in allowed, (number, value, allowed, begun)
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("seed", seeds(12))
def test_reads_never_return_stale_data(seed: int) -> None:
    async def scenario(world: World) -> None:
        rng = random.Random(seed)
        names = ("a", "b")[: 1 + seed % 2]
        clients = [await world.client(name, layout=8 * BLOCK) for name in names]
        world.reply_delay = lambda method, _: rng.choice((0, 0.002, 0.01))
        registers = Registers()
        _, attr = await clients[0].create_file(1, b"f", 0o644, os.O_RDWR)
        async with trio.open_nursery() as nursery:
            for number in range(4):
                files = clients[number % len(clients)]
                fh = await files.open(attr.ino, os.O_RDWR)
                task_rng = random.Random(rng.random())
                nursery.start_soon(work, files, fh, attr.ino, registers, task_rng, 120)

    run(scenario, 1)
