"""Tests one storage disk: durability of puts and deletes, damage, space and faults."""

from __future__ import annotations

import contextlib
import errno
import itertools
import random
from unittest.mock import Mock

import pytest

from cfs.core.errors import Corrupt, NoSpace, NotFound, Refused, Unavailable
from cfs.fs.store.buffered import IndexDamaged
from cfs.fs.store.engine import DAMAGED_MAX, DRIVES_EVERY, FILES_EVERY, Disk
from cfs.fs.store.fragment_log import FragmentLog
from cfs.fs.store.recovery import UNREADABLE_MAX

from .rig import Rig, delete, listing, make_put, read, segment_of, store


def noise(seed: int, length: int) -> bytes:
    return random.Random(seed).randbytes(length)


def test_a_put_reads_back_whole_and_in_part():
    disk = Rig().open()
    payload = noise(1, 200_000)
    store(disk, make_put(1, payload))
    assert read(disk, 1) == payload
    for offset, length in ((0, 1), (65_536, 65_536), (65_535, 2), (199_999, 1), (100, 150_000)):
        _, data = disk.read(segment_of(1), 0, offset, length)
        assert bytes(data) == payload[offset : offset + length]
    _, data = disk.read(segment_of(1), -1, 5, 5)
    assert bytes(data) == payload[5:10]
    with pytest.raises(NotFound):
        disk.read(segment_of(1), 1, 0, 1)
    with pytest.raises(NotFound):
        disk.read(segment_of(2), -1, 0, 1)


def test_the_same_bytes_again_succeed_and_others_are_refused():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"a" * 9000))
    end = rig.directory.open("00000001.volume").size()
    store(disk, make_put(1, b"a" * 9000))
    for other in (make_put(1, b"b" * 9000), make_put(1, b"a" * 9001)):
        with pytest.raises(Refused):
            store(disk, other)
    assert rig.directory.open("00000001.volume").size() == end
    assert disk.counts().total.fragments == 1


def test_conflicting_puts_in_one_group_are_detected():
    disk = Rig().open()
    first, same, other = make_put(1, b"a" * 99), make_put(1, b"a" * 99), make_put(1, b"b" * 99)
    disk.commit([first, same, other], ())
    assert first.error is None
    assert same.error is None
    assert isinstance(other.error, Refused)
    assert read(disk, 1) == b"a" * 99


def test_an_acknowledged_put_survives_power_loss():
    rig = Rig()
    disk = rig.open()
    for number in range(1, 40):
        store(disk, make_put(number, noise(number, 50_000)))
        if number % 7 == 0:
            disk.checkpoint()
        if number % 5 == 0:
            rig.crash(seed=number)
            disk = rig.open()
            for earlier in range(1, number + 1):
                assert read(disk, earlier) == noise(earlier, 50_000)
    assert not disk.warnings


def test_a_deletion_is_permanent_and_frees_its_blocks():
    rig = Rig()
    disk = rig.open()
    for number in range(1, 9):
        store(disk, make_put(number, noise(number, 100_000)), make_put(number, b"x", index=1))
    delete(disk, 1, 3, 5, 77)
    before = rig.directory.usage()[1]
    left = [(n, i) for n in (2, 4, 6, 7, 8) for i in (0, 1)]
    assert listing(disk) == left
    for again in range(3):
        rig.crash(seed=again)
        if again == 2:
            rig.store.durable.clear()
            rig.store.crash()
        disk = rig.open()
        assert listing(disk) == left
        assert rig.directory.usage()[1] >= before
    assert disk.allocated() <= 5 * (25 + 1 + 1) * 4096 + 8192
    store(disk, make_put(1, b"again"))
    rig.crash()
    rig.store.durable.clear()
    rig.store.crash()
    assert read(rig.open(), 1) == b"again"


def test_counts_follow_and_survive_a_rebuild():
    rig = Rig()
    disk = rig.open()
    for number in range(1, 5):
        store(disk, make_put(number, b"x" * 70_000, raw=100), make_put(number, b"y", index=1))
    delete(disk, 2)
    total = disk.counts().total
    assert (total.fragments, total.raw, total.sealed) == (6, 300, 150)
    assert total.stored == 3 * (70_000 + 64 + 8) + 3 * (1 + 64 + 4)
    disk.close()
    rig.store.durable.clear()
    rig.store.crash()
    disk = rig.open()
    assert disk.counts().total == total
    assert "rebuilt" not in disk.warnings  # an empty index is a new one: replayed all the same


