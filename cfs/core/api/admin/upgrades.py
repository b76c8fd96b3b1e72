"""Administrative commands for upgrades."""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.admin.jobs import JobId
from cfs.core.api.admin.request import Request, Rules


class UpgradeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an upgrade between cluster feature levels (`cfs.core.levels`)."""

    level: int
    newest: int
    """The highest feature level that the cluster leader's software supports."""
    older: tuple[str, ...]
    """Nodes whose software does not support the newest cluster feature level."""
    away: tuple[str, ...]
    """Nodes that are offline, so that their software version is unknown."""
    mounts: tuple[str, ...]
    """Some of the connected mounts whose software is too old for the cluster upgrade.

    They do not support the newest feature level.
    """
    behind: tuple[str, ...]
    """Nodes that have not adopted the cluster's feature level yet."""
    silent: tuple[str, ...] = ()
    """Some of the other clients whose software is older or unknown, each with its session.

    Also the shards that did not report their clients. Empty at the newest feature level.
    """


class UpgradeStatus(Request[UpgradeProgress], frozen=True, kw_only=True):
    """Return the progress of an upgrade."""

    RULES = Rules("upgrade_status", audited=False)


class UpgradeWaves(msgspec.Struct, frozen=True, kw_only=True):
    """The machines of each wave of a canary upgrade; the first wave is the canary."""

    waves: tuple[tuple[str, ...], ...]


class UpgradePlan(Request[UpgradeWaves], frozen=True, kw_only=True):
    """Plan a canary upgrade without starting it. Raises Refused if it could not start."""

    RULES = Rules("upgrade_plan", audited=False)

    spec: dict[str, Any]
    """The parameters of the `upgrade` job."""


class UpgradeAbort(Request[JobId], frozen=True, kw_only=True):
    """Roll back the canary upgrade in progress. Raises Refused if it has passed all checks."""

    RULES = Rules("upgrade_abort")


class UpgradeFinish(Request[UpgradeProgress], frozen=True, kw_only=True):
    """Raise the cluster's feature level, after which older software is refused.

    Raises Refused while a node is offline or runs older software. Mounts and gateways whose
    software is older or unknown also block the upgrade, unless `shut_out` is set.
    """

    RULES = Rules("upgrade_finish")

    shut_out: bool = False
    level: int = 0
    """The level to reach, with which a new secondary matches its primary; 0 is the newest."""
