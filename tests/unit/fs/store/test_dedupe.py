"""Tests the dedupe entries of a disk: their life, their size, their limits, and a hard disk."""

from __future__ import annotations

import errno
import os
import random

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.core.api.store import ChunkRef, FindChunks, PublishChunks
from cfs.core.errors import Corrupt, NoSpace
from cfs.core.ids import chunk_key, in_volume, make_segment_id
from cfs.core.kv import MemoryStore
from cfs.fs.kv.sqlite_store import SqliteStore
from cfs.fs.store.dedupe import budget, index, service, table
from cfs.fs.store.dedupe.index import DedupeIndex
from cfs.fs.store.index_files import IndexFiles

from .rig import DISK_ID, Rig, delete, segment_of
from .test_service import World, memory_place


def ref(chunk: int, segment: int, volume: int = 0) -> ChunkRef:
    return ChunkRef(
        chunk_id=random.Random(chunk).randbytes(32),
        segment=in_volume(segment_of(segment), volume),
        data=4,
        parity=2,
        segment_length=4 << 20,
        at=chunk,
        stored=150_000,
        raw=150_001,
        key_version=volume << 16 | 1,
        proof=b"p" * 16,
        frames=b"f" * 22,
    )


def look_up(dedupe: DedupeIndex, *refs: ChunkRef) -> list[ChunkRef | None]:
    keys = [chunk_key(each.chunk_id, each.key_version) for each in refs]
    stored = dedupe.find(keys)
    return [dedupe.recent(key) or stored.get(key) for key in keys]


def opened(open_store) -> DedupeIndex:
    dedupe = DedupeIndex(open_store)
    dedupe.uses_table = True
    return dedupe


@pytest.mark.parametrize("level", [8, 9])
def test_entries_die_with_their_segment_and_the_newest_wins(level):
    rig = Rig(level=level)
    disk = rig.open()
    disk.dedupe.publish([ref(1, 1), ref(2, 1), ref(3, 2)])
    disk.dedupe.flush()
    disk.dedupe.publish([ref(2, 2), ref(4, 1)])
    delete(disk, 1)
    for _ in range(2):
        found = look_up(disk.dedupe, *(ref(chunk, 0) for chunk in range(1, 5)))
        assert found == [None, ref(2, 2), ref(3, 2), None]
        disk.close()
        disk = rig.open()
    assert bool(rig.dedupe_store.bytes_used()) == (level == 9)


def test_a_forgotten_segment_can_be_published_again_before_a_flush():
    dedupe = opened(lambda _fresh: MemoryStore())
    dedupe.publish([ref(1, 1), ref(2, 1)])
    dedupe.flush()
    dedupe.forget_all([segment_of(1)])
    dedupe.publish([ref(1, 1)])
    for _ in range(2):
        assert look_up(dedupe, ref(1, 1), ref(2, 1)) == [ref(1, 1), None]
        dedupe.flush()


def test_volumes_have_separate_entries_which_count_as_their_space_through_a_conversion():
    rig = Rig(level=8)
    disk = rig.open()
    refs = [ref(1, 1), ref(1, 1, volume=7), ref(2, 2, volume=7), ref(1, 1, volume=0xFFFE)]
    for _ in range(2):
        disk.dedupe.publish(refs)
        disk.dedupe.flush()
    assert disk.counts().space == {7: 512, 0xFFFE: 256}
    for _ in range(9):
        disk.convert(9)
        assert look_up(disk.dedupe, *refs) == refs
    assert (disk.counts().space, disk.dedupe.space) == ({}, {7: 512, 0xFFFE: 256})
    disk.dedupe.publish(refs)
    disk.dedupe.forget_all([refs[3].segment])
    disk.close()
    assert not [key for key in rig.store.durable if key[:1] in b"DRU"]
    disk = rig.open()
    assert look_up(disk.dedupe, *refs) == [*refs[:3], None]
    assert disk.dedupe.space == {7: 512}


