"""Tests the metadata queries by which garbage collection finds unreferenced data segments."""

from __future__ import annotations

import pytest

from cfs.core.errors import Malformed
from cfs.core.kv import MemoryStore
from cfs.core.meta import keys, queries


def _segment(number: int) -> bytes:
    return number.to_bytes(16, "big")


def _query(kv: MemoryStore, query: queries.Candidates | queries.Unreferred) -> tuple[bytes, ...]:
    return queries.decode_segments(queries.answer(kv, queries.encode(query)))


def test_candidates_come_in_pages() -> None:
    kv = MemoryStore()
    assert _query(kv, queries.Candidates(limit=9)) == ()
    for number in range(1, 6):
        kv.put(keys.candidate(_segment(number)), b"")
    first = _query(kv, queries.Candidates(limit=3))
    rest = _query(kv, queries.Candidates(limit=3, after=first[-1]))
    assert first + rest == tuple(_segment(n) for n in range(1, 6))


def test_referenced_segments_are_omitted() -> None:
    kv = MemoryStore()
    start, _end = keys.references_range(_segment(1))
    kv.put(start + b"anything", b"")
    query = queries.Unreferred(segments=(_segment(1), _segment(2)))
    assert _query(kv, query) == (_segment(2),)


def test_garbage_is_malformed() -> None:
    kv = MemoryStore()
    for query in (b"", b"\xc1", queries.encode(queries.Unreferred(segments=(b"short",)))):
        with pytest.raises(Malformed):
            queries.answer(kv, query)
    with pytest.raises(Malformed):
        queries.decode_segments(b"\xc1")
