"""Tests what a large or old disk needs: conversion, few seeks, and space that follows the data."""

from __future__ import annotations

import errno
import random
import shutil
from pathlib import Path

import msgspec
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.core import levels
from cfs.core.api.disks import DrainDisk
from cfs.core.api.store import FindChunks, GetFragment, ListFragments, PublishChunks
from cfs.core.errors import Corrupt, NoSpace, NotFound, Unavailable
from cfs.core.kv import MemoryStore
from cfs.fs.disk.latency import HUNG_S
from cfs.fs.kv import sqlite_store
from cfs.fs.store import committer, drainer, duplicates, engine, presence, service, tidying
from cfs.fs.store.drainer import Drainer
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.index import FragmentIndex
from cfs.fs.store.jobs import Delete, relocation_of, swap_of
from cfs.fs.store.layout import lock_disk
from cfs.fs.store.opener import OPEN_S
from cfs.fs.store.upkeep import Upkeep

from .rig import DISK_ID, Rig, delete, listing, make_put, read, segment_of, store
from .test_dedupe import look_up, ref
from .test_service import World, fragment, memory_place
from .test_slow_disks import DiskThreads
from .test_stubs import FRAGMENT, STUB


def noise(number: int, length: int = 3000) -> bytes:
    return random.Random(number).randbytes(length)


def open_real(path: Path, level: int) -> Disk:
    handle = lock_disk(path)
    disk = Disk(
        name="d",
        disk_id=DISK_ID,
        directory=handle.directory,
        open_store=handle.open_store,
        open_dedupe=handle.open_dedupe,
        files=handle.files,
        level=level,
        clock=Rig(),
        reserve_bytes=0,
    )
    close = disk.close
    disk.close = lambda: (close(), handle.directory.close())
    return disk


def mapped(path: Path) -> bool:
    return f"{path}/" in Path("/proc/self/maps").read_text()


def test_a_disk_is_converted_while_it_serves_and_may_crash_at_any_step(tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "CONVERTED_MAX", 6)
    monkeypatch.setattr(sqlite_store, "BATCH_PAIRS", 4)
    path, refs = tmp_path / "disk", [ref(number, 1000 + number) for number in range(8)]
    disk = open_real(path, 8)
    live = set(range(10, 20))
    store(disk, *(make_put(number, noise(number)) for number in live))
    disk.dedupe.publish(refs)
    disk.close()
    disk = open_real(path, 8)
    while disk.needs_conversion(8):
        disk.convert(8)
    assert not list(path.glob("index/*.db")), "an earlier release must be able to open it"
    reader = disk.index.after(b"", 0)
    seen = [next(reader)[0]]
    for step in range(20, 60):
        if not disk.needs_conversion(9):
            break
        disk.convert(9)
        live ^= {step, oldest := min(live)}
        store(disk, make_put(step, noise(step)))
        delete(disk, oldest)
        disk.checkpoint()
        assert look_up(disk.dedupe, *refs) == refs
        image = shutil.copytree(path, tmp_path / str(step), ignore=lambda *_: ["in-use"])
        for each in (disk, crashed := open_real(image, 9)):
            assert {number for number, _ in listing(each)} == live
            assert all(read(each, number) == noise(number) for number in live)
            assert not each.current_warnings()
        crashed.close()
    seen += [row[0] for row in reader]  # it began in LMDB
    assert seen == sorted(set(seen))
    assert disk.index.is_ordered
    assert not mapped(path)
    disk.close()
    assert sorted(file.name for file in path.glob("index/*") if file.stat().st_size) == [
        "dedupe.db",
        "fragments.db",
    ]


def test_an_unfinished_copy_is_never_taken_for_the_index(tmp_path):
    disk = open_real(tmp_path, 8)
    store(disk, make_put(1, noise(1)))
    disk.checkpoint()
    for _ in range(2):
        disk.convert(9)
    disk.close()
    (tmp_path / "index/data.mdb").unlink()
    disk = open_real(tmp_path, 9)
    assert "not finished" in disk.warnings["rebuilt"]
    assert read(disk, 1) == noise(1)
    assert not mapped(tmp_path)
    disk.close()


def entry_at(log_file: int, offset: int) -> FragmentEntry:
    return FragmentEntry(
        log_file=log_file,
        offset=offset,
        payload_length=32 << 20,
        data=254,
        parity=1,
        segment_length=(1 << 32) - 1,
        raw_bytes=(1 << 32) - 1,
        sealed_bytes=(1 << 32) - 1,
        written_ns=(1 << 63) - 1,
        block_crcs=bytes(2048),
    )