def test_the_stored_bytes_and_the_widths_of_their_fields():
    store = MemoryStore()
    dedupe = opened(lambda _fresh: store)
    entry = replace(ref(5, 0), chunk_id=bytes(range(32)), segment=make_segment_id(3, 7 << 40 | 9))
    entry = replace(entry, key_version=7 << 16 | 2)
    dedupe.publish([entry])
    dedupe.flush()
    assert {key.hex(): value.hex() for key, value in store.scan(b"", b"\xff")} == {
        "43" + "0000000000000003" + "0000070000000009" + "0001020304050607": (
            "900402" + "400000" + "000005" + "0249f0" + "0249f1" + "0002" + "70" * 16 + "66" * 22
        ),
        "4b" + "000102030405" + "0007": "9203cf0000070000000009",
        "4e": "0192c42001" + "00" * 31 + "8107cd0100",
    }
    top = (1 << 24) - 1
    widest = replace(ref(6, 1), data=255, parity=255, segment_length=top, at=top, raw=top)
    widest = replace(widest, segment=b"\xff" * 9 + bytes(2) + b"\xff" * 5, key_version=0xFFFF)
    too_wide = [replace(ref(7, 1), at=top + 1), replace(ref(8, 1), data=256)]
    dedupe.publish([widest, *too_wide])
    dedupe.flush()
    assert look_up(dedupe, widest, *too_wide) == [widest, None, None]


