"""The cluster's record of the damage and the verifications of its backups, from feature level 6.

Below that level, only the damage of a destination's newest backup is recorded (`catalog`).
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.backup import VERIFY_EVERY_S, ReportBackup, Target
from cfs.core.errors import CfsError
from cfs.core.formats import Format
from cfs.fs.root.backups import kinds
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault

FINDINGS_MAX = 32
"""The most damaged backups on record for a destination. The next check finds the others again."""
FAULT_MAX = 300
_FORMAT = Format(
    "the record of damaged backups", "no backups are taken", levels=(levels.CHECKED_BACKUPS,)
)


class Checked(msgspec.Struct, frozen=True, kw_only=True):
    """The results and the schedule of one destination's checks."""

    target: Target
    damaged: dict[int, str] = {}
    """The faults of damaged and lost backups, by their numbers."""
    verify_every_s: int = VERIFY_EVERY_S
    """The interval of verifications while the destination has a schedule; 0 disables them."""
    verified_ms: int = 0
    """When the newest backup was last read completely."""
    started_ms: int = 0
    """When the last scheduled verification was started."""


CHECKS = StoredTable("backup-checks", list[Checked], _FORMAT, feature="scheduled verification")


class Checks:
    """Reads and changes the record of checks on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault) -> None:
        self._replica = replica
        self._stored = Stored(CHECKS, replica, vault)

    @property
    def enabled(self) -> bool:
        """Whether the cluster's feature level has this record."""
        return self._replica.require().level >= levels.CHECKED_BACKUPS

    def of(self, target: Target) -> Checked:
        """Return a destination's record. Raises Corrupt, Newer."""
        return next((c for c in self._stored.get() if c.target == target), Checked(target=target))

    async def change(self, target: Target, change: Callable[[Checked], Checked | None]) -> None:
        """Replace a destination's record durably; None removes it."""

        def apply(rows: list[Checked]) -> list[Checked]:
            row = change(self.of(target))
            others = [other for other in rows if other.target != target]
            return others if row in (None, Checked(target=target)) else [*others, row]

        if self.enabled:
            await self._stored.update(apply)

    async def record(self, report: ReportBackup) -> None:
        """Store the findings of a backup, a verification or a prune."""

        def apply(row: Checked) -> Checked:
            damaged = {n: fault for n, fault in row.damaged.items() if n not in report.cleared}
            damaged |= {n: fault[:FAULT_MAX] for n, fault in report.findings.items()}
            return replace(
                row,
                damaged=dict(sorted(damaged.items())[-FINDINGS_MAX:]),
                verified_ms=self._replica.now_ms() if report.verified else row.verified_ms,
            )

        await self.change(report.target, apply)

    def problems(self) -> tuple[Problem, ...]:
        """Report the damaged and lost backups."""
        try:
            rows = self._stored.get()
        except CfsError as error:
            return (Problem(kinds.BACKUP_DAMAGED, f"the damage of backups is unknown: {error}"),)
        return tuple(Problem(kinds.BACKUP_DAMAGED, _describe(row)) for row in rows if row.damaged)


def _describe(row: Checked) -> str:
    newest, others = max(row.damaged), len(row.damaged) - 1
    return (
        f"backup {newest} at {row.target.location} is damaged ({row.damaged[newest]})"
        + f", like {others} more" * bool(others)
        + f": take a new backup, then run cfs backup prune --remove {newest}"
    )
