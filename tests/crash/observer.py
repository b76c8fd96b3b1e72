"""A second client, for the operation `observe`: it reads the attributes of a directory.

It always asks for a flush of the delegation, as a client does after several handoffs.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import trio

from tests.crash import points
from tests.sim.cluster import Cluster


class Observer:
    """Reads attributes on a machine of its own, which no crash affects."""

    def __init__(self) -> None:
        self._ask, self._asked = trio.open_memory_channel[tuple[int, trio.Event]](0)

    async def start(self, cluster: Cluster, directory: int) -> None:
        """Start the client, and open its session in a directory's shard."""
        cluster.nursery.start_soon(cluster.client, cluster.new_client("observer"), self._serve)
        await self.observe(directory)

    async def observe(self, directory: int) -> None:
        """Return once the client has a directory's attributes."""
        done = trio.Event()
        await self._ask.send((directory, done))
        await done.wait()

    async def _serve(self, files: Any, _life: Any) -> None:
        busy = files.client.busy_directories
        busy.declines = busy.wants_flush = lambda _ino: True
        async for directory, done in self._asked:
            await files.getattr(directory)
            done.set()
            await trio.sleep(1e-6)  # the operation returns
            if points.armed is not None:  # a crash point, even if nothing has become durable
                with suppress(OSError):
                    points.armed()
