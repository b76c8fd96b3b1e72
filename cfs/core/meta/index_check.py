"""Compares the trash index and the name indexes with their primary records, and repairs them.

A primary record must have its index records once the build has passed it, and an index record must
belong to a primary record. Both change in one log entry, and each is checked against the other in
one read, so concurrent changes cause no false findings. A repair never changes a primary record.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import msgspec

from cfs.core.errors import Corrupt, Malformed, Unavailable
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, name_index, place_check, secondary, trash_index
from cfs.core.meta.draft import Draft
from cfs.core.meta.index_commands import Reindex
from cfs.core.meta.records import HEAD_BYTES, INDEX_STATE, PRESENT, SLOT
from cfs.core.meta.results import Done

RECORDS_MAX = 512
NAMES, TRASH = (b"d", b"E"), (b"y", b"Y")
"""The key prefixes of the primary records and of their index.

A repair in this order overwrites a wrong index record, so no listing finds it deleted.
"""


class IndexPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="indexpage"):
    """Check the next primary or index records with a key prefix. Needs `levels.SHARD_INDEXES`."""

    prefix: bytes
    after: bytes = b""


class Mismatches(msgspec.Struct, frozen=True, array_like=True):
    """The keys of the records that failed the check, and the next cursor, empty at the end."""

    keys: tuple[bytes, ...]
    after: bytes


def page(kv: Reader, query: IndexPage) -> Mismatches:
    """Check one page of records. Raises Unavailable while a recovery point is partly applied."""
    if query.prefix[:1] not in NAMES + TRASH + place_check.PREFIXES:
        raise Malformed(f"the records {query.prefix!r} have no index")
    if secondary.showing(kv):
        raise Unavailable("the shard is switching to a new recovery point; try again")
    if query.prefix in place_check.PREFIXES:
        return Mismatches(*place_check.page(kv, query.prefix, query.after, RECORDS_MAX))
    start, end = max(query.prefix, query.after + b"\0"), prefix_end(query.prefix)
    if start[:1] == b"d":  # few directories have an index, so skip to the next one
        index = next(kv.scan(b"E" + start[1:9], prefix_end(b"E")), None)
        start = end if index is None else max(start, b"d" + index[0][1:9])
    batch = list(islice(kv.scan(min(start, end), end), RECORDS_MAX))
    wrong = tuple(key for key, value in batch if any(_corrections(kv, key, value)))
    return Mismatches(wrong, batch[-1][0] if len(batch) == RECORDS_MAX else b"")


def repair(draft: Draft, command: Reindex) -> Done:
    """Write the missing index records, and delete those without a primary record."""
    epoch = draft.state.epoch
    for key in command.keys:
        if key[:1] in place_check.PREFIXES and draft.state.event_clock:
            place_check.repair(draft, key)
        if key[:1] not in NAMES + TRASH or (value := draft.get(key)) is None:
            continue
        for index_key, correct in _corrections(draft, key, value):
            if correct is None:
                draft.delete(index_key)
            elif key[:1] in NAMES:
                draft.put(index_key, SLOT.encode(SLOT.decode(correct), epoch))
            else:
                draft.put(index_key, PRESENT.encode(PRESENT.decode(correct), epoch))
    return Done()


def _corrections(kv: Reader, key: bytes, value: bytes) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the index records to write, or with None to delete, for a primary or index record."""
    is_name = key[:1] in NAMES
    records_of = name_index.records_of if is_name else trash_index.records_of
    state_key = keys.name_index(keys.number_at(key, 1)) if is_name else keys.TRASH_INDEX
    if not key.startswith(state_key):
        for index_key, correct in records_of(kv, key, value).items():
            if not _same(kv.get(index_key), correct) and _is_built(kv.get(state_key), key):
                yield index_key, correct
    elif key != state_key:
        primary_key = _primary_key(key, value)
        primary = primary_key and kv.get(primary_key)
        if not primary or not _same(records_of(kv, primary_key, primary).get(key), value):
            yield key, None


def _primary_key(key: bytes, value: bytes) -> bytes:
    """Return the key that an index record refers to; it is empty if the record does not decode."""
    try:
        if key[:1] in NAMES:
            return keys.entries(keys.number_at(key, 1), keys.name_hash(SLOT.decode(value).name))
        return keys.trashed(PRESENT.decode(value).hlc, keys.number_at(key, 17))
    except Corrupt:
        return b""


def _is_built(state: bytes | None, key: bytes) -> bool:
    assert state is not None
    index = INDEX_STATE.decode(state)
    return index.complete or key <= index.after


def _same(value: bytes | None, other: bytes) -> bool:
    """Compare two records, whatever the epochs in which they were written."""
    return value is not None and value[HEAD_BYTES:] == other[HEAD_BYTES:]