def test_a_chunk_takes_under_130_bytes_which_return_when_it_is_deleted(tmp_path):
    file, count = tmp_path / "dedupe.db", 8000
    segments = [make_segment_id(1000, 100_000 + number) for number in range(count // 27 + 1)]
    dedupe = opened(lambda _fresh: SqliteStore(file, hints=True))
    for first in range(0, count, 1000):
        numbers = range(first, first + 1000)
        dedupe.publish(replace(ref(n, 0), segment=segments[n // 27]) for n in numbers)
        dedupe.flush()
    dedupe.close()
    assert file.stat().st_size < 130 * count
    dedupe = opened(lambda _fresh: SqliteStore(file, hints=True))
    dedupe.forget_all(segments)
    dedupe.close()
    assert file.stat().st_size <= 3 * 8192


def test_beyond_its_limits_the_index_drops_hints_and_leaks_nothing(monkeypatch):
    monkeypatch.setattr(index, "FRESH_MAX", 8)
    monkeypatch.setattr(index, "FORGOTTEN_MAX", 2)
    monkeypatch.setattr(table, "WAITING_MAX", 5)
    store, refs = MemoryStore(), [ref(number, number) for number in range(1, 11)]
    dedupe = opened(lambda _fresh: store)
    dedupe.publish(refs)
    dedupe.flush()
    assert look_up(dedupe, *refs) == refs[:5] + [None] * 5
    assert [len(dedupe.entries(after, 5)) for after in (b"", segment_of(5))] == [5, 3]
    for each in refs:
        dedupe.forget_all([each.segment])
    assert len(dedupe.entries(b"", 99)) == 6
    dedupe.forget_all([each.segment for each in refs])
    dedupe.flush()
    assert [key for key, _ in store.scan(b"", b"\xff")] == [b"N"]


def test_a_damaged_table_is_discarded_without_a_rebuild_of_the_fragments():
    rig = Rig()
    disk = rig.open()
    disk.dedupe.publish([ref(1, 1)])
    disk.dedupe.flush()

    def unreadable(_key):
        raise Corrupt("a bad sector")

    rig.dedupe_store.get = unreadable
    assert look_up(disk.dedupe, ref(1, 1)) == [None]
    assert "a bad sector" in disk.current_warnings()[0]
    disk.dedupe.publish([ref(2, 2)])
    disk.dedupe.flush()
    assert look_up(disk.dedupe, ref(2, 2)) == [ref(2, 2)]
    assert not disk.damaged
    assert not disk.current_warnings()


@pytest.mark.parametrize("forgotten", [0, 1])
def test_a_full_disk_delays_removals_and_its_warning_ends_without_further_writes(forgotten):
    rig = Rig()
    dedupe = rig.open().dedupe
    dedupe.publish([ref(1, 1)])
    dedupe.flush()
    rig.dedupe_store.error = NoSpace("no free space")
    dedupe.publish([ref(2, 2)])
    dedupe.forget_all([segment_of(1)] * forgotten)
    dedupe.flush()
    assert (dedupe.warning, dedupe.dirty) == ("no free space", True)
    rig.dedupe_store.error = None
    dedupe.flush()
    assert (dedupe.warning, dedupe.dirty) == ("", False)
    assert len(dedupe.entries(b"", 9)) == 1 - forgotten


@pytest.mark.parametrize("fault", ["write", "open"])
def test_a_removal_waits_until_a_failing_table_works_again(fault):
    rig = Rig()
    dedupe = rig.open().dedupe
    dedupe.publish([ref(1, 1), ref(2, 2)])
    dedupe.close()

    def open_store(_fresh):
        if fault == "open" and rig.dedupe_store.error:
            raise rig.dedupe_store.error
        return rig.dedupe_store

    rig.dedupe_store.error = OSError(errno.EIO, "I/O error")
    dedupe = opened(open_store)
    dedupe.forget_all([segment_of(1)])
    dedupe.flush()
    assert "I/O error" in dedupe.warning
    rig.dedupe_store.error = None
    dedupe.flush()
    assert look_up(dedupe, ref(1, 1), ref(2, 2)) == [None, ref(2, 2)]
    assert not dedupe.dirty


@pytest.mark.parametrize("is_writable", [True, False])
def test_a_header_that_forbids_writes_is_damage_unless_the_file_is_read_only(
    tmp_path, monkeypatch, is_writable
):
    def open_store(fresh):
        return IndexFiles(tmp_path).open_dedupe(DISK_ID, fresh)

    open_store(fresh=True).close()
    contents = bytearray((tmp_path / "dedupe.db").read_bytes())
    contents[18] ^= 4  # the version of the format for writing
    (tmp_path / "dedupe.db").write_bytes(contents)
    monkeypatch.setattr(os, "access", lambda *_: is_writable)  # root ignores permissions
    dedupe = opened(open_store)
    for _ in range(3):
        dedupe.publish([ref(1, 1)])
        dedupe.flush()
    assert look_up(dedupe, ref(1, 1)) == [ref(1, 1) if is_writable else None]
    assert bool(dedupe.warning) != is_writable
    dedupe.close()


def test_the_table_moves_to_an_ssd_once_that_is_mounted(tmp_path):
    own, ssd = tmp_path / "index", tmp_path / "ssd"
    own.mkdir()
    dedupe = opened(lambda fresh: IndexFiles(own).open_dedupe(DISK_ID, fresh))
    dedupe.publish([ref(1, 1)])
    dedupe.close()
    dedupe = opened(lambda fresh: IndexFiles(own, ssd).open_dedupe(DISK_ID, fresh))
    dedupe.flush()
    assert "storage.index_dir" in dedupe.warning
    ssd.mkdir()
    dedupe.flush()
    assert (dedupe.warning, look_up(dedupe, ref(1, 1))) == ("", [ref(1, 1)])
    dedupe.close()
    assert not list(own.iterdir())
    assert [path.name for path in ssd.iterdir() if path.stat().st_size] == [f"{DISK_ID.hex()}.db"]


class Platter(MemoryStore):
    """A large store of which nothing is cached: each pointer costs a seek, and so does a scan."""

    def __init__(self, time):
        super().__init__()
        self.time, self.seek_s, self.busy_s, self.seeks = time, 0.0, 0.0, 0

    def seek(self, count):
        self.seeks += count
        self.time.blocks += count
        self.time.now += count * self.seek_s
        self.busy_s += count * self.seek_s

    def get(self, key):
        value = super().get(key)
        self.seek(key[:1] == b"K" or value is not None)  # new entries all go to the same page
        return value

    def scan(self, start, end, *, reverse=False):
        self.seek(1)
        return super().scan(start, end, reverse=reverse)

    def write(self, changes, *, sync):
        changes = list(changes)
        self.seek(1 + sum(key[:1] == b"K" for key, _ in changes))
        super().write(changes, sync=sync)

    def bytes_used(self):
        return 1 << 30


class Node:
    """A storage node on platters, and a client that streams 27 chunks in each `step_s`."""

    def __init__(self, disks, monkeypatch):
        self.now, self.blocks = 0.0, 0
        monkeypatch.setattr(budget, "monotonic", lambda: self.now)
        monkeypatch.setattr(budget, "blocks_read", lambda: self.blocks)
        self.rigs = [Rig() for _ in range(disks)]
        for rig in self.rigs:
            rig.dedupe_store = Platter(self)
        self.platters = [rig.dedupe_store for rig in self.rigs]
        self.service = World().service(*(memory_place(r, str(n)) for n, r in enumerate(self.rigs)))

    def run(self, body):
        async def main():
            async with trio.open_nursery() as nursery:
                await nursery.start(self.service.run)
                await trio.sleep(0.1)
                await body()
                nursery.cancel_scope.cancel()

        trio.run(main, clock=MockClock(autojump_threshold=0))

    async def find(self, refs):
        request = FindChunks(chunk_ids=tuple(each.chunk_id for each in refs))
        return (await self.service.handlers["store.find"](None, request, b"")).refs

    async def stream(self, refs, step_s=0.02):
        """Write chunks as a client does, and return how many were found."""
        hits = 0
        for at in range(0, len(refs), 27):
            part = refs[at : at + 27]
            new = [each for each, hit in zip(part, await self.find(part), strict=True) if not hit]
            self.service.handlers["store.publish"](None, PublishChunks(refs=tuple(new)), b"")
            hits += len(part) - len(new)
            self.now += step_s
            await trio.sleep(step_s)
        return hits


def test_a_lookup_reads_one_disk_of_many_and_a_fast_device_has_no_budget(monkeypatch):
    node, refs = Node(8, monkeypatch), [ref(n, n // 27) for n in range(1500)]

    async def body():
        for platter in node.platters:
            platter.seek_s = 0.0001
        assert await node.stream(refs) == 0
        await trio.sleep(10)
        before = sum(platter.seeks for platter in node.platters)
        assert await node.stream(refs) == len(refs)
        assert sum(platter.seeks for platter in node.platters) - before == 2 * len(refs)

    node.run(body)


def test_a_hard_disk_spends_little_time_on_the_index_and_still_finds_a_repeated_stream(monkeypatch):
    monkeypatch.setattr(table, "WAITING_MAX", 200)
    monkeypatch.setattr(index, "NEAR_MAX", 2048)
    node, refs = Node(1, monkeypatch), [ref(n, n // 27) for n in range(10_000)]
    [platter] = node.platters

    async def body():
        platter.seek_s = 0.01
        assert await node.stream(refs, 0.05) == 0
        assert platter.busy_s < 0.15 * node.now
        await trio.sleep(2)
        again = [ref(n, 1000 + n // 27) for n in range(len(refs))]
        assert await node.stream(again, 0.05) > 0.8 * len(refs)
        assert platter.busy_s < 0.15 * node.now
        assert node.service.committers()[0].disk.dedupe.is_sampling
        node.now += index.SAMPLING_S
        assert not node.service.committers()[0].disk.dedupe.is_sampling

    node.run(body)


def test_a_stuck_index_delays_one_lookup_and_takes_one_thread(monkeypatch):
    monkeypatch.setattr(service, "LOOKUPS_MAX", 3)
    node, refs = Node(2, monkeypatch), [ref(n, 1) for n in range(40)]

    class Stuck:
        calls = 0

        async def run(self, function, *args):
            if function.__name__ != "look_up":
                return function(*args)
            self.calls += 1
            return await trio.sleep_forever()

    async def body():
        await node.stream(refs)
        await trio.sleep(2)
        node.service.committers()[0].threads = stuck = Stuck()
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = service.FIND_S / 2
            for _ in range(4):  # the one beyond the limit does not wait
                nursery.start_soon(node.find, refs)
            await trio.sleep(0.1)
            assert len(nursery.child_tasks) == 3
        await trio.sleep(service.FIND_S)
        with trio.fail_after(0.01):
            assert 0 < sum(map(bool, await node.find(refs))) < len(refs)
        assert stuck.calls == 1

    node.run(body)


def test_a_lookup_that_has_just_begun_after_a_pause_is_not_taken_for_stuck(monkeypatch):
    node, refs = Node(1, monkeypatch), [ref(n, 1) for n in range(20)]

    async def body():
        await node.stream(refs)
        for steps in [*range(6)] * 10:  # trio runs ready tasks in a random order
            await trio.sleep(2 * service.FIND_S)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.find, refs)
                for _ in range(steps):
                    await trio.lowlevel.checkpoint()
                assert all(await node.find(refs))

    node.run(body)
