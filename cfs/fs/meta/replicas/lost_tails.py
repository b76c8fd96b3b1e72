"""Logs warnings about replicas with a torn log, and elections that wait because of them.

The election rule itself is in `cfs.core.raft.election`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from cfs.fs.meta.replicas.group import Group
from cfs.net.log import LOG

WARN_INTERVAL_S = 5.0
"""Minimum interval between warnings about the same Raft group."""


class TornLogReport:
    """Logs rate-limited warnings about a node's replicas that lost their log tail."""

    def __init__(self) -> None:
        self._warned_s: dict[int, float] = {}

    def opened(self, group: Group, torn: str | None) -> None:
        """Warn that a Raft replica lost its log tail.

        `torn` is None if the loss happened before this start.
        """
        LOG.warning("group_doubtful", group=group.group, term=group.term, torn=torn)

    def check(self, groups: Iterable[Group], now_s: float) -> None:
        """Warn periodically about voters missing from an election that needs all of them."""
        for group in groups:
            missing = group.machine.waits_for
            if missing and now_s - self._warned_s.get(group.group, -math.inf) >= WARN_INTERVAL_S:
                self._warned_s[group.group] = now_s
                LOG.warning(
                    "group_waits_for_all_voters",
                    group=group.group,
                    missing=list(missing),
                    reason="some logs lost their tails, so an election needs all voters",
                    action="start these metadata nodes",
                )
