"""Tests for predicting the next entries of a directory traversal at bounded cost."""

from __future__ import annotations

import random
import stat

from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.name import COOKIE, CachedEntry
from cfs.fs.client.leases.predictor import NAMES_PER_MISS, EntryPredictor


def names(count: int) -> list[CachedEntry]:
    rng = random.Random(count)
    cookies = rng.sample(range(1, 1 << 58), count)
    return [CachedEntry(b"n%d" % n, n + 1, stat.S_IFREG, c, 0) for n, c in enumerate(cookies)]


def test_prediction_follows_the_traversal_order() -> None:
    listed = names(500)
    predictor = EntryPredictor(listed)
    assert predictor.after(listed[3], listed[5], 10) == listed[6:16]
    by_cookie = sorted(listed, key=COOKIE)
    assert predictor.after(by_cookie[3], by_cookie[5], 10) == by_cookie[6:16]
    assert predictor.after(listed[-2], listed[-1], 10) == []


def test_entries_are_sorted_again_when_misses_cost_as_much() -> None:
    small, large = EntryPredictor(names(10)), EntryPredictor(names(4 * NAMES_PER_MISS))
    small.missed()
    assert small.stale
    for _ in range(4):
        large.missed()
        assert not large.stale
    large.missed()
    assert large.stale


def test_listing_stays_sorted_during_removals() -> None:
    """Removals update a cached listing in place, with the same result as sorting again."""
    rng = random.Random(1)
    inode = Inode(1)
    spare = names(300)
    reused = 0
    for _ in range(2000):
        new = rng.choice(spare)
        if rng.random() < 0.7:
            new = CachedEntry(new.name, 0, 0, 0, 0)
        before = inode.listing
        old = inode.entries.pop(new.name, None)
        inode.entries[new.name] = new
        inode.relist(old, new)
        expected = sorted((n for n in inode.entries.values() if n.ino), key=COOKIE)
        if inode.listing is None:
            assert new.ino or before is None
            inode.listing = expected
        reused += inode.listing is before
        assert inode.listing == expected
    assert reused > 1000