def test_empty_log_files_are_removed_but_never_the_highest():
    rig = Rig(file_bytes=300_000)
    disk = rig.open()
    for number in range(1, 11):
        store(disk, make_put(number, noise(number, 100_000)))
    assert len(rig.directory.names()) == 5
    delete(disk, *range(1, 11))
    disk.checkpoint()
    disk.checkpoint()
    assert rig.directory.names() == ["00000005.volume"]
    store(disk, make_put(20, noise(20, 100_000)), make_put(21, noise(21, 290_000)))
    assert rig.directory.names()[-1] == "00000006.volume"
    rig.crash()
    disk = rig.open()
    assert listing(disk) == [(20, 0), (21, 0)]


def test_more_log_files_than_open_files(monkeypatch):
    monkeypatch.setattr("cfs.fs.store.open_files.OPEN_FILES_MAX", 3)
    rig = Rig(file_bytes=120_000)
    disk = rig.open()
    for number in range(1, 13):
        store(disk, make_put(number, noise(number, 100_000)))
    assert len(rig.directory.names()) == 12
    for _ in range(2):
        for number in range(1, 13):
            assert read(disk, number) == noise(number, 100_000)
        disk.close()
        disk = rig.open()


def test_a_disk_whose_index_cannot_be_made_does_not_open():
    rig = Rig()

    def broken(_fresh):
        raise Corrupt("no")

    rig.open_store = broken  # type: ignore[method-assign]
    with pytest.raises(OSError, match="index cannot be created"):
        rig.open()


def test_a_long_deletion_frees_its_space_in_pieces():
    rig = Rig(capacity=8 << 20, reserve=1 << 20)
    disk = rig.open()
    for number in range(1, 101):
        store(disk, make_put(number, noise(number, 60_000)))
    delete(disk, *range(1, 101))
    assert disk.allocated() > 60 * 60_000  # not all at once: puts wait meanwhile
    big = make_put(200, noise(200, 5_000_000))
    store(disk, big)  # needs what is not punched yet
    assert read(disk, 200) == big.payload
    delete(disk, 200)
    for number in range(300, 380):
        store(disk, make_put(number, noise(number, 60_000)))
    delete(disk, *range(300, 380))
    disk.checkpoint()
    disk.checkpoint()
    assert disk.allocated() <= 64 << 10
    assert not disk.counts().dead


@pytest.mark.parametrize("nth", range(1, 9))
def test_a_torn_tail_is_truncated_and_acknowledged_puts_stay(nth: int):
    for seed in range(12):
        rig = Rig()
        disk = rig.open()
        store(disk, make_put(1, noise(1, 100_000)))
        rig.directory.fail(nth, errno.EIO, for_ever=True)
        put = make_put(2, noise(2, 100_000))
        disk.commit([put], ())
        rig.crash(seed=seed)
        disk = rig.open()
        assert read(disk, 1) == noise(1, 100_000)
        assert not disk.counts().lost_ms
        if put.error is None:
            assert read(disk, 2) == noise(2, 100_000)
        store(disk, make_put(2, noise(2, 100_000)), make_put(3, b"z"))
        assert read(disk, 2) == noise(2, 100_000)


def test_a_flipped_payload_bit_is_corrupt_counted_and_repairable():
    rig = Rig()
    disk = rig.open()
    payload = noise(1, 200_000)
    store(disk, make_put(1, payload), make_put(2, payload))
    rig.directory.flip("00000001.volume", 64 + 16 + 70_000)
    with pytest.raises(Corrupt):
        disk.read(segment_of(1), 0, 65_536, 10)
    assert bytes(disk.read(segment_of(1), 0, 0, 10)[1]) == payload[:10]
    assert disk.counts().corrupt_reads == 1
    disk.checkpoint()
    rig.crash()
    disk = rig.open()
    assert disk.counts().corrupt_reads == 1
    store(disk, make_put(1, payload, repair=True))
    assert read(disk, 1) == payload
    rig.crash()
    rig.store.durable.clear()
    rig.store.crash()
    disk = rig.open()
    assert read(disk, 1) == payload
    assert listing(disk) == [(1, 0), (2, 0)]


