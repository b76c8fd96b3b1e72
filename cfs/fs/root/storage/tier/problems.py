"""Describes the tier's problems for `cfs status`. No description contains a file name."""

from __future__ import annotations

from collections.abc import Mapping

from cfs.core.api.tier import TierConfig, TierStat, TierState
from cfs.core.kv import Reader
from cfs.core.root import findings
from cfs.fs.root.cluster.health.conditions import join_names
from cfs.fs.root.cluster.health.kinds import DAMAGE_OPEN
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.storage.tier import kinds
from cfs.fs.root.storage.tier.moves import WHERE


def of_bucket(stats: Mapping[str, TierStat]) -> tuple[Problem, ...]:
    """Report the failures that storage nodes have had with the bucket."""
    errors = {name: stat.error for name, stat in stats.items() if stat.error}
    if not errors:
        return ()
    error = next(iter(errors.values()))
    advice = (
        "renew them with cfs tier set --s3-credentials FILE"
        if "credentials" in error
        else "check the S3 service and the network"
    )
    message = f"the tier fails on {join_names(errors)}: {error}; {advice}"
    return (Problem(kinds.TIER_FAILING, message),)


def lost_objects(state: Reader, config: TierConfig) -> tuple[Problem, ...]:
    """Report the open findings about objects."""
    lost = sum(
        record.where == WHERE and record.state == findings.FindingState.OPEN
        for record in findings.read_findings(state)
    )
    message = (
        f"{config.target.url} has lost or damaged {lost} objects: restore them or their files "
        "(cfs admin findings --files), then run cfs admin scrub --deep"
    )
    return (Problem(DAMAGE_OPEN, message),) if lost else ()


def stalled(config: TierConfig, *, removing: bool, pins_fit: bool) -> tuple[Problem, ...]:
    """Report work that cannot finish without the operator."""
    if config.restored:
        message = (
            f"this restored cluster deletes nothing from {config.target.url}: if the original "
            "cluster is gone, run cfs tier set --take-over"
        )
    elif config.state == TierState.PURGING and not removing:
        message = f"the removal of {config.target.url} is unfinished: run cfs tier remove again"
    elif not pins_fit:
        message = "the pinned directories do not fit on the disks: add storage, or unpin some"
    else:
        return ()
    return (Problem(kinds.TIER_STALLED, message),)


def without_tier(stats: Mapping[str, TierStat]) -> tuple[Problem, ...]:
    """Report stubs in a cluster that has no tier, as after restoring older metadata."""
    names = [name for name, stat in stats.items() if stat.stubs]
    message = (
        f"data of {join_names(names)} is in a tier that is not configured: run cfs tier add with "
        "its URL"
    )
    return (Problem(kinds.TIER_FAILING, message),) if names else ()
