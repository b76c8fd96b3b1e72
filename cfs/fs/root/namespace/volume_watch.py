"""Watches how full the volumes are, for `cfs status` and the metrics.

One query to each shard covers all volumes. With many of them it is sent less often, so an idle
cluster spends the same time on it however many there are.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from cfs.core.api.quota import UNLIMITED, VOLUME, Domain
from cfs.core.api.volumes import Limits, Phase, Volume
from cfs.core.root import quotas, volumes
from cfs.fs.root.cluster.health.conditions import join_names
from cfs.fs.root.namespace import kinds
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.volume_loads import VolumeLoads
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 5.0
VOLUMES_PER_S = 16
"""How many volumes are checked in a second, on average, at most."""
NEARLY_FULL = 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class Fullness:
    """A volume's usage and limits at the last check. A limit of None means unlimited."""

    volume: Volume
    bytes: int
    inodes: int
    stored_bytes: int
    bytes_max: int | None
    inodes_max: int | None
    limits: Limits
    """The limits in effect, which may include a default for the stored bytes."""

    def shortage(self) -> str:
        """Describe the limit that is nearest, if the volume has nearly reached it."""
        shares = [
            (used / limit if limit else 1.0, noun)
            for used, limit, noun in (
                (self.bytes, self.bytes_max, "quota"),
                (self.inodes, self.inodes_max, "inodes"),
                (self.stored_bytes, self.limits.stored_bytes or None, "raw space"),
            )
            if limit is not None
        ]
        share, noun = max(shares, default=(0.0, ""))
        return f"{share:.0%} of its {noun}" if share >= NEARLY_FULL else ""


class VolumeWatch:
    """The root leader's periodic check of all volumes."""

    def __init__(self, replica: RootReplica, usage: Quotas, loads: VolumeLoads) -> None:
        self.worker = Worker("volumes")
        self.latest: dict[int, Fullness] = {}
        """The volumes that are ready, by number."""
        self._replica = replica
        self._usage = usage
        self._loads = loads

    async def run(self) -> None:
        """Check the volumes until cancelled."""
        try:
            await run_periodically(
                self._check,
                lambda: max(POLL_S, len(self.latest) / VOLUMES_PER_S),
                failure_event="volumes_not_checked",
                worker=self.worker,
            )
        finally:
            self.latest = {}

    def problems(self) -> Iterator[Problem]:
        """Report the volumes that are nearly full."""
        short = [
            f"{one.volume.name} ({shortage})"
            for one in self.latest.values()
            if (shortage := one.shortage())
        ]
        if short:
            yield Problem(
                kinds.VOLUME_NEARLY_FULL,
                f"nearly full volumes: {join_names(sorted(short))}; free space in them, or raise "
                "their limits with cfs volume set",
            )

    def problems_of(self, number: int) -> Iterator[Problem]:
        """Report to a volume's tenants that it is nearly full."""
        if (one := self.latest.get(number)) is not None and (shortage := one.shortage()):
            yield Problem(
                kinds.VOLUME_NEARLY_FULL,
                f"the volume {one.volume.name} uses {shortage}: delete files and run cfs trash "
                "empty, or ask an administrator for more",
            )

    async def _check(self) -> None:
        state = self._replica.state
        ready = {
            Domain(VOLUME, volume.number): volume
            for volume in volumes.read_all(state)
            if volume.phase == Phase.READY
        }
        used = await self._usage.used(list(ready)) if ready else {}
        self.latest = {v.number: self._fullness(v, used[domain]) for domain, v in ready.items()}

    def _fullness(self, volume: Volume, used: tuple[int, int, int]) -> Fullness:
        quota = quotas.find(self._replica.state, Domain(VOLUME, volume.number))
        hard = (UNLIMITED, UNLIMITED) if quota is None else (quota.bytes_hard, quota.inodes_hard)
        bytes_max, inodes_max = (None if limit == UNLIMITED else limit for limit in hard)
        return Fullness(
            volume=volume,
            bytes=used[0],
            inodes=used[1],
            stored_bytes=self._loads.of(volume.number).stored_bytes,
            bytes_max=bytes_max,
            inodes_max=inodes_max,
            limits=self._loads.limits_of(volume),
        )
