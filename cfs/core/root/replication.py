"""The operator's controls over replication: pause and rate limit.

Each site has a record of its own, which the other site cannot change. Replication runs while
neither site has paused it, at the lower of the two limits.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.kv import Reader, Writer
from cfs.core.levels import SITE_CONTROLS
from cfs.core.root import records
from cfs.core.root.command import Command
from cfs.core.root.sites import read_site


class ReplicationRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """This site's replication controls."""

    LEVEL: ClassVar[int] = SITE_CONTROLS

    paused_term: int = 0
    """The failover generation number (site term) in which replication was paused, or 0.

    A failover ends the pause.
    """
    rate: int = 0
    """The replication rate limit in bytes per second; 0 means unlimited."""
    evicted_moment: int = 0
    """The last recovery point whose data a secondary site partly deleted to free space.

    See `cfs.fs.root.sites.space`.
    """


records.add_kind(ReplicationRecord)


class SetReplication(Command, frozen=True, kw_only=True, tag="replication"):
    """Change the pause state or other controls of site replication; None leaves one unchanged.

    The fields are those of `ReplicationRecord`.
    """

    LEVEL: ClassVar[int] = SITE_CONTROLS

    paused_term: int | None = None
    rate: int | None = None
    evicted_moment: int | None = None


def read_replication(kv: Reader) -> ReplicationRecord:
    """Return this site's replication controls."""
    return records.get(kv, ReplicationRecord, records.REPLICATION_KEY) or ReplicationRecord()


def is_paused(kv: Reader) -> bool:
    """Return whether an operator of this site has paused replication."""
    site = read_site(kv)
    return site is not None and read_replication(kv).paused_term == site.term


def set_replication(kv: Writer, command: SetReplication) -> int:
    """Update this site's replication controls."""
    given = {k: v for k, v in msgspec.structs.asdict(command).items() if v is not None}
    record = msgspec.structs.replace(read_replication(kv), **given)
    kv.put(records.REPLICATION_KEY, records.encode(record))
    return 0
