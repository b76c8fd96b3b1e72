"""Administrative commands for the planned outage of a machine."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Request, Rules


def _rules(name: str) -> Rules:
    return Rules(name, role="operator", level=levels.MAINTENANCE, feature="cfs node maintenance")


class MaintenanceWindow(msgspec.Struct, frozen=True, kw_only=True):
    """A machine in maintenance. It can be stopped without a pause once nothing is left to move."""

    machine: str
    nodes: tuple[str, ...]
    gateways: tuple[str, ...]
    until_ms: int
    started_by: str
    leads: int
    """The number of Raft groups that the machine still leads."""
    addresses: tuple[str, ...]
    """The service addresses that no other machine serves yet."""


class MaintenanceStart(Request[MaintenanceWindow], frozen=True, kw_only=True):
    """Put a machine into maintenance, or set a new end. `node` may also name a gateway.

    Raises NotFound, or Refused if the cluster cannot serve without the machine.
    """

    RULES = _rules("maintenance_start")

    node: str
    duration_s: int


class MaintenanceEnded(msgspec.Struct, frozen=True, kw_only=True):
    """A machine that is not in maintenance; `changed` says whether it was."""

    machine: str
    changed: bool


class MaintenanceEnd(Request[MaintenanceEnded], frozen=True, kw_only=True):
    """End a machine's maintenance early. Raises NotFound."""

    RULES = _rules("maintenance_end")

    node: str


class MaintenanceWindows(msgspec.Struct, frozen=True, kw_only=True):
    """The machines in maintenance."""

    windows: tuple[MaintenanceWindow, ...]


class MaintenanceList(Request[MaintenanceWindows], frozen=True, kw_only=True):
    """List the machines in maintenance."""

    RULES = Rules("maintenance_list", role="viewer", audited=False)
