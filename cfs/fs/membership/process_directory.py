"""The directory of a shard process: `processes/ID` inside the directory of its metadata node.

It has its own `wal/`, `state/`, `map`, `log.json`, `rebuild` and `run.pid`. The certificate and the
session key are read from the node's directory, which only the main process writes.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from cfs.core.api.cluster import ClusterMap, Node
from cfs.core.errors import NotFound
from cfs.fs.disk.whole import make_directory
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.moves import Move
from cfs.net.identity import Identity

PROCESSES = "processes"


class ProcessDirectory(NodeDirectory):
    """Reads and writes the directory of a shard process. Every method blocks on disk I/O."""

    def __init__(self, node_directory: Path, node_id: int) -> None:
        super().__init__(node_directory / PROCESSES / str(node_id))
        self.main = NodeDirectory(node_directory)
        self.node_id = node_id

    def create(self, cluster_map: ClusterMap) -> None:
        """Durably create the directory if it is missing, and store a cluster map in it."""
        for path in (self.path.parent, self.path):
            make_directory(path)
        self.save_map(cluster_map)

    def node(self) -> Node:
        """Return the process's entry in its cluster map. Raises NotFound, Corrupt."""
        cluster_map = self.load_map()
        node = None if cluster_map is None else cluster_map.node(self.node_id)
        if node is None:
            raise NotFound(f"{self.path} belongs to no process of the cluster; see cfs status")
        return node

    def membership(self) -> Membership:
        """Return the node's membership with this process's id, name and port."""
        node = self.node()
        return msgspec.structs.replace(
            self.main.membership(), node_id=node.node_id, name=node.name, port=node.port
        )

    def moves(self) -> tuple[Move, ...]:
        """Return the node's pending address changes."""
        return self.main.moves()

    def identity(self) -> Identity:
        """Read the node's private key, certificate and CA bundle."""
        return self.main.identity()

    def session_key(self) -> bytes:
        """Return the key that authenticates client session ids."""
        return self.main.session_key()

    def master_key(self) -> bytes:
        """Return no key: a shard process never holds the root group, whose secrets it wraps."""
        return b""


def process_directories(node_directory: Path) -> list[ProcessDirectory]:
    """List the directories of shard processes that exist in a node's directory."""
    names = (path.name for path in node_directory.glob(f"{PROCESSES}/*"))
    ids = sorted(int(name) for name in names if name.isdecimal())
    return [ProcessDirectory(node_directory, node_id) for node_id in ids]
