"""Counts the metadata traffic of a client, from which `cfs bench` derives costs per operation."""

from __future__ import annotations

from collections import Counter

from cfs.core.api import meta
from cfs.core.api.insight import Traffic
from cfs.core.api.methods import META_JOURNAL, META_RENEW, META_STATFS
from cfs.core.ids import ShardId, group_of
from cfs.fs.client.client import Client
from cfs.net.tasks import run_all

_SHARDS_AT_ONCE = 16
_NOT_CAUSED_BY_PROGRAMS = (META_RENEW, META_STATFS)


async def read_traffic(client: Client) -> Traffic:
    """Return a client's counters, and ask each shard for its number of commits."""
    router = client.router
    applied: list[int] = []

    async def fetch(shard: int) -> None:
        group, request = group_of(ShardId(shard)), meta.StatFs(shard=shard)
        applied.append(
            (await router.call(group, META_STATFS, request, deadline=client.deadline())).at
        )

    await run_all(fetch, range(router.shards()), at_once=_SHARDS_AT_ONCE)
    requests = Counter(
        {
            str(method): count
            for method, count in router.sent.items()
            if method.startswith("meta.") and method not in _NOT_CAUSED_BY_PROGRAMS
        }
    )
    replicas = len(router.voters(group_of(ShardId(0))))
    requests[str(META_JOURNAL)] += client.writeback.native_records * replicas
    return Traffic(
        requests=dict(+requests),
        recalls=client.recalls_received,
        commits=sum(applied) if all(applied) else None,
    )
