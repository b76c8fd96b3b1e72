"""Asks all shards at once. What is raised is the first failure, when all have ended."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from cfs.core.api.snapshots import Stage, TakePart
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import results
from cfs.fs.root.segments.sweep import Shards
from cfs.net.tasks import run_all

AT_ONCE = 64


class AllShards:
    """The shards of this cluster; `count` says how many there are."""

    def __init__(self, shards: Shards, count: Callable[[], int]) -> None:
        self._shards = shards
        self._count = count

    async def each(self, act: Callable[[ShardId], Awaitable[Any]]) -> None:
        """Do something with every shard."""
        await run_all(act, map(ShardId, range(self._count())), at_once=AT_ONCE)

    async def command(self, command: shard_commands.Command, *, timeout_s: float) -> None:
        """Have every shard apply a command."""
        await self.each(
            lambda shard: self._shards.command(group_of(shard), command, timeout_s=timeout_s)
        )

    async def repeat(self, command: shard_commands.Command, *, timeout_s: float) -> None:
        """Have every shard apply a command that does a part at a time, until nothing is left."""

        async def act(shard: ShardId) -> None:
            await repeat(self._shards, group_of(shard), command, timeout_s=timeout_s)

        await self.each(act)

    async def scan(
        self, step: Callable[[bytes], shard_commands.Command], *, timeout_s: float
    ) -> int:
        """Run a scan to its end in every shard; `step` makes the command for a cursor.

        Return the number of records that were changed.
        """
        changed = 0

        async def act(shard: ShardId) -> None:
            nonlocal changed
            after = b""
            while True:
                done = await self._shards.command(group_of(shard), step(after), timeout_s=timeout_s)
                assert isinstance(done, results.Scanned)
                changed += done.changed
                if not (after := done.after):
                    return

        await self.each(act)
        return changed

    async def stage(self, epoch: int, stage: Stage, *, timeout_s: float) -> None:
        """Have every shard take part in a moment."""
        await self.each(
            lambda shard: self._shards.call(
                group_of(shard), "meta.snapshot", TakePart(shard=shard, epoch=epoch, stage=stage),
                timeout_s=timeout_s,
            )
        )  # fmt: skip


async def repeat(
    shards: Shards, group: int, command: shard_commands.Command, *, timeout_s: float
) -> None:
    """Have one shard do so."""
    left = True
    while left:
        result = await shards.command(group, command, timeout_s=timeout_s)
        assert isinstance(result, results.Shown)
        left = result.left