def test_a_damaged_header_in_the_middle_is_skipped_and_reported():
    rig = Rig()
    disk = rig.open()
    for number in range(1, 6):
        store(disk, make_put(number, noise(number, 100_000)))
    disk.close()
    rig.directory.flip("00000001.volume", 25 * 4096 + 20)  # in the segment id
    rig.store.durable.clear()
    rig.store.crash()
    disk = rig.open()
    assert listing(disk) == [(1, 0), (3, 0), (4, 0), (5, 0)]
    assert disk.counts().lost == 1
    assert disk.counts().lost_ms == rig.now_ns // 1_000_000
    for number, _ in listing(disk):
        assert read(disk, number) == noise(number, 100_000)
    store(disk, make_put(2, noise(2, 100_000), repair=True))
    disk.close()
    assert read(rig.open(), 2) == noise(2, 100_000)


@pytest.mark.parametrize("damaged", [2, 3])
@pytest.mark.parametrize("index_is", ["lost", "outdated"])
def test_a_replay_keeps_the_good_blocks_of_a_damaged_fragment(damaged, index_is):
    rig = Rig()
    disk = rig.open()
    for number in (1, 2, 3):
        store(disk, make_put(number, noise(number, 100_000)))
    entry = disk.find(segment_of(damaged), 0)[1]
    rig.directory.flip("00000001.volume", entry.payload_at + 70_000)
    if index_is == "lost":
        rig.store.durable.clear()
    rig.crash()
    disk = rig.open()
    assert disk.counts().suspects == [(segment_of(damaged), 0)]
    disk.close()
    disk = rig.open()
    assert disk.counts().lost_ms
    good = disk.read(segment_of(damaged), 0, 0, 65_536)[1]
    assert bytes(good) == noise(damaged, 100_000)[:65_536]
    with pytest.raises(Corrupt):
        read(disk, damaged)


def test_a_rebuild_keeps_the_good_blocks_of_a_fragment_whose_end_is_cut_off():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, noise(1, 100_000)), make_put(2, noise(2, 100_000)))
    entry = disk.find(segment_of(2), 0)[1]
    disk.close()
    rig.directory.open("00000001.volume").truncate(entry.payload_at + 70_000)
    disk = rig.open()
    assert disk.counts().lost_ms
    assert disk.counts().suspects == [(segment_of(2), 0)]
    store(disk, make_put(3, b"next"))
    assert bytes(disk.read(segment_of(2), 0, 0, 65_536)[1]) == noise(2, 100_000)[:65_536]
    with pytest.raises(Corrupt):
        read(disk, 2)
    store(disk, make_put(2, noise(2, 100_000), repair=True))
    rig.store.durable.clear()
    rig.crash()
    disk = rig.open()
    assert [read(disk, n) for n in (1, 2, 3)] == [noise(1, 100_000), noise(2, 100_000), b"next"]


def with_bad_sectors(patch, sectors):
    """Fail every read of a log that includes one of some offsets."""

    def failing(read_range):
        def guarded(log, log_file, offset, length):
            if any(offset <= sector < offset + length for sector in sectors):
                raise OSError(errno.EIO, "bad sector")
            return read_range(log, log_file, offset, length)

        return guarded

    for name in ("read", "read_stored"):
        patch.setattr(FragmentLog, name, failing(getattr(FragmentLog, name)))


@pytest.mark.parametrize("index_is", ["lost", "outdated"])
@pytest.mark.parametrize("damaged", [2, 3])
@pytest.mark.parametrize("within", [0, 70_000])
def test_a_bad_sector_in_the_newest_log_costs_only_its_fragment(within, damaged, index_is):
    rig = Rig()
    disk = rig.open()
    for number in (1, 2, 3):
        store(disk, make_put(number, noise(number, 100_000)))
    sector, size = disk.find(segment_of(damaged), 0)[1].offset + within, disk.log.end
    if index_is == "lost":
        rig.store.durable.clear()
    rig.crash()
    with pytest.MonkeyPatch.context() as patch:
        with_bad_sectors(patch, [sector])
        disk = rig.open()
        assert disk.counts().lost_ms
        assert disk.log.end == size
        assert [n for n, _ in listing(disk)] == [n for n in (1, 2, 3) if within or n != damaged]
        assert all(read(disk, n) == noise(n, 100_000) for n in {1, 2, 3} - {damaged})
        disk.close()
    rig.store.durable.clear()
    rig.store.crash()
    assert read(rig.open(), damaged) == noise(damaged, 100_000), "the sector has recovered"


