"""Finding the fragments to re-encode or delete costs only as much as there are."""

import random
from types import SimpleNamespace

import pytest

from cfs.core.api.cluster import Profile
from cfs.core.api.moving import Encoding, ListHeld
from cfs.core.kv import MemoryStore
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.index import FragmentIndex
from cfs.fs.store.transfer import page_of
from tests.unit.fs.store.rig import segment_of

ENCODINGS = [Encoding(profile=Profile(data, 1), replicated_bytes_max=100) for data in (2, 3)]


class CountingStore(MemoryStore):
    reads = 0

    def scan(self, start, end):
        self.reads += 1
        for row in super().scan(start, end):
            self.reads += 1
            yield row


def insert(index, number, data=2, length=1000):
    entry = FragmentEntry(
        log_file=1,
        offset=number,
        payload_length=1,
        data=data,
        parity=1,
        segment_length=length,
        raw_bytes=1,
        sealed_bytes=1,
        written_ns=1,
        block_crcs=bytes(4),
    )
    index.insert(segment_of(number), 0, entry)


def checkpoint(index):
    index.freeze(1, 0)
    index.commit()


def listed(index, encoding):
    request = ListHeld(groups=(0,), group_count=1, omit=encoding)
    rows, _ = page_of(SimpleNamespace(usable=True, is_sound=True, index=index), request, 1000)
    return [row.segment for row in rows]


@pytest.mark.parametrize("seed", range(5))
def test_the_shortcuts_agree_with_a_full_scan_through_changes_and_crashes(seed):
    rng, store = random.Random(seed), MemoryStore()
    index, encoding, tracked = FragmentIndex(store), ENCODINGS[0], 0
    for _ in range(500):
        action, number = rng.random(), rng.randrange(1, 30)
        if action < 0.35:
            insert(index, number, rng.randint(1, 3), rng.choice((100, 101)))
        elif action < 0.55:
            index.remove(segment_of(number), 0)
        elif action < 0.8:
            index.classify(encoding, 4)
        elif action < 0.9:
            checkpoint(index)
        elif action < 0.95:
            index = FragmentIndex(store)
        else:
            encoding = rng.choice(ENCODINGS)
        held = {name: (e.data, e.parity, e.segment_length) for name, _, e in index.after(b"", 0)}
        for any_encoding in ENCODINGS:
            expected = [
                name for name, form in held.items() if not any_encoding.matches(name, *form)
            ]
            assert listed(index, any_encoding) == expected
        asked = set(map(segment_of, rng.sample(range(1, 32), 9)))
        assert asked & held.keys() <= set(index.holding(asked)) <= asked
        tracked += index.tracks(encoding)
    assert tracked > 50


def test_after_a_restart_only_the_replicated_fragments_are_read():
    index = FragmentIndex(store := CountingStore())
    for number in range(1, 1000):
        insert(index, number)
    index.classify(ENCODINGS[0], 1000)
    insert(index, 1000, data=1)
    checkpoint(index)
    assert store.get(b"Mencoding").hex() == "0002000100000064"
    assert store.get(b"O" + segment_of(1000) + bytes(2)) == b""
    index, store.reads = FragmentIndex(store), 0
    assert listed(index, ENCODINGS[0]) == [segment_of(1000)]
    assert store.reads == 2


def test_a_deletion_costs_a_disk_only_its_share_of_the_segments():
    index = FragmentIndex(store := CountingStore())
    for number in range(50, 5000, 50):
        insert(index, number)
    checkpoint(index)
    store.reads = 0
    assert len(index.holding([segment_of(number) for number in range(1, 4001)])) == 80
    assert store.reads == 2 * 80
