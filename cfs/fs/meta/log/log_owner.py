"""Stops a metadata node from starting with a missing or foreign write-ahead log.

The exception is a node that the operator rebuilds.

A voter that starts with an empty log has forgotten its promises: it may vote twice in a term, and a
majority may lose acknowledged entries. An unmounted disk leaves exactly such an empty directory. So
the log's directory records its owner, and the node's directory records its log:

    cfs-log.json   beside the segments: cluster_id, node_id, log_id (hexadecimal, 16 bytes)
    log.json       in the node's directory: log_id
    cfs-state.json beside the applied state: cluster_id, node_id

Later versions also have `format` and `check`; see `formats.read_json`.

These files are written before the data they describe. A log from an earlier release has none and is
accepted as is. If there is no log at all, the cluster map shows whether there should be one. A node
that lost its log is rebuilt from its peers (`rebuild`) after `cfs node rebuild-meta`.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import Refused
from cfs.core.formats import UNREADABLE, Format, read_json
from cfs.fs.disk.port import Directory
from cfs.fs.disk.whole import StateFile
from cfs.net.ports import Entropy

_FORMAT = Format("the owner file of a log", "the metadata node does not start")
FILE_NAME = "cfs-log.json"
STATE_NAME = "cfs-state.json"
NOTE_NAME = "log.json"


class LogOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The file that records which cluster and node own a write-ahead log directory."""

    cluster_id: str
    node_id: int
    log_id: str


class StateOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The file that records which cluster and node own a metadata state directory."""

    cluster_id: str
    node_id: int


class LogNote(msgspec.Struct, frozen=True, kw_only=True):
    """The file in a node's directory that identifies the node's log."""

    log_id: str


def require_own_log(
    directory: Directory,
    file: StateFile,
    *,
    owner: tuple[bytes, int],
    entropy: Entropy,
    must_be: bool,
    rebuilt: bool,
    advice: str,
) -> None:
    """Verify, or durably claim, a log directory for `owner` (cluster id, node id).

    `must_be`: the cluster expects this node to have a log. `rebuilt`: the operator asked it to
    start empty. Raises Refused with `advice` for a foreign or missing log; also Newer, OSError.
    """
    cluster_id, node_id = owner[0].hex(), owner[1]
    names = directory.names()
    saved = _read(directory) if FILE_NAME in names else None
    expected_id = _expected_log_id(file)
    name = getattr(directory, "path", "the log's directory")
    if saved is not None and (saved.cluster_id, saved.node_id) != (cluster_id, node_id):
        raise Refused(
            f"{name} holds the log of node {saved.node_id} of cluster {saved.cluster_id}, this is "
            f"node {node_id} of cluster {cluster_id}: {advice}"
        )
    if not rebuilt:
        has_log = any(file_name.startswith("wal-") for file_name in names)
        if saved is None and not has_log and (expected_id or must_be):
            raise Refused(f"{name} is empty, and this node has had a log there: {advice}")
        if saved is not None and expected_id and saved.log_id != expected_id:
            raise Refused(f"{name} holds an earlier log of this node, not its last one: {advice}")
    if saved is None:
        saved = LogOwner(
            cluster_id=cluster_id, node_id=node_id, log_id=entropy.random_bytes(16).hex()
        )
        directory.write_whole(FILE_NAME, msgspec.json.encode(saved))
    if saved.log_id != expected_id:
        file.write(msgspec.json.encode(LogNote(log_id=saved.log_id)))


def require_own_state(file: StateFile, *, owner: tuple[bytes, int], name: str) -> None:
    """Verify or claim the state directory `name` for a node; `file` is its owner file.

    An empty directory is safe: the log either refills it, or lacks entries and is refused. Raises
    Refused if it belongs to another node; also Newer, OSError.
    """
    mine = StateOwner(cluster_id=owner[0].hex(), node_id=owner[1])
    data = file.read()
    try:
        saved = None if data is None else read_json(data, StateOwner, _FORMAT, STATE_NAME)
    except UNREADABLE:
        saved = None
    if saved is None:
        file.write(msgspec.json.encode(mine))
    elif saved != mine:
        raise Refused(
            f"{name} holds the state of node {saved.node_id} of cluster {saved.cluster_id}, this is"
            f" node {mine.node_id} of cluster {mine.cluster_id}: mount the disk that belongs there"
        )


def votes(cluster_map: ClusterMap, node_id: int) -> bool:
    """Return whether a node is a voter of any Raft group."""
    return any(node_id in group.voters for group in cluster_map.groups)


def _read(directory: Directory) -> LogOwner | None:
    file = directory.open(FILE_NAME)
    try:
        return read_json(file.pread(0, 1 << 16), LogOwner, _FORMAT, FILE_NAME)
    except UNREADABLE:
        return None  # damaged, but the log has its own checksums
    finally:
        file.close()


def _expected_log_id(file: StateFile) -> str:
    data = file.read()
    try:
        return "" if data is None else read_json(data, LogNote, _FORMAT, NOTE_NAME).log_id
    except UNREADABLE:
        return ""