@pytest.mark.parametrize("excess", [0, 1])
def test_a_disk_with_too_many_bad_sectors_is_left_as_it_is(excess):
    rig = Rig()
    payload = noise(1, (UNREADABLE_MAX + 2) * 4096)
    store(rig.open(), make_put(1, payload))
    rig.crash()
    with pytest.MonkeyPatch.context() as patch:
        with_bad_sectors(patch, range(4096, (UNREADABLE_MAX + 1 + excess) * 4096, 4096))
        with pytest.raises(OSError, match="bad sector") if excess else contextlib.nullcontext():
            rig.open().close()
    rig.crash()
    assert read(rig.open(), 1) == payload


def test_a_disk_remembers_its_latest_damage_until_a_check_disproves_it():
    rig = Rig()
    disk = rig.open()
    numbers = range(DAMAGED_MAX + 1)
    store(disk, *(make_put(number, b"x") for number in numbers))
    entries = [disk.find(segment_of(number), 0)[1] for number in numbers]
    for number, entry in enumerate(entries):
        rig.directory.flip("00000001.volume", entry.payload_at)
        assert disk.damage_of(segment_of(number), 0)[1]
    assert [n for n in numbers if disk.vouches_for(entries[n])] == [0]
    rig.directory.flip("00000001.volume", entries[5].payload_at)
    assert not disk.damage_of(segment_of(5), 0)[1]
    assert disk.vouches_for(entries[5])


def test_an_interrupted_repair_leaves_the_good_blocks():
    payload = noise(1, 100_000)
    for nth, code, seed in itertools.product(range(1, 9), (errno.EIO, errno.ENOSPC), range(4)):
        rig = Rig()
        disk = rig.open()
        store(disk, make_put(1, payload))
        disk.checkpoint()
        rig.directory.flip("00000001.volume", 70_000)
        rig.directory.fail(nth, code, for_ever=code == errno.EIO)
        disk.commit([make_put(1, payload, repair=True)], ())
        rig.crash(seed)
        assert bytes(rig.open().read(segment_of(1), 0, 0, 65_536)[1]) == payload[:65_536]


@pytest.mark.parametrize("is_running", [False, True])
def test_a_rebuild_does_not_take_an_erased_fragment_for_a_deleted_one(is_running):
    rig = Rig()
    disk = rig.open()
    for number in (1, 2, 3):
        store(disk, make_put(number, noise(number, 100_000)))
    assert not disk.counts().lost_ms, "a new disk has lost nothing"
    disk.log.punch(1, 25 * 4096, 25 * 4096)
    if is_running:
        disk.rebuild()
    else:
        disk.close()
        rig.store.durable.clear()
        rig.store.crash()
        disk = rig.open()
    assert listing(disk) == [(1, 0), (3, 0)]
    assert disk.counts().lost_ms


def test_rebuilding_the_index_of_a_running_disk_truncates_nothing():
    rig = Rig()
    disk = rig.open()
    for number in range(1, 6):
        store(disk, make_put(number, noise(number, 100_000)))
    size = rig.directory.open("00000001.volume").size()
    for number in (4, 5):  # the newest, in their payloads
        rig.directory.flip("00000001.volume", (number - 1) * 25 * 4096 + 50_000)
    disk.rebuild()
    assert rig.directory.open("00000001.volume").size() == size
    assert [number for number, _ in listing(disk)] == [1, 2, 3, 4, 5]
    with pytest.raises(Corrupt):
        read(disk, 5)
    assert disk.counts().lost_ms == 0  # all are indexed, so a read or scrub will repair them
    store(disk, make_put(5, noise(5, 100_000), repair=True), make_put(6, noise(6, 100_000)))
    rig.crash()
    disk = rig.open()
    assert read(disk, 5) == noise(5, 100_000)
    assert read(disk, 6) == noise(6, 100_000)


