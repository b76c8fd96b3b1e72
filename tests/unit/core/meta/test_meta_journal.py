"""A file's fsync journal is replayed in order, once, and never over newer data."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cfs.core.api.journal import RECORDS_MAX, JournalId, JournalRecord
from cfs.core.api.meta import Acquire, Commit, Extent, SetAttr
from cfs.core.api.quota import USER, Domain
from cfs.core.errors import Malformed
from cfs.core.meta import commands, journal, keys, places, read, trimming
from cfs.core.meta.places import PLACES, Place, Places
from cfs.core.meta.quota_commands import Cap
from tests.model.shard_world import SESSION, World, check, chunk, inline
from tests.unit.core.meta.test_meta_files import commit, file, layout


def records(world: World, ino: int, *extents: Extent) -> list[JournalRecord]:
    kv = world.kvs[0]
    name = JournalId(
        session=SESSION,
        opened=read.session(kv, SESSION).opened_hlc,
        ino=ino,
        data_version=read.attr(kv, ino).data_version,
    )
    return [
        JournalRecord(journal=name, number=number, at=0, commit=Commit(ino=ino, extents=(extent,)))
        for number, extent in enumerate(extents)
    ]


def test_records_replay_in_order_up_to_a_gap_as_one_version() -> None:
    world = World()
    ino = file(world)
    first, second, _, fourth = records(world, ino, *(inline(5 * n, 10, n) for n in range(4)))
    (replay,) = journal.replays(world.kvs[0], [fourth, second, first, second])
    for _ in range(2):
        world.one(0, replay)
        assert [(e.offset, e.length) for e in layout(world, ino)] == [(0, 5), (5, 10)]
        assert read.attr(world.kvs[0], ino).data_version == first.journal.data_version + 1
    check(world)


@pytest.mark.parametrize("since", ["commit", "truncate", "recall", "expiry"])
def test_a_journal_that_has_ended_changes_nothing(since: str) -> None:
    world = World()
    ino = file(world)
    (replay,) = journal.replays(world.kvs[0], records(world, ino, inline(0, 10, 1)))
    if since == "commit":
        commit(world, ino, inline(0, 3, 2))
    elif since == "truncate":
        world.op(SetAttr(ino=ino, size=3))
    elif since == "recall":
        world.one(0, commands.DropLeases(session=SESSION, inos=(ino,)))
    else:
        world.one(0, commands.ExpireSession(session=SESSION))
        world.one(0, commands.OpenSession(session=SESSION, name="again"))
        world.op(Acquire(ino=ino))
    before = read.attr(world.kvs[0], ino)
    world.one(0, replay)
    assert read.attr(world.kvs[0], ino) == before


def test_a_record_that_only_followers_accepted_cannot_exceed_a_quota() -> None:
    world = World()
    ino = file(world)
    cap = Cap(domain=Domain(USER, 0), bytes=8192, inodes=10)
    world.one(0, commands.SetCaps(caps=(cap,), term=1, version=1))
    both = records(world, ino, inline(0, 10, 1), inline(1 << 20, 10, 2))
    assert [journal.is_replayable(world.kvs[0], record) for record in both] == [True, False]
    world.one(0, *journal.replays(world.kvs[0], both))
    assert read.attr(world.kvs[0], ino).size == 10
    check(world)


def test_a_file_that_is_being_trimmed_has_no_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LAZY_PAGES_MIN", "STEP_PAGES", "GROWTH_PAGES_MAX"):
        monkeypatch.setattr(trimming, name, 1)
    world = World()
    ino = file(world)
    for n in range(8):
        commit(world, ino, *(chunk((n * 64 + k) * 7, 7, k + 1, segment=n) for k in range(64)))
    world.op(SetAttr(ino=ino, size=0))
    (record,) = records(world, ino, inline(8 * 64 * 7, 10, 1))
    assert not journal.takes_records(world.kvs[0], record.journal)
    world.one(0, *journal.replays(world.kvs[0], [record]))  # a follower took it all the same
    assert not journal.is_open(world.kvs[0], record.journal)


def test_invalid_records_are_refused() -> None:
    world = World()
    good, of_a_segment = records(world, file(world), inline(0, 10, 1), chunk(0, 10, 2))
    journal.check(good)
    of_another_file = replace(good, commit=replace(good.commit, ino=1))
    for bad in (of_a_segment, of_another_file, replace(good, number=RECORDS_MAX)):
        with pytest.raises(Malformed):
            journal.check(bad)


NUMBERS = st.sampled_from([-(1 << 63), -1, 0, 1, 10, 1 << 44, (1 << 63) - 1, (1 << 64) - 1])


@settings(derandomize=True, deadline=None, max_examples=200)
@given(
    of_commit=st.dictionaries(st.sampled_from(["ino", "size", "mtime_ns", "ctime_ns"]), NUMBERS),
    of_extent=st.dictionaries(st.sampled_from(["offset", "length", "raw", "skip"]), NUMBERS),
)
def test_replaying_any_accepted_record_ends_the_journal_without_a_crash(
    of_commit: dict[str, int], of_extent: dict[str, int]
) -> None:
    world = World()
    (record,) = records(world, file(world), replace(inline(0, 10, 1), **of_extent))
    odd = replace(record.commit, **of_commit)
    record = replace(record, commit=odd, journal=replace(record.journal, ino=odd.ino))
    try:
        journal.check(record)
    except Malformed:
        return
    for replay in journal.replays(world.kvs[0], [record]):
        world.one(0, replay)
    assert not journal.is_open(world.kvs[0], record.journal)
    check(world)


def test_a_replay_makes_the_announcement_of_its_file_due() -> None:
    world = World()
    kv, ino = world.kvs[0], file(world)
    (command,) = journal.replays(kv, records(world, ino, inline(0, 10, 0)))
    place = Place(tree=1, parent=1, name=b"f", path=b"f")
    kv.put(keys.places(ino), PLACES.encode(Places((place,)), 0))
    world.one(0, command)
    assert places.read(kv, ino) == (replace(place, is_due=True),)
