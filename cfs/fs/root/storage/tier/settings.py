"""The tier's configuration: one secret of the root group, wrapped under the master key.

It is the msgpack array [1, `cfs.core.api.tier.TierConfig` as a map]. It is not replicated to
another site, which may have a tier of its own.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.tier import TierConfig, TierState
from cfs.core.errors import NotFound, Refused
from cfs.core.formats import Format
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault

BYTES_MAX = 512 << 10
"""The size limit of the configuration, which is one log entry: room for thousands of pins."""
_FORMAT = Format("the tier's configuration", "what needs it is refused", levels=(levels.TIERING,))
CONFIG = StoredTable("tier", TierConfig, _FORMAT, feature="tiering")


class TierSettings:
    """Reads and changes the tier's configuration on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault) -> None:
        self._replica = replica
        self._stored = Stored(CONFIG, replica, vault)
        self.changed = trio.Event()
        """Set, and then replaced, at every change."""

    def get(self) -> TierConfig:
        """Return the configuration as of the last applied log entry. Raises Corrupt, Newer."""
        return self._stored.get()

    async def change(self, change: Callable[[TierConfig], TierConfig]) -> TierConfig:
        """Apply a function to the configuration; the result is durable on return."""
        async with self._stored.locked() as before:
            after = change(before)
            if after == before:
                return before
            # The time keeps revisions distinct even after the metadata is restored from a backup.
            revision = max(before.revision + 1, self._replica.now_ms())
            after = msgspec.structs.replace(after, revision=revision)
            if len(CONFIG.encode(after)) > BYTES_MAX:
                raise Refused("the tier's configuration is too large: use fewer pins or CAs")
            await self._stored.put(after)
        self.changed.set()
        self.changed = trio.Event()
        return after


def require_tier(config: TierConfig) -> TierConfig:
    """Return the configuration, or raise NotFound if there is no tier."""
    if config.state == TierState.NONE:
        raise NotFound("this cluster has no tier; add one with cfs tier add s3://BUCKET/PREFIX")
    return config


def require_active(config: TierConfig) -> TierConfig:
    """Return the configuration, or raise unless segments may be evicted."""
    if require_tier(config).state != TierState.ACTIVE:
        raise Refused(f"the tier {config.target.url} is being removed; see cfs admin jobs")
    return config
