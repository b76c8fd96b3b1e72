"""The default rate limits of background work, which grow with the cluster from feature level 5.

A default applies to every `BASE_NODES` storage nodes, and no single node gets more than the default
itself. A rate that an administrator has set is a limit for the whole cluster, and never grows.
"""

from __future__ import annotations

from typing import NamedTuple

from cfs.core.api.cluster import NodeState, Role
from cfs.core.kv import Reader
from cfs.core.levels import DISTRIBUTED_JOBS
from cfs.core.root import records
from cfs.core.root.records import NodeRecord
from cfs.core.root.settings import SCALING_RATES, SettingsRecord, read_settings

BASE_NODES = 6
NODES_MAX = 128
"""The cluster size at which rates stop growing, to bound the root leader's load."""


class Rate(NamedTuple):
    """The rate limits of a job in bytes per second; 0 is unlimited."""

    total: int
    per_node: int = 0


def growth(kv: Reader) -> float:
    """Return the factor by which the cluster's size multiplies the defaults; at least 1."""
    if records.get_counters(kv).level < DISTRIBUTED_JOBS:
        return 1.0
    nodes = (record.node for record in records.get_all(kv, NodeRecord, records.NODE_PREFIX))
    count = sum(node.role == Role.STORAGE and node.state == NodeState.IN for node in nodes)
    return max(1.0, min(count, NODES_MAX) / BASE_NODES)


def scale(base: int, factor: float) -> Rate:
    """Return the limits that follow from a default rate and the cluster's `growth`."""
    return Rate(int(base * factor), base if factor > 1 else 0)


def default_rate(kv: Reader, setting: str, factor: float | None = None) -> Rate:
    """Return the limits that a rate setting gives new work; `factor` is a cached `growth`."""
    assert setting in SCALING_RATES
    settings = read_settings(kv)
    value = getattr(settings, setting)
    # Below level 5, only a changed value shows that an administrator has set it.
    if setting in settings.fixed_rates or value != getattr(SettingsRecord(), setting):
        return Rate(value)
    return scale(value, factor or growth(kv))