def test_fragment_loss_is_recorded_durably():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, noise(1, 100_000)))
    older = rig.directory.open("00000001.volume").size()
    store(disk, make_put(2, noise(2, 100_000)))
    disk.close()
    rig.directory.open("00000001.volume").truncate(older)  # a copy of the log from before
    disk = rig.open()
    assert [number for number, _ in listing(disk)] == [1]
    noted = disk.counts().lost_ms
    assert noted == rig.now_ns // 1_000_000
    disk.checkpoint()
    rig.now_ns += 5_000_000_000
    disk.rebuild()
    disk.close()
    assert rig.open().counts().lost_ms == noted


@pytest.mark.parametrize("index_lost", [False, True])
@pytest.mark.parametrize("zeroed", [0, 512, 65_536, 99_840])
def test_an_unfinished_tail_counts_as_a_loss_only_without_the_index(zeroed, index_lost):
    rig = crashed_after_put(noise(2, 100_000))
    start = 25 * 4096 + zeroed
    for at, byte in enumerate(rig.directory.open("00000001.volume").pread(start, 512), start):
        rig.directory.flip("00000001.volume", at, byte)
    if index_lost:
        rig.store.durable.clear()
        rig.store.crash()
    disk = rig.open()
    has_good_blocks = index_lost and zeroed > 0  # it may have been acknowledged
    assert [number for number, _ in listing(disk)] == [1, 2][: 1 + has_good_blocks]
    assert bool(disk.counts().lost_ms) == index_lost
    store(disk, make_put(2, noise(2, 100_000)))  # the client repeats its request
    rig.crash()
    assert read(rig.open(), 2) == noise(2, 100_000)


@pytest.mark.parametrize("place", [0, 20, 66, 50_000])
def test_a_corrupt_last_record_is_a_loss_also_if_the_start_is_interrupted(place):
    for nth in range(1, 40):
        rig = crashed_after_put(noise(2, 90_000) + bytes(10_000))
        rig.directory.flip("00000001.volume", 25 * 4096 + place)
        rig.directory.fail(nth, errno.EIO, for_ever=True)
        with contextlib.suppress(OSError):
            rig.open()
        rig.crash()
        disk = rig.open()
        assert listing(disk) == [(1, 0), (2, 0)][: 1 + (place == 50_000)]  # in the payload
        assert disk.counts().lost_ms


def crashed_after_put(payload):
    """Return a disk whose second record is acknowledged, but not in the stored index."""
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, noise(1, 100_000)))
    disk.checkpoint()
    store(disk, make_put(2, payload))
    rig.store.crash()
    return rig


def test_a_record_hidden_in_a_payload_is_no_record():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, noise(1, 9000)))
    inner = rig.directory.open("00000001.volume").pread(0, 3 * 4096)
    outer = bytes(4096 - 64 - 4) + inner + bytes(4096)
    store(disk, make_put(2, outer), make_put(3, b"x"))
    disk.close()
    rig.directory.flip("00000001.volume", 3 * 4096 + 9)
    rig.store.durable.clear()
    rig.store.crash()
    assert listing(rig.open()) == [(1, 0), (3, 0)]


def test_a_damaged_index_is_noticed_and_rebuilt():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"one"), make_put(2, b"two"))
    disk.checkpoint()
    healthy = rig.store.get

    def damaged(key: bytes) -> bytes | None:
        if key.startswith(b"F"):
            raise Corrupt("a value fails its checksum")
        return healthy(key)

    rig.store.get = damaged  # type: ignore[method-assign]
    with pytest.raises(IndexDamaged):
        read(disk, 1)
    assert disk.damaged
    disk.rebuild()
    assert read(disk, 1) == b"one"
    assert not disk.damaged
    assert "rebuilt" in disk.warnings
    disk.close()
    rig.store.get = damaged  # type: ignore[method-assign]
    assert listing(rig.open()) == [(1, 0), (2, 0)]


def test_an_index_ahead_of_its_log_is_rebuilt():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"one"), make_put(2, b"two"))
    disk.close()
    rig.directory.open("00000001.volume").truncate(4096)
    disk = rig.open()
    assert listing(disk) == [(1, 0)]
    assert "rebuilt" in disk.warnings
    assert disk.current_warnings()
    rig.now_ns += 2 * 3600 * 10**9
    assert not disk.current_warnings()


