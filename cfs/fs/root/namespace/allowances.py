"""The rules by which a recovery may exceed its volume's quota; `quotas` applies them.

A volume's quota counts its trash, but only the result of a recovery has to fit. A recovery that is
refused therefore asks for an *allowance*, which raises the limits for a while. A restore job gets
the usage of the trash. An undelete, which runs on a tenant's machine, moves the files back, so it
gets room only for the directories and hard links that it recreates.

A recovery stores no data: it refers to data that the trash or a snapshot holds. But a tenant
could overwrite the restored files, delete them and restore them again. So a volume that is
*overdrawn* accepts no data, as at its limit of stored bytes (`volume_loads`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from cfs.core.api.quota import UNLIMITED
from cfs.core.meta.totals import TrashUsage
from cfs.core.root.quotas import LIMIT_MAX, QuotaRecord

ALLOWANCE_S = 60.0
"""The time after which an allowance expires; a longer recovery asks again."""
TOLERANCE = 0.1
"""The share of its quota by which a small recovery may leave a volume above it, and writable."""

Amounts = tuple[int, int]
"""Bytes and inodes."""


class Allowance(NamedTuple):
    """The amounts by which a volume's limits are raised, and the time until which they are."""

    amounts: Amounts
    until: float

    def raised(self, limits: Amounts) -> Amounts:
        """Return the limits with this allowance.

        Twice a limit is enough for a full trash and the recovery's own temporary files.
        """
        size, inodes = (
            limit if limit == UNLIMITED else min(limit + min(2 * limit, more), LIMIT_MAX)
            for limit, more in zip(limits, self.amounts, strict=True)
        )
        return size, inodes


def for_job(trash: Sequence[TrashUsage]) -> Amounts:
    """Return the allowance of a restore job."""
    return sum(page.total[0] for page in trash), sum(page.total[1] for page in trash)


def for_mount(trash: Sequence[TrashUsage], record: QuotaRecord, used: Amounts) -> Amounts:
    """Return the allowance of an undelete, which may also leave a note for each hard link."""
    limits, most = (record.bytes_hard, record.inodes_hard), for_job(trash)
    size, inodes = (
        min(most[n], max(0, used[n] - limits[n]) + 2 * sum(page.recreated[n] for page in trash))
        for n in range(2)
    )
    return size, inodes


def is_overdrawn(record: QuotaRecord, size: int) -> bool:
    """Return whether a volume of `size` bytes must accept no data."""
    return record.has_overdraft and 0 <= (1 + TOLERANCE) * record.bytes_hard < size
