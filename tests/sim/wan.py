"""Counts the round trips of site replication, on virtual time.

Run with `python -m tests.sim.wan`. Two sites with eight shards are 80 ms apart. The link loses
nothing, and allows 4 MiB in flight on each connection, as Linux does. A step costs its duration
divided by the round-trip time, which includes a little for the work within each site.
"""

from __future__ import annotations

import dataclasses
import os
import random
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from cfs.core.root import commands
from cfs.fs.root.sites.follower import Follower
from cfs.net import memory
from cfs.net.tasks import run_all
from tests.sim.engine import simulate
from tests.sim.pairs.rig import CODED, Rig
from tests.sim.run import tracing
from tests.sim.sites import B, SimLinks

ROUND_TRIP_S = 0.08
SHAPE = dataclasses.replace(CODED, shards=8)
DIRECTORIES = 24
SMALL_BYTES = 70_000
"""Too large to be stored inline."""
STEP_S = 600.0
Work = Callable[[Any], Awaitable[object]]


class Wan:
    """Writes at the primary, and times the pass that replicates each change."""

    def __init__(self, clock: Any) -> None:
        self._rig = rig = Rig("wan", SHAPE, clock, tracing(clock, show=False))
        self._rng = random.Random("wan")
        self._written: dict[str, bytes] = {}
        self._passes: list[float] = []
        self.round_trips: dict[str, int] = {}
        memory.PIPE_BYTES = 4 << 20
        nearby, fetch_point = rig.network.delay, Follower.fetch_point

        def delay(source: str, target: str) -> float:
            return nearby(source, target) + (source[0] != target[0]) * ROUND_TRIP_S / 2

        async def timed(*arguments: Any, **options: Any) -> Any:
            began = trio.current_time()
            published = await fetch_point(*arguments, **options)
            self._passes.append(trio.current_time() - began)
            return published

        rig.network.delay, Follower.fetch_point = delay, timed  # type: ignore[method-assign]

    async def run(self) -> None:
        rig = self._rig
        async with rig.running():
            await rig.primary.client(partial(self._small_files, "first", 1))
            rig.secondary = secondary = rig.new_site(B, SHAPE, rig.primary)
            SimLinks.sites[B] = secondary.cluster
            await secondary.start(rig.nursery)
            for site in rig.sites:
                await site.cluster.operate(commands.Set(name="site_period_s", value=3600.0))
            await trio.sleep(15.0)  # the first copy
            await self._step("no change", lambda files: files.sync())
            await self._step("a file in each directory", partial(self._small_files, "one", 1))
            await self._step("120 small files", partial(self._small_files, "many", 5))
            await self._step("a file of 32 MiB", partial(self._write, "large", 32 << 20))
            await self._step("40 scattered chunks", self._scattered)
            await secondary.client(self._compare)
            await secondary.command("site_failover", site=secondary.name)
            self._note("the last pass of a failover", self._passes[-1])
            await rig.primary.command("site_failover", site=rig.primary.name)
            await self._fail_back()
            await rig.primary.client(self._compare)

    async def _step(self, name: str, work: Work) -> None:
        await self._rig.primary.client(work)
        await self._next_pass()
        self._note(name, self._passes[-1])

    async def _next_pass(self) -> None:
        count = len(self._passes)
        await self._rig.secondary.command("site_replication", paused=False)
        with trio.fail_after(STEP_S):
            while len(self._passes) == count:  # noqa: ASYNC110 - polls the cluster
                await trio.sleep(0.1)
        await trio.sleep(1.0)

    async def _fail_back(self) -> None:
        secondary = self._rig.secondary
        await self._next_pass()
        with self._rig.partitioned():
            await self._rig.primary.client(partial(self._write, "d0/diverged", 30_000))
            await secondary.command("site_failover", site=secondary.name, accept_loss=True)
        await trio.sleep(10.0)
        began = trio.current_time()
        number = (await secondary.command("site_failback"))["id"]
        with trio.fail_after(STEP_S):
            while secondary.job_state(number) == "running":  # noqa: ASYNC110 - polls the cluster
                await trio.sleep(0.1)
        assert secondary.job_state(number) == "done"
        self._note("failback after a disaster", trio.current_time() - began)

    def _note(self, name: str, seconds: float) -> None:
        self.round_trips[name] = round(seconds / ROUND_TRIP_S)

    async def _write(self, name: str, size: int, files: Any, *, sync: bool = True) -> None:
        path = f"{self._rig.oracle.top}/{name}"
        self._written[path] = self._rng.randbytes(size)
        await files.write_file(path, self._written[path], sync=sync)

    async def _small_files(self, stem: str, count: int, files: Any) -> None:
        """Write to all directories at once, so that their files alternate within segments."""

        async def fill(directory: int) -> None:
            await files.make_directories(f"{self._rig.oracle.top}/d{directory}")
            for number in range(count):
                await self._write(f"d{directory}/{stem}{number}", SMALL_BYTES, files, sync=False)

        await run_all(fill, range(DIRECTORIES))
        await files.sync()

    async def _scattered(self, files: Any) -> None:
        """Overwrite 40 places of the large file, and then every second one again."""
        path = f"{self._rig.oracle.top}/large"
        data = bytearray(self._written[path])
        handle = await files.open((await files.walk(path)).ino, os.O_WRONLY)
        for step in (400_000, 800_000):
            for at in range(0, 40 * 400_000, step):
                data[at : at + 20_000] = new = self._rng.randbytes(20_000)
                await files.write(handle, at, new)
            await files.fsync(handle)
        await files.release(handle)
        self._written[path] = bytes(data)

    async def _compare(self, files: Any) -> None:
        for path, data in self._written.items():
            assert await files.read_file(path) == data, path


def main() -> None:
    async def run(clock: Any) -> dict[str, int]:
        wan = Wan(clock)
        await wan.run()
        return wan.round_trips

    for name, count in simulate(run, 0).items():
        sys.stdout.write(f"{name}: {count}\n")


if __name__ == "__main__":
    main()
