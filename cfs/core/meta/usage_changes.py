"""The quota usage changes of one batch, collected per operation and written at its end.

Changes are keyed by (tree, user, group). They are distributed to the individual domains only when
one is read, or at the end of the batch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cfs.core.api.quota import Domain
from cfs.core.kv import Writer
from cfs.core.meta import keys, quota
from cfs.core.meta.records import USAGE, Credit, Inode, Usage

if TYPE_CHECKING:
    from cfs.core.meta.draft import Draft

USAGE_BYTES_MAX = 1 << 62
"""The most bytes that any quota domain can have in one shard, a quarter of what a record holds."""
_CHECKED_BYTES = 1 << 28
"""Smaller steps need no check, because it would take 2^35 of them to use up the rest."""
CREDIT_BYTES = 256 << 20
"""The excess that `credit` allows, which is four times a client's dirty data."""
EARLY_CREDIT_BYTES = 1 << 40
"""The bound for losses before the first limit. It counts file sizes, and so holes too."""
CREDIT_INODES = 8192
"""Four times the operations that a client queues."""


class UsageChanges:
    """The unwritten quota usage changes of one batch of metadata operations."""

    def __init__(self, kv: Writer) -> None:
        self.enforced = False
        """Whether the current operation is refused if it would exceed a quota."""
        self.first_loss = 0
        """`Session.first_loss`, if the client has acknowledged the current operation."""
        self._kv = kv
        self._usages: dict[Domain, Usage] = {}
        self._uses: quota.Sums = {}
        self._promised: dict[Domain, int] = {}
        self._credits: dict[Domain, Credit] = {}

    def evaluate(self, draft: Draft, changed: Mapping[int, Inode | None]) -> quota.Sums:
        """Return an operation's usage changes. Raises EDQUOT if they exceed an enforced cap."""
        uses = quota.count(draft, changed)
        if self.enforced and draft.state.limits and (uses or self._promised):
            for domain, size, inodes in quota.excesses(self.usage, uses, self._promised):
                used = _spend(self.usage(domain), self.first_loss, size, inodes)
                if used is None:
                    raise quota.exceeded(domain, "bytes" if size else "inodes")
                self._credits[domain] = used
        if uses and self.enforced and draft.state.unrecorded:  # so the shard is at level 7
            self._check_range(uses)
        return uses

    def _check_range(self, uses: quota.Sums) -> None:
        """Raise EDQUOT before a million sparse files overflow the stored sum of their sizes."""
        if any(delta[3] >= _CHECKED_BYTES for delta in uses.values()):
            for domain, delta in quota.spread(uses).items():
                usage = self.usage(domain)
                if delta[3] > 0 and usage.bytes + usage.held + delta[3] > USAGE_BYTES_MAX:
                    raise quota.exceeded(domain, "bytes")

    def take(self, uses: quota.Sums) -> None:
        """Record a successful operation's quota usage and reservations, and start the next."""
        sums = self._uses
        for owners, delta in uses.items():
            total = sums.get(owners)
            if total is None:
                sums[owners] = delta
            else:
                for at, number in enumerate(delta):
                    total[at] += number
        self.enforced, self.first_loss = False, 0
        while self._credits:
            domain, used = self._credits.popitem()
            self.set_usage(domain, replace(self.usage(domain), credit=used))
        if self._promised:
            for domain, inodes in self._promised.items():
                usage = self.usage(domain)
                promised = usage.promised + inodes
                self._usages[domain] = quota.shrink_caps(replace(usage, promised=promised))
            self._promised.clear()

    def forget(self) -> None:
        """Discard a failed metadata operation's quota reservations, ready for the next one."""
        self._promised.clear()
        self._credits.clear()
        self.enforced, self.first_loss = False, 0

    def usage(self, domain: Domain) -> Usage:
        """Return the quota usage of a tree, user or group before the current operation."""
        self._spread()
        usage = self._usages.get(domain)
        if usage is None:
            usage = self._usages[domain] = quota.usage(self._kv, domain)
        return usage

    def set_usage(self, domain: Domain, usage: Usage) -> None:
        """Set the quota usage or limits of a directory tree, user or group immediately.

        The command must not fail afterwards.
        """
        self._spread()
        self._usages[domain] = usage

    def promise(self, domain: Domain, inodes: int) -> None:
        """Reserve inode quota for a transaction, or release it if `inodes` is negative."""
        self._promised[domain] = self._promised.get(domain, 0) + inodes

    def write(self, epoch: int) -> None:
        """Store the changed quota usage at the end of a batch of metadata operations."""
        self._spread()
        for domain, usage in self._usages.items():
            key = keys.usage(domain.kind, domain.id)
            if usage == Usage():
                self._kv.delete(key)
            else:
                self._kv.put(key, USAGE.encode(usage, epoch))
        self._usages.clear()

    def _spread(self) -> None:
        if self._uses:
            sums, self._uses = self._uses, {}
            for domain, delta in quota.spread(sums).items():
                self._usages[domain] = quota.added(self.usage(domain), delta)


def _spend(usage: Usage, first_loss: int, size: int, inodes: int) -> Credit | None:
    """Return a domain's used credit after a session's excess, or None if that is not allowed."""
    used = usage.credit or Credit()
    early = min(size, EARLY_CREDIT_BYTES - used.early_bytes) if first_loss <= used.version else 0
    after = Credit(
        used.version, used.early_bytes + early, used.bytes + size - early, used.inodes + inodes
    )
    return (
        after
        if first_loss and after.bytes <= CREDIT_BYTES and after.inodes <= CREDIT_INODES
        else None
    )
