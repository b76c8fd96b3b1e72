"""Keeps the root group's flushed records in memory, so that the control plane reads no disk.

The control plane reads in many places that cannot start again (`cfs.fs.kv.prefetch`), and its
records are few. The entries of the audit log are not, so they stay in the store. If the rest is too
large or damaged, all reads go to the store. Keys are those of the store, with their slot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice

import lmdb
from sortedcontainers import SortedDict

from cfs.core.errors import Corrupt
from cfs.core.kv import Reader, prefix_end
from cfs.core.root.audit import AUDIT_PREFIX
from cfs.fs.meta.state.group_record import pack_slot, slot_range
from cfs.net.log import LOG

RESIDENT_BYTES_MAX = 64 << 20
_RECORD_OVERHEAD_BYTES = 128
_BATCH_PAIRS = 32


class Resident:
    """A `Reader` of one slot of a store. The constructor reads its records."""

    def __init__(self, store: Reader, slot: int) -> None:
        self._store = store
        self._audit_start = pack_slot(slot) + AUDIT_PREFIX
        self._audit_end = prefix_end(self._audit_start)
        self._pairs: SortedDict[bytes, bytes] | None = SortedDict()
        self._bytes = 0
        start, end = slot_range(slot)
        ranges = (start, self._audit_start), (self._audit_end, end)
        try:
            self.follow(chain.from_iterable(store.scan(*keys) for keys in ranges))
        except (Corrupt, lmdb.Error):  # the reader of the record reports it
            self._pairs = None

    def follow(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Apply changes that have been written to the store."""
        if (pairs := self._pairs) is None:
            return
        for key, value in changes:
            if key.startswith(self._audit_start):
                continue
            self._bytes += _size(key, value) - _size(key, pairs.get(key))
            if self._bytes > RESIDENT_BYTES_MAX:
                LOG.info("root_state_not_resident", bytes_max=RESIDENT_BYTES_MAX)
                self._pairs = None
                return
            if value is None:
                pairs.pop(key, None)
            else:
                pairs[key] = value

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        if self._pairs is None or key.startswith(self._audit_start):
            return self._store.get(key)
        value: bytes | None = self._pairs.get(key)
        return value

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of a key range in order. A flush meanwhile may or may not show."""
        has_audit = start < self._audit_end and end > self._audit_start
        while (pairs := self._pairs) is not None and not has_audit:
            keys = pairs.irange(start, end, inclusive=(True, False), reverse=reverse)
            batch = [(key, pairs[key]) for key in islice(keys, _BATCH_PAIRS)]
            yield from batch
            if len(batch) < _BATCH_PAIRS:
                return
            start, end = (start, batch[-1][0]) if reverse else (batch[-1][0] + b"\0", end)
        yield from self._store.scan(start, end, reverse=reverse)


def _size(key: bytes, value: bytes | None) -> int:
    return 0 if value is None else len(key) + len(value) + _RECORD_OVERHEAD_BYTES
