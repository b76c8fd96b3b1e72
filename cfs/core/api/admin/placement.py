"""Administrative commands for rebalancing, placement groups and the erasure profile."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Request, Rules


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """A planned move of one placement group member between two named nodes."""

    group: int
    source: str = msgspec.field(name="from")
    target: str = msgspec.field(name="to")


class Share(msgspec.Struct, frozen=True, kw_only=True):
    """The number of placement groups on a node before and after a rebalance."""

    name: str
    domain: str
    now: int
    then: int


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The moves that a rebalance would make, and their outcome."""

    moves: tuple[Move, ...]
    nodes: tuple[Share, ...]
    bytes: int
    """The estimated number of bytes that the planned rebalance would move."""
    crowded: int
    """The number of placement groups with more members than necessary in one failure domain."""
    parity: int
    levels: tuple[tuple[int, str, int], ...]
    """The fault tolerance at each failure domain level (zone, rack, host) after a rebalance.

    See `place.domains.exposure`.
    """
    replicas: int
    """The number of metadata replicas to move."""
    disk_bytes: dict[str, int] = {}
    """The estimated bytes that would move between the disks of each storage node, by its name."""


class RebalancePlan(Request[Plan], frozen=True, kw_only=True):
    """Plan a data rebalance, optionally as if one node had another failure domain or weight.

    Raises NotFound.
    """

    RULES = Rules("rebalance_plan", audited=False)

    node: int | str | None = None
    domain: str | None = None
    weight: float | None = None


class PlacementGroups(msgspec.Struct, frozen=True, kw_only=True):
    """The number of placement groups, and the state of automatic splitting."""

    groups: int
    limit: int
    storage_nodes: int
    """The nodes that should hold data: not those that are joining, draining or out."""
    groups_per_node: int
    target: int
    """The number after the automatic split that is due; otherwise equal to `groups`."""
    blocked_by: str
    """The reason why that split must wait, or empty."""


class GroupsGet(Request[PlacementGroups], frozen=True, kw_only=True):
    """Return the number of placement groups."""

    RULES = Rules("groups_get", audited=False)


class GroupsSet(Request[PlacementGroups], frozen=True, kw_only=True):
    """Split the placement groups. Raises Refused for an invalid count, or while data is moving."""

    RULES = Rules("groups_set", level=levels.SPLITS, feature="splitting placement groups")

    count: int


class CurrentProfile(msgspec.Struct, frozen=True, kw_only=True):
    """The erasure profile: `DATA+PARITY`."""

    profile: str


class ProfileGet(Request[CurrentProfile], frozen=True, kw_only=True):
    """Return the current erasure profile."""

    RULES = Rules("profile_get", audited=False)


class ProfileSet(Request[CurrentProfile], frozen=True, kw_only=True):
    """Change the erasure profile for new writes.

    Raises Refused when there are fewer failure domains than it needs.
    """

    RULES = Rules("profile_set")

    data: int
    parity: int
