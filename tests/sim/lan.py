"""Counts the round trips that a client's operations wait for, on virtual time.

Run with `python -m tests.sim.lan`. Each operation is timed without a delay, and with 1 ms between
all machines. The difference per operation, in milliseconds, is its number of round trips.
"""

from __future__ import annotations

import dataclasses
import os
import random
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from tests.sim.engine import simulate
from tests.sim.pairs.rig import CODED, Rig
from tests.sim.run import tracing

SHAPE = dataclasses.replace(CODED, metas=3, shards=2)
NEAR_S, ROUND_TRIP_S = 0.00001, 0.001
COUNT = 60
BLOCK_BYTES, BLOCKS = 4096, 2048


class Workload:
    """One client that writes a directory, and another that reads and empties it."""

    def __init__(self, top: str) -> None:
        self._top = top
        self._rng = random.Random(top)
        self.seconds: dict[str, float] = {}

    async def write(self, files: Any) -> None:
        top, data = self._top, self._rng.randbytes
        ino = (await files.make_directories(top)).ino
        await self._time("create", files, lambda n: files.write_file(f"{top}/f{n}", data(8192)))
        await self._time("rename", files, lambda n: files.rename(ino, b"f%d" % n, ino, b"%d" % n))
        await files.write_file(f"{top}/large", data(BLOCKS * BLOCK_BYTES), sync=True)
        await files.write_file(f"{top}/log", b"")
        log = await files.open((await files.walk(f"{top}/log")).ino, os.O_WRONLY)

        async def append(number: int) -> None:
            await files.write(log, number * BLOCK_BYTES, data(BLOCK_BYTES))
            await files.fsync(log)

        await self._time("append and fsync", files, append)
        await files.release(log)

    async def read(self, files: Any) -> None:
        top = self._top
        ino = (await files.walk(top)).ino
        await self._time("first stat", files, lambda n: files.walk(f"{top}/{n}"))
        await self._time("first read", files, lambda n: files.read_file(f"{top}/{n}"))
        large = await files.open((await files.walk(f"{top}/large")).ino, os.O_RDONLY)
        offsets = [block * BLOCK_BYTES for block in self._rng.sample(range(BLOCKS), COUNT)]
        await self._time("random read", files, lambda n: files.read(large, offsets[n], BLOCK_BYTES))
        await files.release(large)
        await self._time("unlink", files, lambda n: files.unlink(ino, b"%d" % n))

    async def _time(self, name: str, files: Any, act: Callable[[int], Awaitable[object]]) -> None:
        began = trio.current_time()
        for number in range(COUNT):
            await act(number)
        await files.sync()
        self.seconds[name] = (trio.current_time() - began) / COUNT


async def _run(clock: Any) -> dict[str, float]:
    rig = Rig("lan", SHAPE, clock, tracing(clock, show=False))
    near, far = (Workload(f"{rig.oracle.top}/{name}") for name in ("near", "far"))
    async with rig.running():
        for workload, one_way_s in ((near, NEAR_S), (far, NEAR_S + ROUND_TRIP_S / 2)):
            rig.network.base_s, rig.network.jitter_s = one_way_s, 0.0
            await rig.primary.client(workload.write)
            await rig.primary.client(workload.read)
    return {name: (far.seconds[name] - near.seconds[name]) / ROUND_TRIP_S for name in near.seconds}


if __name__ == "__main__":
    for step, count in simulate(_run, 0).items():
        sys.stdout.write(f"{step}: {count:.2f}\n")
