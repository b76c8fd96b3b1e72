"""Reads the records of a local snapshot, or its differences from an earlier one, page by page.

The undo log of local snapshots names every record that was created, changed or removed, so the
differences cost time in proportion to their number. Packing, compaction and re-encryption move data
without changing it, and do not show up as differences.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from operator import itemgetter

from cfs.core.api.backup import ReadRecords, RecordPage, inline_key
from cfs.core.api.meta import ExtentKind
from cfs.core.api.snapshots import LOCAL
from cfs.core.errors import Malformed
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys
from cfs.core.meta.local_snapshots import View
from cfs.core.meta.records import INLINE, PAGE

KINDS = (b"d", b"e", b"i", b"x")
"""Directory entries, extent map pages, inodes and extended attributes."""
RECORDS_MAX = 2048
"""The most records in one reply, which keeps the shard leader responsive."""
BYTES_MAX = 512 << 10


def read_page(kv: Reader, request: ReadRecords) -> RecordPage:
    """Return the next records of a snapshot. Raises ESTALE if either snapshot is deleted."""
    view = View(kv, request.snapshot)
    source = _differences(kv, view, request) if request.base else _all(kv, view, request.after)
    records: list[tuple[bytes, bytes]] = []
    inline: dict[bytes, bytes] = {}
    size = data_bytes = 0
    more = False
    for key, value in source:
        records.append((key, value))
        size += len(key) + len(value)
        for tile in PAGE.decode(value).tiles if value and key[:1] == b"e" else ():
            data_bytes += tile.stored
            if tile.kind == ExtentKind.INLINE and (
                chunk := view.get(keys.inline(keys.number_at(key, 1), tile.inline_id))
            ):
                inline[inline_key(tile.chunk_id, tile.key_version)] = INLINE.decode(
                    chunk
                ).ciphertext
                size += len(chunk)
        more = len(records) >= RECORDS_MAX or size >= BYTES_MAX or data_bytes >= request.data_bytes
        if more:
            break
    return RecordPage(records=tuple(records), inline=inline, data_bytes=data_bytes, more=more)


def changed_keys(kv: Reader, index: bytes, first: int, stop: int, start: bytes) -> Iterator[bytes]:
    """Yield, in order from `start`, the keys whose old versions ended in `[first, stop)`.

    `index` is the key prefix of an index of versions: `j` for local snapshots, `H` for the others.
    """
    scans = []
    end = index + stop.to_bytes(4, "big")
    while first < stop and (entry := next(kv.scan(index + first.to_bytes(4, "big"), end), None)):
        prefix = entry[0][:5]
        scans.append(key[5:] for key, _ in kv.scan(prefix + start, prefix_end(prefix)))
        first = keys.epoch_at(prefix, 1) + 1
    return (key for key, _ in itertools.groupby(heapq.merge(*scans)))


def _differences(kv: Reader, view: View, request: ReadRecords) -> Iterator[tuple[bytes, bytes]]:
    View(kv, request.base)  # without the base, the undo log is incomplete
    if request.base > request.snapshot:
        raise Malformed("the base of a comparison must be the older snapshot")
    start = max(KINDS[0], request.after + b"\0")
    for key in changed_keys(kv, b"j", request.base - LOCAL, request.snapshot - LOCAL, start):
        yield key, view.get(key) or b""


def _all(kv: Reader, view: View, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield every record. Later ones appear as empty, since skipping them has no time limit."""
    for kind in KINDS:
        end = prefix_end(kind)
        if after >= end:
            continue
        versions = kv.scan(b"v" + max(kind, after + b"\1"), b"v" + end)
        saved = ((keys.of_version(key)[0], b"") for key, _ in versions)
        both = heapq.merge(saved, kv.scan(max(kind, after + b"\0"), end))
        for key, group in itertools.groupby(both, itemgetter(0)):
            yield key, next(group)[1] or view.get(key) or b""
