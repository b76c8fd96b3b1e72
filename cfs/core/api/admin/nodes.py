"""Administrative commands for metadata and storage nodes."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Done, Request, Rules


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A node in a listing; `serial` is its certificate's serial number in hexadecimal."""

    node: int
    name: str
    role: str
    host: str
    port: int
    domain: str
    state: str
    weight: float
    serial: str


class Nodes(msgspec.Struct, frozen=True, kw_only=True):
    """A listing of the cluster's metadata and storage nodes."""

    nodes: tuple[NodeRow, ...]


class NodeList(Request[Nodes], frozen=True, kw_only=True):
    """List the cluster's metadata and storage nodes."""

    RULES = Rules("node_list", audited=False)


class NodeStateReply(msgspec.Struct, frozen=True, kw_only=True):
    """A node's id and its new state."""

    node: int
    state: str


class NodeSetState(Request[NodeStateReply], frozen=True, kw_only=True):
    """Set a node's state to `in` (in service), `draining` or `out`. Raises NotFound."""

    RULES = Rules("node_state")

    node: int | str
    state: str


class NodeId(msgspec.Struct, frozen=True, kw_only=True):
    """The id of the node that an administrative command changed."""

    node: int


class NodeSet(Request[NodeId], frozen=True, kw_only=True):
    """Change a node's address, failure domain or weight; omitted values are unchanged.

    Raises NotFound, and Refused when fewer domains would be left than placement groups need.
    """

    RULES = Rules("node_set")

    node: int | str
    host: str | None = None
    port: int | None = None
    domain: str | None = None
    weight: float | None = None


class AutomaticWeight(msgspec.Struct, frozen=True, kw_only=True):
    """The weight that a storage node's disks give it."""

    weight: float


class NodeWeigh(Request[AutomaticWeight], frozen=True, kw_only=True):
    """Let a storage node's weight follow its disks again. Raises NotFound, Refused."""

    RULES = Rules("node_weigh", level=levels.DISK_WEIGHTS, feature="an automatic weight")

    node: int | str
    dry_run: bool = False


class NodeName(msgspec.Struct, frozen=True, kw_only=True):
    """The name of the node that an administrative command changed."""

    node: str


class DrainCheck(Request[Done], frozen=True, kw_only=True):
    """Check that draining a node would leave enough nodes. Raises Refused, NotFound."""

    RULES = Rules("drain_check", audited=False)

    node: int | str


class DrainUndo(Request[NodeName], frozen=True, kw_only=True):
    """Cancel a node's drain and return it to service. Raises Refused unless it is draining."""

    RULES = Rules("drain_undo", role="operator")

    node: int | str


class ProcessAddresses(msgspec.Struct, frozen=True, kw_only=True):
    """The address of each process of a metadata node, by name, without the surplus ones."""

    processes: dict[str, str]


class NodeProcesses(Request[ProcessAddresses], frozen=True, kw_only=True):
    """Set the number of processes of a metadata node. Raises NotFound, Refused."""

    RULES = Rules("node_processes", level=levels.META_PROCESSES, feature="cfs node processes")

    node: int | str
    count: int
    first_port: int | None = None


class NodeOut(Request[NodeName], frozen=True, kw_only=True):
    """End the grace period of a node that is down, so that its data is rebuilt now.

    Raises NotFound, or Refused if the node is running or too few nodes remain.
    """

    RULES = Rules("node_out")

    node: int | str


class NodeRemove(Request[NodeName], frozen=True, kw_only=True):
    """Remove a node from the cluster.

    Raises NotFound, or Refused if the node is `in` (in service) or holds data.
    """

    RULES = Rules("node_remove")

    node: int | str
