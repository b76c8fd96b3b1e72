"""Compares the quotas, volume limits and snapshot schedules of two sites, for `limit_merge`.

A change of the old primary is safe to repeat if the promoted site has left that setting alone, and
if it neither removes the setting nor lets snapshots expire sooner.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from cfs.core.api.quota import NAMES, TREE, UNLIMITED, VOLUME, Domain
from cfs.core.kv import Reader
from cfs.core.root import quotas, snapshots, volumes
from cfs.core.root.quotas import QuotaPhase
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange

SCHEDULE = 0
"""The kind of a schedule's subject. The other kinds are those of quotas."""
_UNITS = {
    "bytes_soft": "soft bytes",
    "inodes_soft": "soft inodes",
    "grace_s": "s of grace",
    "stored_bytes": "stored bytes",
    "operations_per_s": "operations/s",
    "bytes_per_s": "bytes/s",
}
_COMMANDS = {SCHEDULE: "snapshot schedule", VOLUME: "volume set"}


class Limit(NamedTuple):
    """A quota, the limits of a volume, or a snapshot schedule."""

    subject: Domain
    name: str
    """The name of the subject, or the last known path of a directory."""
    values: dict[str, int]
    """The arguments of the command that sets it, or the snapshots to keep by period."""
    volume: int = 0
    """The volume in which a schedule's path starts."""
    is_enforced: bool = True

    @property
    def is_of_directory(self) -> bool:
        """Whether the subject's number is an inode."""
        return self.subject.kind in (TREE, SCHEDULE)

    @property
    def label(self) -> str:
        """The name in the list of conflicts."""
        kind = self.subject.kind
        if kind == SCHEDULE:
            return f"schedule:{self.name}" + f" in volume {self.volume}" * bool(self.volume)
        return f"volume:{self.name}" if kind == VOLUME else f"quota:{NAMES[kind]}:{self.name}"

    @property
    def text(self) -> str:
        """The values, for an administrator."""
        given = ((_UNITS.get(key, key), n) for key, n in self.values.items() if n != UNLIMITED)
        return ", ".join(f"{n} {unit}" for unit, n in given) or "no limits"

    def covers(self, other: Limit) -> bool:
        """Return whether this allows, or keeps, at least as much as another."""
        pairs = ((self.values.get(key, 0), least) for key, least in other.values.items())
        return all(own == UNLIMITED or own >= least != UNLIMITED for own, least in pairs)

    def listed(self, reason: str) -> UnmergedChange:
        """Return the conflict that says why this setting of the old primary is not repeated."""
        command = _COMMANDS.get(self.subject.kind, "quota set")
        return self._entry(f"had {self.text}, but {reason}", command)

    def listed_as_removed(self) -> UnmergedChange:
        """Return the conflict that says that the old primary has removed this setting."""
        return self._entry("removed it", _COMMANDS.get(self.subject.kind, "quota remove"))

    def _entry(self, fact: str, command: str) -> UnmergedChange:
        reason = f"the old primary {fact}; if that is still wanted, run cfs {command}"
        return UnmergedChange(path=self.label.encode(), change=SETTING, reason=reason)


def read_limits(state: Reader) -> dict[Domain, Limit]:
    """Return the settings of a site, by subject."""
    return {limit.subject: limit for limit in _limits(state)}


def obstacle(common: Limit | None, theirs: Limit, ours: Limit | None) -> str:
    """Return why the old primary's setting must not replace the promoted site's, if it must not."""
    if ours is None:
        return "the promoted site removed it" if common else ""
    if ours.values not in (theirs.values, common and common.values):
        return f"the promoted site set {ours.text}"
    is_shorter = theirs.subject.kind == SCHEDULE and not theirs.covers(ours)
    return "that would let snapshots of the promoted site expire" if is_shorter else ""


def _limits(state: Reader) -> Iterator[Limit]:
    for plan in snapshots.read_schedules(state):
        yield Limit(Domain(SCHEDULE, plan.scope), plan.path, plan.keep, plan.volume)
    for quota in quotas.read_all(state):
        if quota.phase != QuotaPhase.CLEARING and quota.domain.kind != VOLUME:
            values = {
                "bytes": quota.bytes_hard,
                "bytes_soft": quota.bytes_soft,
                "inodes": quota.inodes_hard,
                "inodes_soft": quota.inodes_soft,
                "grace_s": quota.grace_s,
            }
            is_enforced = quota.phase == QuotaPhase.ACTIVE
            yield Limit(quota.domain, quota.name, values, is_enforced=is_enforced)
    for volume in volumes.read_ready(state):
        own = quotas.find(state, subject := Domain(VOLUME, volume.number))
        values = {
            "bytes": own.bytes_hard if own else UNLIMITED,
            "inodes": own.inodes_hard if own else UNLIMITED,
            "stored_bytes": volume.limits.stored_bytes or UNLIMITED,
            "operations_per_s": volume.limits.operations_per_s or UNLIMITED,
            "bytes_per_s": volume.limits.bytes_per_s or UNLIMITED,
        }
        is_enforced = own is None or own.phase == QuotaPhase.ACTIVE
        yield Limit(subject, volume.name, values, is_enforced=is_enforced)
