"""Describes the failures that a cluster survives, in machines and disks.

The root leader counts storage nodes and fragments. Those are machines and disks unless several
nodes share a host or a device, as in a trial.
"""

from __future__ import annotations

from collections import defaultdict

from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.api.root import Status
from cfs.core.place.domains import machine_of
from cfs.core.place.replicas import mirror_copies

NAMES_MAX = 5


def describe(status: Status) -> str:
    """Return the machines, disks and metadata nodes that may fail now; empty if that is unknown.

    It is also empty if more has failed than the redundancy covers.
    """
    if status.survives is None or status.survives < 0 or status.meta_survives is None:
        return ""
    data = of_data(status, status.survives, status.disks_survive)
    comma = "," * (" or " in data or "," in data)
    return f"{data}{comma} and {_count(status.meta_survives, 'metadata node')}"


def of_data(status: Status, nodes: int | None, fragments: int | None) -> str:
    """Return what may fail, given the `survives` and `disks_survive` of a status or a class."""
    nodes = max(0, nodes or 0)
    unit = "machine" if _nodes_are_machines(status) else "storage node"
    if fragments is None and unit != "machine":
        return _count(nodes, unit)
    disks = _disks(status, nodes if fragments is None else max(0, fragments))
    if not disks:
        return f"{_count(nodes, unit)}, but no disk" if nodes else f"no {unit} or disk"
    kind = "data disk" if _fewest_copies(status) == 0 else "disk"
    return f"{_count(nodes, unit)}, {'or' if nodes else 'but'} any {_count(disks, kind)}"


def disks_survived(status: Status) -> int | None:
    """Return how many more devices may fail; negative or None like `Status.survives`."""
    fragments = status.survives if status.disks_survive is None else status.disks_survive
    return fragments if fragments is None or fragments < 0 else _disks(status, fragments)


def remarks(status: Status) -> list[str]:
    """Return the sentences that qualify `describe`."""
    return list(filter(None, (shared_devices(status), _lone_metadata(status))))


def shared_devices(status: Status) -> str:
    """Name the storage nodes whose disks fail together; empty if there are none."""
    sharing = set[int]().union(*_sharers(status))
    names = [node.name for node in status.nodes if node.node_id in sharing]
    more = f" and {len(names) - NAMES_MAX} more" * (len(names) > NAMES_MAX)
    named = ", ".join(names[:NAMES_MAX]) + more
    return f"the disks of {named} share a device, and count as one" if names else ""


def _lone_metadata(status: Status) -> str:
    """Describe the copies of metadata that has a single replica."""
    if copies := _fewest_copies(status):
        return f"the metadata is mirrored on {_count(copies, 'data disk')}"
    return "the metadata is on one disk only" if copies == 0 and status.disks_survive else ""


def _fewest_copies(status: Status) -> int | None:
    """Return the fewest copies of any group with a single replica; None if none is known."""
    return min(mirror_copies(status.map, status.nodes).values(), default=None)


def _disks(status: Status, fragments: int) -> int:
    """Return how many devices may fail if a segment can lose so many fragments."""
    costs = (
        len(nodes.intersection(members))
        for nodes in _sharers(status)
        for members in status.map.placement
    )
    return fragments // max([1, *costs])


def _sharers(status: Status) -> list[set[int]]:
    """Return the storage nodes on each device that more than one of them uses."""
    hosts = {node.node_id: machine_of(node) for node in _storage_nodes(status)}
    users: defaultdict[tuple[str, str, str], set[int]] = defaultdict(set)
    for node in status.nodes:
        if node.node_id in hosts and node.heartbeat and node.heartbeat.store:
            host, is_loopback = hosts[node.node_id]
            for disk in (disk for disk in node.heartbeat.store.disks if disk.usable):
                # Drives have the same names everywhere. Earlier releases send a machine id instead
                # of the boot id, and cloned machines share that.
                kernel = disk.device.partition(" ")[0]
                for drive in disk.drives or (disk.hardware,):
                    users["" if is_loopback else host, kernel, drive].add(node.node_id)
    return [nodes for nodes in users.values() if len(nodes) > 1]


def _nodes_are_machines(status: Status) -> bool:
    """Return whether no two failure domains are known to be on one machine."""
    places = {(machine_of(node), node.domain) for node in _storage_nodes(status)}
    is_known = any(node.heartbeat for node in status.nodes)  # a tenant gets no heartbeats
    return is_known and len(dict(places)) == len(places) and not _sharers(status)


def _storage_nodes(status: Status) -> list[Node]:
    return [n for n in status.map.nodes if n.role == Role.STORAGE and n.state != NodeState.OUT]


def _count(count: int, noun: str) -> str:
    return f"{count or 'no'} {noun}" + "s" * (count > 1)