def fill(disk: Disk, first: int, *, repair: bool = False) -> int:
    """Store fragments until the disk is full; return the refused fragment's number."""
    for number in range(first, first + 100):
        try:
            store(disk, make_put(number, noise(number, 200_000), repair=repair))
        except NoSpace:
            return number
    raise AssertionError("the disk never filled up")


def test_the_reserve_is_for_repair_and_deletion():
    rig = Rig(capacity=4 << 20, reserve=1 << 20)
    disk = rig.open()
    refused = fill(disk, 1)
    assert 10 < refused < 20
    store(disk, make_put(refused, noise(refused, 200_000), repair=True))
    assert fill(disk, 200, repair=True) < 210
    delete(disk, *range(1, 8))
    store(disk, make_put(400, noise(400, 200_000)))
    assert read(disk, 400) == noise(400, 200_000)
    assert not disk.fenced


def test_a_completely_full_disk_undoes_the_append_and_can_still_delete():
    rig = Rig(capacity=1 << 20, reserve=0)
    disk = rig.open()
    for number in range(1, 5):
        store(disk, make_put(number, noise(number, 200_000)))
    rig.directory.capacity = rig.directory.usage()[0] - rig.directory.usage()[1] + 8192
    total = rig.directory.capacity
    usage = rig.directory.usage
    rig.directory.usage = lambda: (total, 1 << 30)  # type: ignore[method-assign] # another program takes it
    size = rig.directory.open("00000001.volume").size()
    with pytest.raises(NoSpace):
        store(disk, make_put(9, noise(9, 200_000)))
    assert rig.directory.open("00000001.volume").size() == size
    rig.directory.capacity -= 8192  # not even a tombstone fits
    delete(disk, 1)
    assert [n for n, _ in listing(disk)] == [2, 3, 4]
    rig.directory.usage = usage  # type: ignore[method-assign]
    store(disk, make_put(9, noise(9, 150_000)))
    rig.crash()
    assert [n for n, _ in listing(rig.open())] == [2, 3, 4, 9]


def test_cached_data_from_a_failed_sync_is_not_recovered():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"safe" * 2000))
    rig.directory.fail(3, errno.EIO, for_ever=True)  # the sync, and the cut that would undo it
    with pytest.raises(Unavailable):
        store(disk, make_put(2, b"lost" * 2000))
    rig.directory.heal()
    rig.directory.generation += 1  # the process dies; what the kernel holds does not
    disk = rig.open()
    assert listing(disk) == [(1, 0)]
    store(disk, make_put(2, b"lost" * 2000))
    rig.crash()
    assert read(rig.open(), 2) == b"lost" * 2000


@pytest.mark.parametrize(("code", "action"), [(errno.EIO, "replace it"), (errno.EROFS, "drain it")])
def test_the_last_warning_of_a_fenced_disk_has_its_action(code: int, action: str):
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"one"))
    rig.directory.fail(2, code, for_ever=True)
    with pytest.raises(Unavailable):
        store(disk, make_put(2, b"two"))
    with pytest.raises(Corrupt):
        read(disk, 1)
    _, last = disk.current_warnings()
    assert [text for text in ("replace it", "drain it") if text in last] == [action]


def measure_until_checked(disk: Disk) -> None:
    for _ in range(FILES_EVERY):
        disk.measure()


@pytest.mark.parametrize("fault", ["old deleted", "active deleted", "replaced by an older copy"])
def test_a_log_file_that_is_lost_under_an_open_disk_fences_it(fault: str):
    rig = Rig(file_bytes=4096)
    disk = rig.open()
    store(disk, make_put(1, b"one"))
    store(disk, make_put(2, b"two"))
    disk.checkpoint()
    name = "00000001.volume" if fault == "old deleted" else "00000002.volume"
    rig.directory.remove(name)
    if fault == "replaced by an older copy":
        rig.directory.open(name, create=True)
    measure_until_checked(disk)
    assert not disk.usable
    assert name in disk.current_warnings()[-1]
    assert (read(disk, 1), read(disk, 2)) == (b"one", b"two")
    disk.close()
    reopened = rig.open()
    assert reopened.usable
    assert reopened.counts().lost_ms


