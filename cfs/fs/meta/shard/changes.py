"""Feeds the file index with a shard's inodes and directory entries (`meta.feed`).

The scan reads live state a page at a time, and the change log starts before its first page. Any
record that the scan misses, or that changes afterwards, is therefore in the log. A caller that
lets changed records override scanned ones has the shard's exact state once `more` is false.
"""

from __future__ import annotations

from itertools import chain

from cfs.core.api.reports import Changes, GetChanges
from cfs.fs.meta.state.change_log import KEY_BYTES, ChangeLog
from cfs.fs.meta.state.state import GroupState

PAGE_RECORDS = 1000
"""The records read without yielding to Raft and to clients, which takes a few milliseconds."""
PAGE_BYTES = 1 << 20
"""Symbolic links and ACLs make some inodes much larger than the usual 100 bytes."""


def page(state: GroupState, request: GetChanges) -> Changes:
    """Return the next changed and scanned records. Repeating a request is harmless."""
    log = state.change_log
    if log is None or log.log_id != request.log_id:
        if request.scan_from != b"":
            return Changes(lost=True)
        log = state.change_log = ChangeLog(request.log_id)
    keys = log.read(request.position, PAGE_RECORDS + 1)
    if keys is None:
        return Changes(lost=True)
    changed: dict[bytes, bytes | None] = {}
    taken = size = 0
    while taken < min(len(keys), PAGE_RECORDS) and size < PAGE_BYTES:
        value = changed[keys[taken]] = state.get(keys[taken])
        size += len(value or b"")
        taken += 1
    scanned, scan_from = (
        ([], None) if request.scan_from is None else _scan(state, request.scan_from)
    )
    return Changes(
        scanned=tuple(scanned),
        changed=tuple(changed.items()),
        position=request.position + taken,
        scan_from=scan_from,
        more=scan_from is not None or taken < len(keys),
    )


def _scan(state: GroupState, start: bytes) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
    """Return a page of records, and the key of the next one if there is any."""
    ranges = ((max(start, bytes([kind])), bytes([kind + 1])) for kind in KEY_BYTES)
    records: list[tuple[bytes, bytes]] = []
    size = 0
    for key, value in chain.from_iterable(state.scan(a, b) for a, b in ranges if a < b):
        if len(records) >= PAGE_RECORDS or size >= PAGE_BYTES:
            return records, key
        records.append((key, value))
        size += len(value)
    return records, None
