"""The cluster's record of its backup destinations. No backup depends on it.

It is one secret of the root group, wrapped under the master key: a msgpack array [1, `Contents`].
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from cfs.core.api.backup import BACKUP_LEVEL, Target
from cfs.core.errors import CfsError
from cfs.core.formats import Format
from cfs.core.times import DAY_S, past_ms
from cfs.fs.bucket.port import Account
from cfs.fs.root.backups import kinds
from cfs.fs.root.cluster.health.skew import future_time
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.clocks import format_duration

MAX_AGE_S = 7 * DAY_S
"""The default age at which the last backup to an unscheduled destination is too old."""
_FORMAT = Format("the list of backup destinations", "no backups are taken", levels=(BACKUP_LEVEL,))


class Schedule(msgspec.Struct, kw_only=True):
    """The options of automatic backups. A directory has no `account`."""

    every_s: int
    keep: dict[str, int]
    full_every_s: int
    rate: int
    account: Account | None
    started_ms: int = 0
    """When the last job was started."""


class Destination(msgspec.Struct, kw_only=True):
    """A destination, with the number and time of its last good backup."""

    target: Target
    added_ms: int
    number: int = 0
    taken_ms: int = 0
    newest_ms: int = 0
    """The time of the newest backup, even if it lacks data that the cluster had lost."""
    max_age_s: int = MAX_AGE_S
    error: str = ""
    damaged_ms: int = 0
    masters: dict[str, tuple[int, int]] = {}
    """The first and last backup that each master key opens, by its fingerprint."""
    schedule: Schedule | None = None

    @property
    def newest(self) -> int:
        """The number of the last completed backup, or 0."""
        return max((last for _, last in self.masters.values()), default=self.number)

    def is_stale(self, now_ms: int) -> bool:
        """Return whether the last good backup is too old or of unknown age, or the first is due."""
        return now_ms - past_ms(self.taken_ms or self.added_ms, now_ms) > 1000 * self.max_age_s


class Contents(msgspec.Struct, kw_only=True):
    """All destinations, the keys of their manifests, and any unfinished restore."""

    destinations: list[Destination] = []
    manifest_keys: dict[str, bytes] = {}
    restoring: str = ""
    cursor: bytes = b""

    def find(self, target: Target) -> Destination | None:
        """Return a destination, or None if it is unknown."""
        return next((known for known in self.destinations if known.target == target), None)


CATALOG = StoredTable("backups", Contents, _FORMAT, feature="cfs backup")


class Catalog:
    """Reads and changes the record of backup destinations on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault) -> None:
        self._stored = Stored(CATALOG, replica, vault)

    def read(self) -> Contents:
        """Return the applied contents. Raises Corrupt, Newer."""
        return self._stored.get()

    @asynccontextmanager
    async def changing(self) -> AsyncIterator[Contents]:
        """Yield the contents, and store the block's changes durably unless it raises."""
        async with self._stored.locked() as contents:
            yield contents
            await self._stored.put(contents)


def backup_problems(catalog: Catalog, now_ms: int) -> tuple[Problem, ...]:
    """Report stale and failed backups, and an unfinished restore."""
    try:
        contents = catalog.read()
    except CfsError as error:
        return (Problem(kinds.BACKUP_FAILED, f"the state of backups is unknown: {error}"),)
    problems = []
    for destination in contents.destinations:
        location = destination.target.location
        if ahead := future_time(f"the last backup to {location}", destination.taken_ms, now_ms):
            problems.append(Problem(kinds.BACKUP_STALE, ahead[0]))
        elif destination.is_stale(now_ms):
            age_ms = now_ms - (destination.taken_ms or destination.added_ms)
            message = (
                f"{location} has had no good backup for {format_duration(age_ms / 1000)}: "
                "run cfs backup create, or cfs backup forget"
            )
            problems.append(Problem(kinds.BACKUP_STALE, message))
        if destination.error:
            message = f"the backup to {location} failed: {destination.error}"
            problems.append(Problem(kinds.BACKUP_FAILED, message))
    if contents.restoring:
        message = (
            f"the file system is read-only until {contents.restoring} is restored: if cfs "
            "backup restore has stopped, run it again, or with --abort"
        )
        problems.append(Problem(kinds.BACKUP_RESTORING, message))
    return tuple(problems)
