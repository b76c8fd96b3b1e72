"""Remembers how much each shard of a secondary has staged, so that an interrupted pass resumes.

From feature level 5 each shard also stores its checkpoint, for the next root leader, and deletes it
together with the staged records. Staged pages do not protect their segments, so a stored checkpoint
is void once a garbage collection round has begun. A restore advances the round number too.

A checkpoint may lag behind the staged records: the changes since its mark include all later ones.
"""

from __future__ import annotations

from cfs.core import levels
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands
from cfs.core.meta.records import CHECKPOINT, Checkpoint
from cfs.core.meta.results import Scanned
from cfs.core.root.records import get_counters
from cfs.core.root.sites import SiteRecord
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards

COMMAND_S = 30.0
LACKING_MAX = 4096
"""A checkpoint that lacks more pages is not stored, because it must fit one log entry."""


class Checkpoints:
    """The checkpoints of all shards during one root leader's term. `number` is the current pass."""

    def __init__(self, replica: RootReplica, shards: Shards) -> None:
        self._replica = replica
        self._shards = shards
        self._base = 0, 0, 0
        self._known: dict[int, Checkpoint | None] = {}

    @property
    def lacking(self) -> set[bytes]:
        """The keys of all pages that were skipped because the primary had deleted their data."""
        return {key for known in self._known.values() if known for key in known.lacking}

    def begun(self, site: SiteRecord) -> bool:
        """Return whether this leader has begun to stage the site's next recovery point."""
        return self._base[:2] == (site.term, site.moment)

    def begin(self, site: SiteRecord) -> None:
        """Start a pass. Garbage collection must be suspended."""
        if not self.begun(site):
            self._base = site.term, site.moment, get_counters(self._replica.state).next_round
            self._known.clear()

    def reset(self) -> None:
        """Forget what this leader knows, because the staged records may have changed."""
        self._base = 0, 0, 0
        self._known.clear()

    async def get(self, shard: int, number: int) -> Checkpoint | None:
        """Return a shard's checkpoint, or None if staging has to start again."""
        if shard not in self._known:
            value = await self._exchange(shard, number, b"")
            stored = CHECKPOINT.decode(value) if value else None
            self._known[shard] = stored if stored and stored.base == self._base else None
        return self._known[shard]

    async def put(
        self, shard: int, number: int, *, mark: int, after: bytes, lacking: set[bytes]
    ) -> None:
        """Record a shard's progress, after the records themselves are staged."""
        checkpoint = Checkpoint(self._base, mark, after, tuple(sorted(lacking)))
        if len(lacking) <= LACKING_MAX:
            await self._exchange(shard, number, CHECKPOINT.encode(checkpoint, 0))
        self._known[shard] = checkpoint

    def discard(self, shard: int) -> None:
        """Make this leader stage a shard from the start."""
        self._known[shard] = None

    async def _exchange(self, shard: int, number: int, value: bytes) -> bytes:
        if self._replica.require().level < levels.SITE_RESUME:
            return b""
        command = commands.SwapCheckpoint(number=number, value=value)
        result = await self._shards.command(group_of(ShardId(shard)), command, timeout_s=COMMAND_S)
        assert isinstance(result, Scanned)
        return result.after
