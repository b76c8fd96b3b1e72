"""Simulated workloads that look for memory held by reference cycles, and for failing slow jobs.

They inject no faults.

Run with `python -m tests.sim.everyday`. Python's cycle collector runs so rarely that large buffers
must not be part of a cycle. It is disabled here, and after each data-path workload it reports the
objects that only it would have freed, in clients, metadata nodes and storage nodes alike. A job in
which the cluster acts as its own client may outlast every client timer, so it must be authorised
for all calls that those timers make.
"""

from __future__ import annotations

import contextlib
import gc
import os
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import structlog
import trio

from cfs.core.api.trees import CloneTree
from cfs.core.ids import ROOT_INO
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.trace import Trace

BUFFER_BYTES = 4096
"""Smallest buffer to report as held in a reference cycle.

Smaller ones trigger the collector early enough by their count.
"""
CALL_BYTES = 256 << 10
JOB_S = 25.0
"""Duration of a deliberately slow background job, so that all client timers fire during it.

It is over twice the longest client timer (atime updates).
"""


class Everyday:
    """The fault-free workloads of one simulated client."""

    def __init__(self, files: Any) -> None:
        self._files = files
        self._data = random.Random(1).randbytes(12 << 20)

    async def stream(self) -> None:
        """Write a large file from the client's request buffer, as a gateway does; read it back."""
        fh, _ = await self._files.create_file(ROOT_INO, b"large", 0o644, os.O_RDWR)
        buffer = self._files.client.receive_buffer
        for at in range(0, len(self._data), CALL_BYTES):
            piece = self._data[at : at + CALL_BYTES]
            buffer.free_area[: len(piece)] = piece
            await self._files.write(fh, at, buffer.keep(len(piece)) or piece)
            await trio.sleep(0.001)
        await self._files.fsync(fh)
        assert await self._files.read(fh, 5 << 20, 1 << 20) == self._data[5 << 20 : 6 << 20]
        await self._files.release(fh)

    async def files(self) -> None:
        """Run a test workload that writes and syncs five files, sized 300 bytes to 3 MiB."""
        for size in (300, 9000, 70_000, 300_000, 3 << 20):
            name = b"of %d" % size
            fh, _ = await self._files.create_file(ROOT_INO, name, 0o644, os.O_RDWR)
            await self._files.write(fh, 0, self._data[:size])
            await self._files.release(fh)
        await self._files.sync()

    async def clone(self) -> None:
        """Clone a directory tree so slowly that all periodic client tasks run meanwhile."""
        folder = await self._files.mkdir(ROOT_INO, b"tree", 0o755)
        for number in range(20):
            name = b"%d" % number
            fh, _ = await self._files.create_file(folder.ino, name, 0o644, os.O_RDWR)
            await self._files.write(fh, 0, self._data[:3000])
            await self._files.release(fh)
        await self._files.sync()
        request = CloneTree(
            source=folder.ino,
            parent=ROOT_INO,
            name=b"twin",
            path="/twin",
            restore=False,
            remove=False,
            caller=None,
            rate=int(20 * 4096 / JOB_S),
        )
        number = (await self._files.take_tree(request))["id"]
        job = {"state": "running"}
        with trio.fail_after(4 * JOB_S):
            while job["state"] == "running":
                await trio.sleep(1.0)
                job = await self._files.job(number, None)
        assert job["state"] == "done", job
        assert await self._files.read_file("/twin/7") == self._data[:3000]


async def cyclic_garbage(work: Callable[[], Awaitable[None]]) -> Counter[str]:
    """Run a workload; return the buffer bytes held by Python reference cycles, by object type."""
    gc.collect()
    await work()
    await trio.sleep(2.0)
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    held: Counter[str] = Counter()
    for garbage in gc.garbage:
        for buffer in (garbage, *gc.get_referents(garbage)):  # the collector does not track bytes
            if (size := _size(buffer)) >= BUFFER_BYTES:
                held[type(garbage).__qualname__] += size
    gc.garbage.clear()
    return held


def _size(buffer: object) -> int:
    if type(buffer) in {bytes, bytearray}:
        return len(buffer)  # type: ignore[arg-type]
    if type(buffer) is memoryview:
        with contextlib.suppress(ValueError):  # released: it holds nothing
            return buffer.nbytes
    return 0


async def main(clock: Any) -> int:
    """Run each workload, print its cyclic garbage, and return the number of failures."""
    trace = Trace(clock, show=False)
    events: Counter[str] = Counter()

    def log(logger: Any, method: str, event: dict[str, Any]) -> str:
        events[event["event"]] += 1
        return trace.log(logger, method, event)

    structlog.configure(
        processors=[log],
        logger_factory=structlog.ReturnLoggerFactory(),
        cache_logger_on_first_use=False,
    )
    cluster = Cluster(seed="everyday", shape=Shape(clients=1), clock=clock, trace=trace)
    done, failures = [], 0

    async def live(files: Any, _life: Any) -> None:
        nonlocal failures
        everyday = Everyday(files)
        for work in (everyday.stream, everyday.files, everyday.clone):
            held = await cyclic_garbage(work)
            failures += bool(held)
            print(work.__name__, "left in cycles:", dict(held) or "nothing")
            done.append(work.__name__)

    async with trio.open_nursery() as nursery:
        await cluster.make(nursery)
        machine = cluster.new_client("client1")
        await cluster.client(machine, live)
        nursery.cancel_scope.cancel()
    lost = events["job_client_lost"]
    print("done:", *done, *machine.failures, f"and jobs lost their connection {lost} times")
    return failures + len(machine.failures) + lost


if __name__ == "__main__":
    sys.exit(bool(simulate(main, 1)))
