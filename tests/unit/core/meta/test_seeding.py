"""Tests the initialisation of added shards, and the load measure behind automatic spreading."""

from __future__ import annotations

import random

import msgspec

from cfs.core.api.quota import USER, Domain
from cfs.core.ids import make_segment_id
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands, keys, quota, read, secondary, seeding, spreading
from cfs.core.meta.quota_commands import Cap
from cfs.core.meta.records import STATE
from cfs.core.meta.results import Done, Failed
from cfs.core.meta.shard import Shard


def apply(kv, command, shard=1):
    return Shard(0, shard).apply(kv, 1, commands.encode_batch(commands.Batch(1, (command,))))[0]


def test_deleted_ranges_can_be_copied_repeatedly_and_out_of_order(monkeypatch):
    monkeypatch.setattr(seeding, "PAGE_RANGES", 3)
    rng, old, new, pages = random.Random(1), MemoryStore(), MemoryStore(), []
    for number in range(1, 20):
        segments = tuple(make_segment_id(rng.randrange(3), rng.randrange(40)) for _ in range(6))
        apply(old, commands.Collected(round=number, segments=segments))
        pages.append(seeding.template(old, seeding.GetTemplate()))
        while after := pages[-1].after:
            pages.append(seeding.template(old, seeding.GetTemplate(after=after)))
    rng.shuffle(pages)
    for page in pages:
        apply(new, commands.AddDeleted(ranges=page.deleted))
    assert list(new.scan(b"D", b"E")) == list(old.scan(b"D", b"E"))
    assert read.totals(new).deleted == read.totals(old).deleted > 3


def test_a_later_seed_replaces_an_earlier_one_and_delayed_seeds_change_nothing():
    kv, cap = MemoryStore(), Cap(domain=Domain(USER, 7), bytes=0, inodes=0)
    first = commands.Seed(number=1, epoch=1, snapshots=(1,), caps=(cap,), secondary=True)
    second = commands.Seed(number=2, epoch=1)
    apply(kv, first)
    assert secondary.is_secondary(kv)
    assert quota.remaining(quota.usage(kv, cap.domain)) == (0, 0)
    apply(kv, second)
    apply(kv, commands.TakeSnapshot(epoch=2))
    assert isinstance(apply(kv, first), Failed)
    assert apply(kv, second) == Done()
    assert read.totals(kv).snapshots == (2,)
    assert not secondary.is_secondary(kv)
    assert not list(quota.usages(kv))


def test_a_shard_with_files_is_never_seeded():
    kv = MemoryStore()
    apply(kv, commands.InitShard(root=True), shard=0)
    assert isinstance(apply(kv, commands.Seed(number=1), shard=0), Failed)


def test_golden_growth_record_whose_count_never_falls():
    kv = MemoryStore()
    for count in (9, 4):
        apply(kv, commands.SetShardCount(count=count))
    apply(kv, commands.Seed(number=5))
    assert keys.GROWTH == b"A"
    assert kv.get(keys.GROWTH).hex() == "0100000000920905"


def test_only_sustained_changes_or_many_inodes_load_a_shard():
    load = spreading.Load()
    for now, inodes, changes, loaded in (
        (0, 10, 1_000_000, False),
        (30, 10, 1_002_000, False),
        (60, 10, 1_011_000, True),
        (3000, 10, 1_011_000, True),
        (4000, 10, 1_011_000, False),
        (5000, 10**5, 1_011_000, True),
    ):
        assert load.is_due(now)
        load.sample(now, inodes=inodes, changes=changes)
        assert load.loaded == loaded, now


def test_serials_are_staggered_once_and_not_on_a_secondary():
    assert msgspec.msgpack.encode(commands.StaggerSerials()) == b"\x91\xafstagger_serials"
    for follows, expected in ((False, (1 << 31) + 7), (True, 7)):
        kv = MemoryStore()
        apply(kv, commands.Seed(number=1, serial=7, secondary=follows))
        for _ in range(2):
            assert apply(kv, commands.StaggerSerials()) == Done()
            assert STATE.decode(kv.get(keys.STATE)).serial == expected
