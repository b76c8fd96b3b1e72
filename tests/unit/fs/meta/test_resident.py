"""Resident records are read from memory, and equal those in the store."""

import random
from unittest import mock

import pytest

from cfs.core import levels
from cfs.core.errors import Corrupt, Unavailable
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import MemoryStore
from cfs.core.raft.message import Config
from cfs.fs.meta.state import resident
from cfs.fs.meta.state.state import TRACKER_PREFIX, State

KEYS = [b"%c%02d" % (kind, number) for kind in b"Aas" for number in range(20)]


@pytest.mark.parametrize("fits", [True, False])
@pytest.mark.parametrize(
    ("group", "limit", "ranges"),
    [
        (ROOT_GROUP, "RESIDENT_BYTES_MAX", [(b"A", b"a"), (b"b", b"z")]),
        (1, "SHARD_BYTES_MAX", [(b"A", b"B"), (b"s05", b"t")]),
    ],
)
def test_reads_follow_flushes_and_restarts_and_need_no_disk(
    monkeypatch, fits, group, limit, ranges
):
    monkeypatch.setattr(resident, "_BATCH_PAIRS", 3)
    monkeypatch.setattr(resident, limit, 6000 if fits else 2000)
    rng, model, store = random.Random(1), MemoryStore(), mock.Mock(wraps=MemoryStore())
    state, disk_reads = State(store), 0
    state.create(group, Config(voters=(1,))).raise_level(levels.newest())
    for index in range(1, 30):
        changes = {key: rng.choice([None, b"", b"%d" % index]) for key in rng.sample(KEYS, 15)}
        model.write(changes.items(), sync=True)
        state.groups[group].fold(changes)
        state.groups[group].advance(index, 1)
        state.begin_flush()
        state.commit_flush()
        state.end_flush()
        state = state if index % 10 else State(store)
        replica = state.groups[group]
        replica.age_clean()
        replica.age_clean()
        for start, end in (*ranges, (b"A", b"z")):
            store.reset_mock()
            pairs = list(model.scan(start, end))
            assert list(replica.scan(start, end)) == pairs
            assert list(replica.scan(start, end, reverse=True)) == pairs[::-1]
            assert all(replica.get(key) == model.get(key) for key in KEYS if start <= key < end)
            disk_reads += 0 if start <= b"a" < end else len(store.mock_calls)
    assert (disk_reads == 0) == fits


def test_damage_is_reported_by_the_reader_of_the_record():
    store = mock.Mock(wraps=MemoryStore())
    state = State(store)
    root = state.create(ROOT_GROUP, Config(voters=(1,)))
    root.raise_level(levels.newest())

    def scan(start, _end, **_):
        if TRACKER_PREFIX not in start:  # a damaged tracker stops the node instead
            raise Corrupt("a bad page")
        return iter(())

    store.scan.side_effect, store.get.side_effect = scan, Corrupt("a bad page")
    root.replace(root.record())
    with pytest.raises(Unavailable, match="a bad page"):
        root.get(b"n")