def test_a_log_file_that_the_disk_removes_itself_is_not_lost():
    rig = Rig(file_bytes=4096)
    disk = rig.open()
    store(disk, make_put(1, b"one"))
    store(disk, make_put(2, b"two"))
    delete(disk, 1)
    remove = rig.directory.remove

    def remove_during_a_check(name: str) -> None:
        remove(name)
        measure_until_checked(disk)

    rig.directory.remove = remove_during_a_check  # type: ignore[method-assign]
    disk.checkpoint()
    assert "00000001.volume" not in rig.directory.names()
    assert disk.usable


@pytest.mark.parametrize(("code", "is_sound"), [(errno.EIO, False), (errno.EMFILE, True)])
def test_an_idle_disk_whose_files_cannot_be_opened(code: int, *, is_sound: bool):
    rig = Rig()
    disk = rig.open()
    rig.directory.open = Mock(side_effect=OSError(code, "injected"))  # type: ignore[method-assign]
    measure_until_checked(disk)
    assert (disk.is_sound, disk.fenced) == (is_sound, not is_sound)


def test_a_disk_keeps_its_drives_when_their_declaration_fails():
    rig = Rig()
    disk = rig.open()
    known = disk.drives
    rig.directory.drives = Mock(side_effect=OSError(errno.EIO, "injected"))  # type: ignore[method-assign]
    for _ in range(DRIVES_EVERY):
        disk.measure()
    assert (disk.drives, list(disk.warnings)) == (known, ["fenced"])


def test_a_read_only_disk_is_recognized_whatever_its_error():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"one"))
    rig.directory.read_only = True
    rig.directory.fail(2, errno.EIO)
    with pytest.raises(Unavailable, match="Input/output"):
        store(disk, make_put(2, b"two"))
    assert "keep it mounted" in disk.current_warnings()[-1]


def test_the_logs_of_a_large_disk_are_checked_less_often(monkeypatch):
    monkeypatch.setattr("cfs.fs.store.engine.FILES_PER_MEASUREMENT", 1)
    rig = Rig()
    disk = rig.open()
    rig.directory.remove("00000001.volume")
    measure_until_checked(disk)
    assert disk.usable
    disk.measure()
    assert not disk.usable


def test_a_failing_disk_is_fenced_and_still_serves_reads():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"one"))
    rig.directory.fail(2, errno.EIO)
    with pytest.raises(Unavailable):
        store(disk, make_put(2, b"two"))
    assert disk.fenced
    assert "d0" in disk.warnings["fenced"]
    with pytest.raises(Unavailable):
        delete(disk, 1)
    assert read(disk, 1) == b"one"


def test_an_unreadable_block_is_a_corrupt_read():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, b"one"))
    rig.directory.fail(1, errno.EIO, for_ever=True)
    with pytest.raises(Corrupt):
        read(disk, 1)
    rig.directory.heal()
    assert read(disk, 1) == b"one"
    assert disk.counts().corrupt_reads == 1


def test_a_failure_at_any_call_loses_nothing_acknowledged():
    for nth in range(1, 200):
        rig = Rig(file_bytes=120_000)
        acknowledged: dict[int, bytes] = {}
        deleted: set[int] = set()
        disk = rig.open()
        rig.directory.fail(nth, errno.EIO, for_ever=True)
        before = rig.directory.calls
        for number in range(1, 5):
            put = make_put(number, noise(number, 50_000))
            disk.commit([put], ())
            if put.error is None:
                acknowledged[number] = noise(number, 50_000)
            if number % 2 == 0:
                try:
                    delete(disk, number - 1)
                except Unavailable:
                    deleted.add(number - 1)  # may or may not have happened
                else:
                    acknowledged.pop(number - 1, None)
                    deleted.discard(number - 1)
            disk.checkpoint()
        calls = rig.directory.calls - before
        rig.crash(seed=nth)
        disk = rig.open()
        for number, payload in acknowledged.items():
            if number not in deleted:
                assert read(disk, number) == payload, nth
        for number, _ in listing(disk):
            assert number in acknowledged or number > len(acknowledged) or number in deleted, nth
            if number not in deleted:
                assert read(disk, number) == noise(number, 50_000)
        if calls < nth:
            break
    else:
        pytest.fail("the sweep never ended")
