"""Administrative commands for metadata shards."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.jobs import JobId
from cfs.core.api.admin.request import Request, Rules


class ShardRow(msgspec.Struct, frozen=True, kw_only=True):
    """A metadata shard; `inodes` is None and `leader` is empty if it does not respond."""

    shard: int
    inodes: int | None
    leader: str
    replicas: tuple[str, ...]


class ShardRows(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata shards, in order."""

    shards: tuple[ShardRow, ...]


class ShardList(Request[ShardRows], frozen=True, kw_only=True):
    """List the metadata shards."""

    RULES = Rules("shard_list", audited=False)


class ShardCountSet(Request[JobId], frozen=True, kw_only=True):
    """Start the job that raises the number of metadata shards. Raises Refused."""

    RULES = Rules("shard_count_set", level=levels.SHARD_GROWTH, feature="adding shards")

    count: int
