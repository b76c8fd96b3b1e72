"""Keeps the flushed records in memory whose readers cannot start again (`cfs.fs.kv.prefetch`).

These are all records of the root group except the audit log's entries, and the kinds of a shard's
records whose number does not grow with its files. If they are too large or damaged, all reads go to
the store. A record's kind is the first byte of its key. Readers pass keys with their slot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

import lmdb
from sortedcontainers import SortedDict

from cfs.core.errors import Corrupt
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import Reader, prefix_end
from cfs.core.root.audit import AUDIT_PREFIX
from cfs.fs.meta.state.group_record import pack_slot, slot_range
from cfs.net.log import LOG

RESIDENT_BYTES_MAX = 64 << 20
SHARD_BYTES_MAX = 16 << 20
SHARD_KINDS = b"skKtTlmFVA"
"""Sessions, file locks, transactions and the shard's own state; see `cfs.core.meta.keys`."""
_RECORD_OVERHEAD_BYTES = 128
_BATCH_PAIRS = 32


class Resident:
    """A `Reader` of one slot of a store. The constructor reads its records."""

    def __init__(self, store: Reader, group: int, slot: int) -> None:
        self._store, self._group = store, group
        self._prefix = prefix = pack_slot(slot)
        self._pairs: SortedDict[bytes, bytes] | None = SortedDict()
        self._bytes = 0
        if group == ROOT_GROUP:
            self._kinds = frozenset(range(256)).difference(AUDIT_PREFIX)
            (start, end), audit = slot_range(slot), prefix + AUDIT_PREFIX
            self._ranges = [(start, audit), (prefix_end(audit), end)]
        else:
            self._kinds = frozenset(SHARD_KINDS)
            self._ranges = [(prefix + bytes([k]), prefix + bytes([k + 1])) for k in SHARD_KINDS]
        try:
            self.follow((key[2:], value) for r in self._ranges for key, value in store.scan(*r))
        except (Corrupt, lmdb.Error):  # the reader of the record reports it
            self._pairs = None

    def follow(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Apply changes that have been written to the store. Their keys lack the slot."""
        if (pairs := self._pairs) is None:
            return
        bytes_max = RESIDENT_BYTES_MAX if self._group == ROOT_GROUP else SHARD_BYTES_MAX
        for short_key, value in changes:
            if short_key[0] not in self._kinds:
                continue
            key = self._prefix + short_key
            self._bytes += _size(key, value) - _size(key, pairs.get(key))
            if self._bytes > bytes_max:
                LOG.info("state_not_resident", group=self._group, bytes_max=bytes_max)
                self._pairs = None
                return
            if value is None:
                pairs.pop(key, None)
            else:
                pairs[key] = value

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None."""
        if self._pairs is None or key[2] not in self._kinds:
            return self._store.get(key)
        value: bytes | None = self._pairs.get(key)
        return value

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of a key range in order. A flush meanwhile may or may not show."""
        if len(start) == len(self._prefix) or start[2] in self._kinds:
            for first, last in self._ranges:
                if first <= start and end <= last:
                    return self._scan(start, end, reverse=reverse)
        return self._store.scan(start, end, reverse=reverse)

    def _scan(self, start: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        while (pairs := self._pairs) is not None:
            keys = pairs.irange(start, end, inclusive=(True, False), reverse=reverse)
            batch = [(key, pairs[key]) for key in islice(keys, _BATCH_PAIRS)]
            yield from batch
            if len(batch) < _BATCH_PAIRS:
                return
            start, end = (start, batch[-1][0]) if reverse else (batch[-1][0] + b"\0", end)
        yield from self._store.scan(start, end, reverse=reverse)


def _size(key: bytes, value: bytes | None) -> int:
    return 0 if value is None else len(key) + len(value) + _RECORD_OVERHEAD_BYTES
