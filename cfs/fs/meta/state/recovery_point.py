"""Reads a metadata shard's records at a recovery point, in full or as a delta, for another site.

An LMDB view is opened soon after the mark, and changes in between are undone with the tracker's old
values. Pieces use the format of `snapshot`, with one byte before each value: 1, or 0 without a
value for a deleted record.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable, Iterator
from operator import itemgetter

from cfs.core.kv import ViewableStore
from cfs.core.meta.secondary import SHARED
from cfs.fs.meta.state.group_record import decode_group, meta_key, slot_range
from cfs.fs.meta.state.overlay import Changes
from cfs.fs.meta.state.snapshot import PIECE_BYTES, piece_of

PRESENT = b"\1"
DELETED = b"\0"


class Outgoing:
    """An outgoing stream of a recovery point's records; `next_piece` and `close` block."""

    def __init__(
        self,
        store: ViewableStore,
        group: int,
        before: Changes,
        keys: Iterable[bytes] | None,
        after: bytes = b"",
    ) -> None:
        """Open an LMDB read transaction from which to export metadata to the peer site.

        `keys` lists the keys to send, in order; None sends all. A key `after` continues an
        interrupted full copy: every record beyond it is sent as well.
        """
        self._view = store.view()
        data = self._view.get(meta_key(group))
        assert data is not None
        self._slot = decode_group(data).slot
        self._before = before
        self._records = self._all(b"") if keys is None else self._some(keys)
        if keys is not None and after:
            both = heapq.merge(self._records, self._all(after), key=itemgetter(0))
            self._records = (next(same) for _, same in itertools.groupby(both, itemgetter(0)))

    def next_piece(self) -> bytes:
        """Return the next piece of a recovery point's exported metadata; empty at the end."""
        records: list[tuple[bytes, bytes]] = []
        size = 0
        for key, value in self._records:
            if key[0] not in SHARED:
                continue
            records.append((key, DELETED if value is None else PRESENT + value))
            size += len(records[-1][0]) + len(records[-1][1])
            if size >= PIECE_BYTES // 2:
                break
        return piece_of(records)

    def close(self) -> None:
        """Release the LMDB read transaction from which the metadata is exported."""
        self._view.close()

    def _some(self, keys: Iterable[bytes]) -> Iterator[tuple[bytes, bytes | None]]:
        prefix = slot_range(self._slot)[0]
        for key in keys:
            yield key, self._before[key] if key in self._before else self._view.get(prefix + key)

    def _all(self, after: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        waiting = sorted((p for p in self._before.items() if p[0] > after), reverse=True)
        prefix, end = slot_range(self._slot)
        for stored_key, value in self._view.scan(prefix + after + b"\0", end):
            key = stored_key[2:]
            while waiting and waiting[-1][0] < key:
                yield waiting.pop()
            if waiting and waiting[-1][0] == key:
                yield waiting.pop()
            else:
                yield key, value
        while waiting:
            yield waiting.pop()
