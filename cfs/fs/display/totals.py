"""Cluster-wide totals and failure domains from a status."""

from __future__ import annotations

from cfs.core.api.root import NodeStatus, Status
from cfs.core.api.store import disk_space


def totals(status: Status) -> dict[str, int]:
    """Sum the byte and inode counts that storage nodes and shards report."""
    stores = [n.heartbeat.store for n in status.nodes if n.heartbeat and n.heartbeat.store]
    metas = [n.heartbeat for n in status.nodes if n.heartbeat and n.role == "meta"]
    return {
        "logical": status.logical_bytes,
        "inline": status.inline_bytes,
        "deduplicated": sum(s.raw_bytes for s in stores),
        "compressed": sum(s.sealed_bytes for s in stores),
        "stored": sum(s.stored for s in stores),
        "allocated": sum(s.allocated for s in stores),
        **disk_space(stores),
        "store_indexes": sum(s.index_bytes for s in stores),
        "meta_logs": sum(h.meta_log_bytes for h in metas),
        "meta_state": sum(h.meta_state_bytes for h in metas),
        "corrupt_reads": sum(s.corrupt_reads for s in stores),
        "inodes": status.inodes,
    }


def with_domains(status: Status) -> list[tuple[NodeStatus, str]]:
    """Return every node with its failure domain."""
    domains = {n.node_id: n.domain for n in status.map.nodes}
    return [(node, domains[node.node_id]) for node in status.nodes]
