"""Compares a shard's garbage collection commands with a model that is a set of ids."""

import random

import pytest

from cfs.core.ids import make_segment_id
from cfs.core.kv import MemoryStore
from cfs.core.meta import collection, keys
from cfs.core.meta.commands import Collected, Condemn
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import COUNT, Count

IDS = [(session, n) for session in (1, 2) for n in (*range(40), 2**64 - 2, 2**64 - 1)]


class LinearDraft(Draft):
    def scan(self, *args, **options):
        assert not self._changes, "a scan after changes makes a large round quadratic"
        return super().scan(*args, **options)


@pytest.mark.parametrize("seed", range(20))
def test_rounds_count_all_references_and_keep_the_fewest_ranges(seed):
    rng, kv, deleted = random.Random(seed), MemoryStore(), set()
    live = set(rng.sample(IDS, seed * 3))
    for pair in live:
        for ino, bucket in ((1, 0), (2, keys.KEPT)):
            kv.put(keys.reference(make_segment_id(*pair), ino, bucket), COUNT.encode(Count(2), 0))
    draft = LinearDraft(kv, 0, 0, 1)
    for _ in range(10):
        chosen = rng.choices(IDS, k=rng.randrange(30))
        segments = tuple(make_segment_id(*pair) for pair in chosen)
        counts = collection.condemn(draft, Condemn(round=1, segments=segments)).live
        draft.commit()
        assert counts == tuple(4 * (pair in live) for pair in chosen)
        kept = collection.collected(draft, Collected(round=1, segments=segments)).live
        draft.commit()
        assert kept == tuple(make_segment_id(*pair) for pair in chosen if pair in live)
        deleted |= set(chosen) - live
        assert {p for p in IDS if collection.is_deleted(kv, make_segment_id(*p))} == deleted
        ranges = sum((session, n - 1) not in deleted for session, n in deleted)
        assert draft.state.deleted == len(list(kv.scan(b"D", b"E"))) == ranges
