"""The cluster map for benchmarks that run storage nodes without a root leader."""

from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.levels import newest


def map_of(
    cluster_id: bytes, profile: Profile, placement: tuple[tuple[int, ...], ...]
) -> ClusterMap:
    """Return a map at the newest feature level that has a placement, but lists no nodes."""
    return ClusterMap(
        epoch=1,
        cluster_id=cluster_id,
        name="bench",
        site=0,
        shard_count=1,
        profile=profile,
        key_version=1,
        nodes=(),
        groups=(),
        placement=placement,
        level=newest(),
    )