def ordered(pairs: MemoryStore) -> FragmentIndex:
    index = FragmentIndex(pairs)
    index.begin_order()
    index.cover(1)
    return index


def test_the_stored_bytes_of_the_log_order_and_the_filter():
    index = ordered(pairs := MemoryStore())
    index.insert(segment_of(1), 2, entry_at(3, 4096))
    index.freeze(3, 8192)
    index.commit()
    stored = {key: value.hex() for key, value in pairs.scan(b"", b"\xff")}
    assert stored[b"L" + bytes.fromhex("000000030000000000001000")] == "00" * 15 + "010002"
    assert (stored[b"B"], stored[b"Mordered"], stored[b"Mformat"]) == ("b1e9", "ff" * 17, "03")


def test_the_index_has_room_for_the_numbers_of_a_petabyte_and_its_filter_follows_it():
    index = ordered(pairs := MemoryStore())
    names = [
        (segment_of(n * 0x0101_0101_0101_0101_0101_0101_0101 + 7), n % 255) for n in range(1500)
    ]
    names += [(b"\xff" * 16, number) for number in range(255)]
    for at, name in enumerate(names):
        index.insert(*name, entry_at(99_999_999 - at // 900, at << 25))
    index.freeze(99_999_999, 1 << 39)
    index.commit()
    assert len(list(pairs.scan(b"B", b"C"))) > len(names) / presence.BLOCK_FRAGMENTS_MAX
    again = FragmentIndex(pairs)
    assert (again.total, again.log_files) == (index.total, index.log_files)
    assert again.total.stored > 1 << 35
    assert [row[1:3] for row in again.walk(b"", 9999, (1 << 31, 0))] == names[900:] + names[:900]
    assert all(again.may_hold(segment) for segment, _ in names)
    assert sum(again.may_hold(segment_of(number << 90)) for number in range(5000)) < 50
    for name in names:
        again.remove(*name)
    again.freeze(99_999_999, 1 << 39)
    again.commit()
    assert list(pairs.scan(b"B", b"C")) == [(b"B", b"")]
    assert not list(pairs.scan(b"L", b"M"))


@pytest.mark.parametrize("prefix", [b"B", b"F"])
def test_a_key_that_damage_has_removed_is_noticed(prefix):
    rig = Rig()
    store(disk := rig.open(), make_put(1, noise(1)))
    disk.close()
    rig.store.delete(next(rig.store.scan(prefix, b"\xff"))[0])
    disk = rig.open()
    if prefix == b"F":
        with pytest.raises(Unavailable):
            disk.walk(b"", 9)
        disk.rebuild()
    assert read(disk, 1) == noise(1)


def test_opening_a_disk_touches_few_of_its_files():
    rig = Rig(file_bytes=1)
    disk = rig.open()
    rig.directory.usage = lambda: (1 << 40, 1 << 39)
    for number in range(400):
        store(disk, make_put(number, b"x"))
    disk.close()
    before = rig.directory.calls
    disk = rig.open()
    assert rig.directory.calls - before < 100
    for _ in range(13):
        disk.measure()
    assert disk.measured.allocated == 400 * 4096


@pytest.mark.parametrize("last", [(1 << 22) - 1, (1 << 24) - 1, 99_999_999, (1 << 32) - 3])
def test_a_disk_goes_on_after_petabytes_of_writes(last):
    rig, marks = Rig(file_bytes=1), []
    rig.directory.open(f"{last:08d}.volume", create=True).close()
    for number in range(3):
        store(disk := rig.open(), make_put(number, noise(number)))
        disk.begin_opening(bytes([number]))
        marks.append(msgspec.msgpack.decode(msgspec.msgpack.encode(disk.marks()[-1].position)))
        assert not disk.current_warnings()
        assert listing(disk) == [(n, 0) for n in range(number + 1)]
        disk.close()
    assert marks == sorted(set(marks))


def test_a_drain_reads_in_log_order():
    node, order = Node([Rig(), Rig()]), random.Random(1).sample(range(40), 40)

    async def body():
        await node.put(*order)
        disk, after, gone = node.committer(0).disk, b"", []
        own = [number for number in order if disk.may_hold(segment_of(number))]
        for _ in own:
            request = DrainDisk(disk_id=disk.disk_id, bytes_max=1, after=after)
            after = (await node.drainer.handlers["store.drain_disk"](None, request, b"")).after
            gone += [n for n in own if n not in gone and not disk.may_hold(segment_of(n))]
        assert gone == own != sorted(own)

    node.run(body)


def test_a_relocation_keeps_the_age_and_yields_to_an_eviction_in_the_same_group():
    rig = Rig()
    put = make_put(1, FRAGMENT)
    store(disk := rig.open(), put)
    old = disk.find(put.segment, 0)[1]
    disk.index.note_read(put.segment, 1234)
    rig.now_ns += 10**12
    store(disk, relocation_of(put.segment, 0, old, FRAGMENT))
    new = disk.find(put.segment, 0)[1]
    assert (new.offset > old.offset, replace(new, offset=old.offset)) == (True, old)
    assert disk.index.last_read_s(put.segment) == 1234
    eviction = swap_of(put.segment, 0, new, STUB, stub=True)
    store(disk, relocation_of(put.segment, 0, new, FRAGMENT), eviction)
    assert disk.find(put.segment, 0)[1].stub == STUB


class WatchedThreads(DiskThreads):
    """Threads that tell whether the running code is in one of them."""

    inside = 0

    async def run(self, function, *args):
        def watched(*arguments):
            WatchedThreads.inside += 1
            try:
                return function(*arguments)
            finally:
                WatchedThreads.inside -= 1

        watched.__name__ = getattr(function, "__name__", "")
        return await super().run(watched, *args)


class Node:
    """A storage node whose event loop must not touch a disk or an index."""

    def __init__(self, rigs, level=9):
        self.rigs, self.world, self.reads = rigs, World(level=level), [0] * len(rigs)
        self.service = self.world.service(*(memory_place(r, str(n)) for n, r in enumerate(rigs)))
        self.service._disk_threads = self.service._opener._disk_threads = WatchedThreads
        self.drainer = Drainer(self.service, None)
        self.upkeep = Upkeep(self.service, self.drainer.moving, lambda: level)

    def run(self, body):
        async def main():
            async with trio.open_nursery() as nursery:
                await nursery.start(self.service.run)
                with pytest.MonkeyPatch.context() as patch:
                    for number, rig in enumerate(self.rigs):
                        self._watch(patch, number, rig.store, "get", "scan")
                        self._watch(patch, None, rig.dedupe_store, "get", "scan")
                        self._watch(patch, None, rig.directory, "touch")
                    await body()
                nursery.cancel_scope.cancel()

        trio.run(main, clock=MockClock(autojump_threshold=0))

    def _watch(self, patch, number, target, *names):
        def watching(function):
            def call(*args, **options):
                assert WatchedThreads.inside, "the event loop waits for a disk"
                if number is not None:
                    self.reads[number] += 1
                return function(*args, **options)

            return call

        for name in names:
            patch.setattr(target, name, watching(getattr(target, name)))

    async def call(self, method, request, payload=b""):
        answer = self.service.handlers["store." + method](None, request, payload)
        return await answer if hasattr(answer, "__await__") else answer

    async def get(self, number):
        return bytes((await self.call("get", GetFragment(segment=segment_of(number), index=0)))[1])

    async def put(self, *numbers):
        for number in numbers:
            await self.call("put", fragment(number), noise(number))

    async def keep_up(self):
        idle = 0
        for _ in range(500):
            idle = 0 if await self.upkeep.step() else idle + 1
            await trio.sleep(1)
            if idle == 3:
                return
        pytest.fail("the upkeep never ends")

    def committer(self, number):
        return next(c for c in self.service.committers() if c.disk.name == str(number))

    def counts(self):
        return [self.committer(n).disk.counts().total.fragments for n in range(len(self.rigs))]


@pytest.mark.parametrize("level", [8, 9])
def test_a_write_reads_no_index_and_a_read_only_that_of_its_disk(level):
    node = Node([Rig() for _ in range(12)], level)

    async def body():
        await node.put(*range(100))
        await node.call("publish", PublishChunks(refs=(ref(1, 1),)))
        await trio.sleep(3)
        assert node.reads == [0] * 12 or level == 8
        assert (await node.call("find", FindChunks(chunk_ids=(ref(1, 1).chunk_id,)))).refs[0]
        node.reads[:] = [0] * 12
        for number in (*range(100), *range(100)):
            assert await node.get(number) == noise(number)
        assert sum(node.reads) == 100
        await node.put(*range(100))
        assert sum(node.counts()) == 100

    node.run(body)


def test_a_disk_that_hangs_in_its_index_fails_only_its_own_requests():
    node = Node([Rig(), Rig()])

    async def body():
        await node.put(*range(20))
        await trio.sleep(3)
        bad = node.committer(0)
        own = [number for number in range(20) if bad.disk.may_hold(segment_of(number))]
        bad.threads.hung_until = trio.current_time() + 100
        with trio.fail_after(0.1):
            for number in set(range(20)) - set(own):
                assert await node.get(number) == noise(number)
        with trio.fail_after(HUNG_S + 1), pytest.raises(Unavailable, match="does not answer"):
            await node.get(own[0])

    node.run(body)


@pytest.mark.parametrize("stage", ["_probe", "_open"])
def test_a_disk_that_hangs_at_the_start_holds_up_the_others_for_a_limited_time(stage):
    rigs = [Rig(), Rig()]
    first, node = Node(rigs), Node(rigs)
    first.run(lambda: first.put(*range(20)))

    class Threads(WatchedThreads):
        async def run(self, function, *args):
            if function.__name__ == stage and args[0].name == "0" and trio.current_time() < 500:
                await trio.sleep(500)
            return await super().run(function, *args)

    async def body():
        assert trio.current_time() < OPEN_S + 1
        await node.put(20)
        await trio.sleep(100)
        assert [disk.name for disk in node.service.stat().disks] == ["1"]
        assert "disk 0 is still being opened" in node.service.stat().warnings[0]
        await trio.sleep(400)
        assert (node.service.stat().warnings, sum(node.counts())) == ((), 21)

    node.service._opener._disk_threads = Threads
    node.run(body)


def test_a_stalled_disk_fills_its_own_queue_and_not_that_of_the_others(monkeypatch):
    monkeypatch.setattr(service, "QUEUE_BYTES_MAX", 4 * 3000)
    monkeypatch.setattr(service, "DISK_QUEUE_BYTES", 3000)
    monkeypatch.setattr(committer, "GROUP_BYTES_MAX", 3000)
    node, refused = Node([Rig(), Rig()]), []

    async def put(number):
        try:
            await node.put(number)
        except Unavailable:
            refused.append(number)

    async def body():
        node.committer(0).threads.hung_until = trio.current_time() + 3
        async with trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(put, number)
                await trio.sleep(0.01)
            assert node.counts() == [0, 36 - len(refused)]
        assert 0 < len(refused) < 30
        assert (node.counts()[0], node.committer(0).queued_bytes) == (4, 0)

    node.run(body)


def test_listings_and_drains_take_many_pages(monkeypatch):
    monkeypatch.setattr(service, "LIST_LIMIT_MAX", 7)
    for name in ("STEP_FRAGMENTS_MAX", "STEP_SEGMENTS_MAX", "COPIES_AT_ONCE"):
        monkeypatch.setattr(drainer, name, 2)
    node = Node([Rig(), Rig()], levels.newest())
    refs = tuple(ref(number, number) for number in range(30))

    async def body():
        await node.put(*range(30))
        await node.call("publish", PublishChunks(refs=refs))
        page = await node.call("list", ListFragments(limit=99))
        assert (len(page.fragments), page.end) == (7, False)
        request = DrainDisk(disk_id=node.committer(0).disk.disk_id, bytes_max=1 << 20)
        for _ in range(40):
            if (await node.drainer.handlers["store.drain_disk"](None, request, b"")).removed:
                break
        assert [disk.name for disk in node.service.stat().disks if disk.stored] == ["1"]
        assert [await node.get(number) for number in range(30)] == list(map(noise, range(30)))
        found = await node.call("find", FindChunks(chunk_ids=tuple(r.chunk_id for r in refs)))
        assert found.refs == refs

    node.run(body)


def test_a_disk_refuses_changes_while_its_index_is_far_behind(monkeypatch):
    monkeypatch.setattr(engine, "PENDING_MAX", 3)
    rig = Rig()
    disk, rig.store.error = rig.open(), NoSpace("no room for the index")
    store(disk, *(make_put(number, b"x") for number in range(9)))
    disk.checkpoint()
    with pytest.raises(Unavailable, match="index cannot be written"):
        store(disk, make_put(9, b"x"))
    rig.store.error = None
    disk.checkpoint()
    store(disk, make_put(9, b"x"))
    rig.crash()
    assert len(listing(rig.open())) == 10


def test_a_disk_that_fails_every_read_leaves_the_node_able_to_list_the_others():
    rigs = [Rig(), Rig()]
    node = Node(rigs)

    def unreadable(*_):
        raise Corrupt("a bad sector")

    async def body():
        await node.put(*range(20))
        await trio.sleep(3)
        bad, kept = node.committer(0), node.counts()[1]
        own = next(number for number in range(20) if bad.disk.may_hold(segment_of(number)))
        rigs[0].store.get = bad.disk._open_store = unreadable
        rigs[0].directory.fail(1, errno.EIO, for_ever=True)
        with pytest.raises(Unavailable):
            await node.get(own)
        await trio.sleep(3)
        assert bad.disk.fenced
        with pytest.raises(NotFound):
            await node.get(own)
        await node.put(own)
        assert len((await node.call("list", ListFragments(limit=99))).fragments) == kept + 1

    node.run(body)


def test_a_disk_that_is_filled_and_emptied_twenty_times_does_not_age(monkeypatch):
    monkeypatch.setattr(tidying, "SPARE_FILES", 2)
    monkeypatch.setattr(tidying, "STEP_FILES", 3)
    monkeypatch.setattr(presence, "BLOCK_FRAGMENTS_MAX", 8)
    rig = Rig(file_bytes=16 * 4096)
    node, kept = Node([rig]), []

    async def body():
        for first in range(0, 20 * 32, 32):
            await node.put(*range(first, first + 32))
            kept.extend([first, first + 16])  # they would keep every file
            doomed = tuple(segment_of(n) for n in range(first, first + 32) if n not in kept)
            await node.committer(0).submit(Delete(segments=doomed))
            await node.keep_up()
        assert [await node.get(number) for number in kept] == list(map(noise, kept))

    node.run(body)
    assert len([name for name in rig.directory.names() if name.endswith(".volume")]) <= 16
    assert len(rig.store.durable) < 3 * len(kept) + 20
    rig.store.durable.clear()
    rig.crash()
    node = Node([rig])

    async def rebuilt():
        listed = (await node.call("list", ListFragments(limit=999))).fragments
        assert [info.segment for info in listed] == list(map(segment_of, kept))

    node.run(rebuilt)


def test_a_copy_without_holes_gets_them_back_and_keeps_every_byte(tmp_path, monkeypatch):
    monkeypatch.setattr(tidying, "STEP_BYTES", 64 << 10)
    monkeypatch.setattr(tidying, "STEP_FRAGMENTS", 2)
    disk = open_real(tmp_path, 9)
    store(disk, *(make_put(number, noise(number, 100_000)) for number in range(30)))
    store(disk, make_put(30, bytes(100_000)))
    delete(disk, *(number for number in range(30) if number % 10 > 2))
    disk.close()
    file = tmp_path / "00000001.volume"
    before, data = file.stat().st_blocks, file.read_bytes()
    file.write_bytes(data)
    disk = open_real(tmp_path, 9)
    for steps_max in (99, 1):  # a disk that has its holes is not read again
        puncher = tidying.HolePuncher(disk)
        assert not [puncher.step() for _ in range(steps_max + 1)][-1]
    assert abs(file.stat().st_blocks - before) <= 8
    assert file.read_bytes() == data
    disk.close()


def returned_late(monkeypatch):
    """Return the disks of a node whose second disk was away while its data was rebuilt."""
    monkeypatch.setattr(duplicates, "PAGE", 4)
    rigs = [Rig(), Rig(), Rig()]
    first, without = Node(rigs), Node([rigs[0], rigs[2]])

    async def fill(node):
        await node.put(*range(30))
        await node.keep_up()

    first.run(lambda: fill(first))
    without.run(lambda: fill(without))
    return rigs


def test_the_duplicates_of_a_late_disk_are_dropped_unless_the_other_copy_is_damaged(monkeypatch):
    rigs = returned_late(monkeypatch)
    node = Node(rigs)

    async def body():
        assert sum(node.counts()) > 35
        for rig in rigs:  # each copy of one fragment: neither may count as the good one
            file = rig.directory._names["00000001.volume"]
            if (at := file.now.find(noise(twice))) >= 0:
                rig.directory.flip("00000001.volume", at)
        await node.keep_up()
        assert sum(node.counts()) == 31
        for number in set(range(30)) - {twice}:
            assert await node.get(number) == noise(number)

    late = rigs[1].directory._names["00000001.volume"].now
    twice = next(number for number in range(30) if noise(number) in late)
    node.run(body)


def test_no_duplicate_is_dropped_while_fragments_move_between_disks(monkeypatch):
    node = Node(returned_late(monkeypatch))

    async def body():
        before = node.counts()
        node.service.mark_draining(node.committer(1))
        await node.keep_up()
        node.service.mark_draining(None)
        async with trio.open_nursery() as nursery, node.drainer.moving:
            nursery.start_soon(node.keep_up)
            await trio.sleep(30)
            assert node.counts() == before
        assert sum(node.counts()) == 30

    node.run(body)
