"""Sends a command to all metadata shards concurrently.

The first failure is raised after all calls have finished.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from cfs.core.api.meta import StatFs
from cfs.core.api.methods import META_SILENT, META_SNAPSHOT, META_STATFS
from cfs.core.api.session import GetSilentSessions, KeptSpace, SilentSessions
from cfs.core.api.snapshots import EVERYTHING, Coverage, RunStage, Stage
from cfs.core.errors import CfsError
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import results
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.retry import pages
from cfs.net.tasks import run_all

CONCURRENCY = 64
KEPT_TIMEOUT_S = 2.0
SESSIONS_TIMEOUT_S = 3.0


class AllShards:
    """Runs commands on all metadata shards of this cluster.

    `count` returns their number.
    """

    def __init__(self, shards: Shards, count: Callable[[], int]) -> None:
        self._shards = shards
        self._count = count

    def first(self) -> AllShards:
        """Return the same interface for shard 0 alone."""
        return AllShards(self._shards, lambda: 1)

    async def each(self, act: Callable[[ShardId], Awaitable[Any]]) -> None:
        """Run a function concurrently for every metadata shard."""
        await run_all(act, map(ShardId, range(self._count())), at_once=CONCURRENCY)

    async def kept_space(self) -> list[KeptSpace]:
        """Return the space that silent sessions keep in the shards that answer."""
        kept: list[KeptSpace] = []

        async def ask(shard: ShardId) -> None:
            with suppress(CfsError):
                request = StatFs(shard=shard)
                reply = await self._shards.call(
                    group_of(shard), META_STATFS, request, timeout_s=KEPT_TIMEOUT_S
                )
                kept.extend(reply.kept)

        await self.each(ask)
        return kept

    async def sessions(
        self, *, with_certificates: bool = False
    ) -> dict[ShardId, SilentSessions | None]:
        """Return each shard's report on its sessions, or None if it does not answer."""
        replies: dict[ShardId, SilentSessions | None] = {}

        async def ask(shard: ShardId) -> None:
            request = GetSilentSessions(shard=shard, with_certificates=with_certificates)
            try:
                reply = await self._shards.call(
                    group_of(shard), META_SILENT, request, timeout_s=SESSIONS_TIMEOUT_S
                )
            except CfsError:
                replies[shard] = None
            else:
                replies[shard] = reply

        await self.each(ask)
        return replies

    async def command(self, command: shard_commands.Command, *, timeout_s: float) -> None:
        """Apply a command on every metadata shard."""
        await self.each(
            lambda shard: self._shards.command(group_of(shard), command, timeout_s=timeout_s)
        )

    async def repeat(self, command: shard_commands.Command, *, timeout_s: float) -> None:
        """Repeat a command that works in batches on every metadata shard until all are done."""

        async def act(shard: ShardId) -> None:
            await repeat(self._shards, group_of(shard), command, timeout_s=timeout_s)

        await self.each(act)

    async def scan(
        self, step: Callable[[bytes], shard_commands.Command], *, timeout_s: float
    ) -> int:
        """Run a paginated scan command to completion in every metadata shard.

        `step` makes the command for a cursor.

        Return the number of records that were changed.
        """
        changed = 0

        async def fetch(shard: ShardId, after: bytes) -> results.Scanned:
            done = await self._shards.command(group_of(shard), step(after), timeout_s=timeout_s)
            assert isinstance(done, results.Scanned)
            return done

        async def act(shard: ShardId) -> None:
            nonlocal changed
            async for done in pages(partial(fetch, shard), b""):
                changed += done.changed

        await self.each(act)
        return changed

    async def stage(
        self, epoch: int, stage: Stage, coverage: Coverage = EVERYTHING, *, timeout_s: float
    ) -> None:
        """Run one stage of the snapshot protocol on every metadata shard."""
        await self.each(
            lambda shard: self._shards.call(
                group_of(shard),
                META_SNAPSHOT,
                RunStage(shard=shard, epoch=epoch, stage=stage, coverage=coverage),
                timeout_s=timeout_s,
            )
        )


async def repeat(
    shards: Shards, group: int, command: shard_commands.Command, *, timeout_s: float
) -> None:
    """Repeat a command that works in batches on one metadata shard until no work is left."""
    left = True
    while left:
        result = await shards.command(group, command, timeout_s=timeout_s)
        assert isinstance(result, results.BatchResult)
        left = result.left
