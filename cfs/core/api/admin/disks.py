"""Administrative commands for single disks of a storage node."""

from __future__ import annotations

from cfs.core import levels
from cfs.core.api.admin.jobs import JobId
from cfs.core.api.admin.request import Request, Rules


def _rules(name: str) -> Rules:
    return Rules(name, role="operator", level=levels.MAINTENANCE, feature="draining a disk")


class DiskDrain(Request[JobId], frozen=True, kw_only=True):
    """Start or resume the job that empties and removes a disk, which is named by its path.

    Raises NotFound, or Refused if the node's other disks cannot take its data.
    """

    RULES = _rules("disk_drain")

    node: str
    disk: str
    rate: int | None = None
    """The rate limit in bytes per second; 0 is unlimited, None the setting `move_rate`."""


class DiskDrainUndo(Request[JobId], frozen=True, kw_only=True):
    """Cancel the drain of a disk, which keeps what is left on it. Raises NotFound, Refused."""

    RULES = _rules("disk_drain_undo")

    node: str
    disk: str
