"""Tests of the write-ahead log: format, replay, torn tails, damage, reclaim, failing disks."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest
from crc32c import crc32c

from cfs.core.api.journal import JournalId, JournalRecord
from cfs.core.api.meta import Commit
from cfs.core.errors import Corrupt
from cfs.core.levels import Newer
from cfs.core.raft.message import Config, EntryKind, HardState, LogEntry, SnapshotMeta
from cfs.fs.disk.memory import MemoryDirectory, MemoryFile
from cfs.fs.meta.log import wal_format
from cfs.fs.meta.log.wal import SEGMENTS_MAX, LogFailed, LogFull, Replayed, Wal
from cfs.fs.meta.log.wal_format import (
    PIECE_BYTES,
    RECORD_MAGIC,
    Kind,
    Record,
    encode_batch,
    segment_header,
)

FIRST = "wal-0000000000000001"


@pytest.fixture(params=[PIECE_BYTES, 80], autouse=True)
def _pieces(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_format, "PIECE_BYTES", request.param)


def entry(index: int, term: int = 1, data: bytes = b"data") -> LogEntry:
    return LogEntry(index, term, EntryKind.COMMAND, data)


def entries(group: int, first: int, last: int, term: int = 1, data: bytes = b"data") -> Record:
    return Record(Kind.ENTRIES, group, tuple(entry(i, term, data) for i in range(first, last + 1)))


def mark(group: int, index: int, term: int = 1, kind: Kind = Kind.MARK) -> Record:
    return Record(kind, group, SnapshotMeta(index=index, term=term, config=Config(voters=(1, 2))))


def indexes(replayed: Replayed) -> list[tuple[int, int]]:
    return [(e.index, e.term) for e in replayed.entries]


def raw(directory: MemoryDirectory, name: str = FIRST) -> bytes:
    file = directory.open(name)
    return file.pread(0, file.size())


def rebuilt(data: bytes, name: str = FIRST) -> MemoryDirectory:
    directory = MemoryDirectory()
    file = directory.open(name, create=True)
    file.append([data])
    file.sync()
    directory.sync()
    return directory


def test_golden_bytes() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write(
        [
            Record(Kind.STATE, 3, HardState(term=2, vote=1, commit=4)),
            Record(Kind.ENTRIES, 3, (entry(5, 2, b"x"),)),
        ]
    )
    assert raw(directory).hex() == (
        "43465357414c30310100000000000000ade943d900000000"
        "524c43570400000001000000030001005d141a4f93020104"
        "524c43570800000001000000030002013d3411339194050200c40178"
    )


def test_replay_returns_the_written_records() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0), Record(Kind.STATE, 1, HardState(term=1)), mark(2, 0, 0)])
    wal.write([entries(1, 1, 5), entries(2, 1, 3)])
    wal.write([entries(1, 4, 6, term=2), Record(Kind.TRUNCATE, 2, 3), mark(9, 0, 0)])
    wal.write([mark(1, 2), Record(Kind.STATE, 1, HardState(term=2, vote=3, commit=4))])
    wal.write([Record(Kind.REMOVE, 9, None), mark(2, 7, 3, Kind.RESET), entries(2, 8, 8, 3)])
    directory.crash()
    wal = Wal(directory)
    assert wal.torn is None
    assert set(wal.replayed) == {1, 2}
    one, two = wal.replayed[1], wal.replayed[2]
    assert one.state == HardState(term=2, vote=3, commit=4)
    assert one.snapshot.index == 2
    assert indexes(one) == [(3, 1), (4, 2), (5, 2), (6, 2)]
    assert two.snapshot.index == 7
    assert indexes(two) == [(8, 3)]
    assert not one.doubtful
    wal.write([entries(2, 9, 9, 3)])
    assert indexes(Wal(directory).replayed[2]) == [(8, 3), (9, 3)]


def test_torn_tail_at_every_byte_is_truncated_and_reported() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0), mark(2, 0, 0)])
    wal.write([entries(1, 1, 2), entries(2, 1, 1)])
    kept = len(raw(directory))
    wal.write(
        [entries(1, 3, 4), entries(2, 2, 3), Record(Kind.STATE, 1, HardState(term=9, commit=77))]
    )
    whole = raw(directory)
    for size in range(kept, len(whole)):
        for tail in (b"", bytes(7), b"\xff" * 3):
            damaged = rebuilt(whole[:size] + tail)
            again = Wal(damaged)
            assert indexes(again.replayed[1]) == [(1, 1), (2, 1)]
            assert indexes(again.replayed[2]) == [(1, 1)]
            torn = size + len(tail) > kept
            assert (again.torn is not None) == torn
            assert all(r.doubtful == torn for r in again.replayed.values())
    # The doubt outlives another restart, until it is lifted.
    damaged = rebuilt(whole[:-1])
    Wal(damaged)
    damaged.crash()
    again = Wal(damaged)
    assert again.torn is None
    assert again.replayed[1].doubtful
    again.write([Record(Kind.DOUBT, 1, False), entries(1, 3, 3, 2)])
    third = Wal(damaged)
    assert not third.replayed[1].doubtful
    assert third.replayed[2].doubtful
    assert indexes(third.replayed[1]) == [(1, 1), (2, 1), (3, 2)]


@pytest.mark.parametrize("failing_call", range(1, 30))
def test_a_torn_tail_raises_doubt_even_if_its_recovery_crashes(failing_call: int) -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0)])
    wal.write([entries(1, 1, 2)])
    torn = rebuilt(raw(directory)[:-3])
    torn.fail(failing_call, errno.EIO, for_ever=True)
    with contextlib.suppress(OSError, LogFailed):
        Wal(torn)
    torn.heal()
    torn.crash()
    assert Wal(torn).replayed[1].doubtful
    assert torn.names() == [FIRST]


def test_short_tails_need_not_raise_doubt_but_wrong_bytes_do() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0)])
    kept = len(raw(directory))
    wal.write([entries(1, 1, 2), Record(Kind.STATE, 1, HardState(term=9, commit=77))])
    whole = raw(directory)
    for size in range(kept, len(whole)):
        short = Wal(rebuilt(whole[:size]), doubt_short_tails=False)
        assert not short.replayed[1].doubtful
        assert (short.torn is not None) == (size > kept)
        assert short.replayed[1].entries == []
        zeroed = rebuilt(whole[:size] + bytes(len(whole) - size))
        assert Wal(zeroed, doubt_short_tails=False).replayed[1].doubtful == (size < len(whole))
    last_record = whole.rindex(RECORD_MAGIC.to_bytes(4, "little"))
    for offset in range(kept, len(whole)):
        damaged = bytearray(whole)
        damaged[offset] ^= 0x01
        again = Wal(rebuilt(bytes(damaged)), doubt_short_tails=False)
        # A last length that points past the end is all that looks like a missing end.
        length = offset in range(last_record + 4, last_record + 8)
        assert again.replayed[1].doubtful is not (length and damaged[offset] > whole[offset])


def test_torn_first_batch_leaves_an_empty_log() -> None:
    directory = MemoryDirectory()
    Wal(directory).write([mark(1, 0, 0)])
    whole = raw(directory)
    for size in range(len(whole)):
        damaged = rebuilt(whole[:size])
        wal = Wal(damaged)
        assert wal.replayed == {}
        wal.write([mark(4, 0, 0)])
        assert set(Wal(damaged).replayed) == {4}


def test_damage_before_a_later_batch_is_refused_at_every_byte() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0)])
    wal.write([entries(1, 1, 1)])
    safe = len(raw(directory))
    wal.write([entries(1, 2, 2)])
    whole = raw(directory)
    for offset in range(safe):
        damaged = bytearray(whole)
        damaged[offset] ^= 0x40
        disk = rebuilt(bytes(damaged))
        with pytest.raises(Corrupt, match=FIRST):
            Wal(disk)
        assert raw(disk) == bytes(damaged)
    for offset in range(safe, len(whole)):
        damaged = bytearray(whole)
        damaged[offset] ^= 0x40
        assert Wal(rebuilt(bytes(damaged))).torn is not None


def test_damage_inside_an_unfinished_batch_is_a_torn_tail() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0)])
    start = len(raw(directory))
    wal.write([entries(1, 1, 1), entries(1, 2, 2)])
    whole = bytearray(raw(directory))
    whole[start : start + 8] = bytes(8)
    again = Wal(rebuilt(bytes(whole)))
    assert again.torn is not None
    assert again.replayed[1].entries == []


def test_records_at_the_wrong_offset_or_segment_are_ignored() -> None:
    batch = b"".join(encode_batch([entries(1, 1, 1)], sequence=1, offset=24, batch=1))
    moved = segment_header(1) + batch + batch
    wal = Wal(rebuilt(moved))
    assert wal.torn is not None
    assert indexes(wal.replayed[1]) == [(1, 1)]
    assert Wal(rebuilt(segment_header(2) + batch, "wal-0000000000000002")).replayed == {}


def test_segments_are_reclaimed_and_idle_groups_pin_nothing() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory, segment_bytes=2000)
    wal.write([mark(1, 0, 0), mark(7, 0, 0), Record(Kind.STATE, 7, HardState(term=5, vote=2))])
    wal.write([entries(7, 1, 3, 5)])
    for index in range(1, 200):
        wal.write([entries(1, index, index, data=bytes(100)), mark(1, max(0, index - 3))])
        assert len(directory.names()) <= SEGMENTS_MAX + 1
    assert wal.bytes_used() < 10_000
    directory.crash()
    again = Wal(directory, segment_bytes=2000)
    assert indexes(again.replayed[7]) == [(1, 5), (2, 5), (3, 5)]
    assert again.replayed[7].state == HardState(term=5, vote=2)
    assert [i for i, _ in indexes(again.replayed[1])] == [197, 198, 199]
    again.write([entries(7, 3, 4, 6)])
    for index in range(200, 300):
        again.write([entries(1, index, index, data=bytes(100)), mark(1, index - 3)])
    final = Wal(directory, segment_bytes=2000)
    assert indexes(final.replayed[7]) == [(1, 5), (2, 5), (3, 6), (4, 6)]


@pytest.mark.parametrize("restart_every", [7, 1000])
def test_small_records_do_not_accumulate(monkeypatch: pytest.MonkeyPatch, restart_every) -> None:
    monkeypatch.setattr("cfs.fs.meta.log.wal.SEGMENT_RECORDS", 40)
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0), mark(7, 0, 0), entries(7, 1, 3, 5)])
    for index in range(1, 300):
        wal.write([entries(1, index, index), mark(1, max(0, index - 3))])
        if index % restart_every == 0:
            wal = Wal(directory)
    records = sum(raw(directory, name).count(wal_format._MAGIC_BYTES) for name in directory.names())
    assert 2 * 40 <= records <= SEGMENTS_MAX * 50
    assert indexes(Wal(directory).replayed[7]) == [(1, 5), (2, 5), (3, 5)]


def test_a_long_first_batch_does_not_fill_its_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cfs.fs.meta.log.wal.SEGMENT_RECORDS", 40)
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(group, 0, 0) for group in range(50)])
    wal.write([entries(1, 1, 1)])
    Wal(directory).write([entries(1, 2, 2)])
    assert directory.names() == [FIRST]


def test_no_segment_is_in_memory_as_a_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    longest = 0
    read = MemoryFile.pread

    def pread(file: MemoryFile, offset: int, length: int) -> bytes:
        nonlocal longest
        longest = max(longest, length)
        return read(file, offset, length)

    monkeypatch.setattr(MemoryFile, "pread", pread)
    directory = MemoryDirectory()
    wal = Wal(directory, segment_bytes=20_000)
    wal.write([mark(1, 0, 0), entries(7, 1, 3, 5)])
    for index in range(1, 800):
        wal.write([entries(1, index, index, data=bytes(100)), mark(1, max(0, index - 3))])
    assert wal.damage() == ""
    assert [i for i, _ in indexes(Wal(directory).replayed[7])] == [1, 2, 3]
    assert longest <= max(wal_format.PIECE_BYTES, 200)


def test_damage_in_an_older_segment_is_refused() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory, segment_bytes=500)
    wal.write([mark(1, 0, 0)])
    for index in range(1, 12):
        wal.write([entries(1, index, index, data=bytes(100))])
    name = directory.names()[-2]
    directory.flip(name, len(raw(directory, name)) - 1)
    with pytest.raises(Corrupt, match=name):
        Wal(directory)


def test_failed_sync_poisons_the_log() -> None:
    for nth in (1, 2):
        directory = MemoryDirectory()
        wal = Wal(directory)
        wal.write([mark(1, 0, 0)])
        directory.fail(nth, errno.EIO)
        with pytest.raises(LogFailed):
            wal.write([entries(1, 1, 1)])
        directory.heal()
        with pytest.raises(LogFailed):
            wal.write([entries(1, 1, 1)])
        directory.crash()
        assert Wal(directory).replayed[1].entries == []


def test_a_batch_on_a_full_disk_is_rolled_back_and_fits_later() -> None:
    for segment_bytes in (400, 1 << 20):  # in a segment, and where one is to be opened
        directory = MemoryDirectory()
        wal = Wal(directory, segment_bytes=segment_bytes)
        wal.write([mark(1, 0, 0)])
        wal.write([entries(1, 1, 3, data=bytes(100))])
        directory.capacity = sum(len(raw(directory, name)) for name in directory.names())
        later = wal.prepare([entries(1, 4, 60, data=bytes(200))])
        for _ in range(2):
            with pytest.raises(LogFull):
                wal.commit(later)
        assert indexes(Wal(directory).replayed[1]) == [(i, 1) for i in (1, 2, 3)]
        directory.capacity = 1 << 30
        wal.commit(later)
        directory.crash()
        assert len(Wal(directory).replayed[1].entries) == 60


Logs = dict[int, list[tuple[int, int]]]


def _workload(wal: Wal, chance: random.Random, acked: Logs, tried: Logs) -> None:
    tried.update({g: [] for g in (1, 2, 3)})
    wal.write([mark(g, 0, 0) for g in (1, 2, 3)])
    acked.update(tried)
    marks = dict.fromkeys((1, 2, 3), 0)
    for step in range(40):
        records = []
        after = {g: list(log) for g, log in acked.items()}
        for group in (1, 2) if step > 3 else (1, 2, 3):
            last = marks[group] + len(after[group])
            first = chance.randrange(max(marks[group] + 1, last - 1), last + 2)
            count = chance.randrange(1, 4)
            records.append(entries(group, first, first + count - 1, step, bytes(60)))
            after[group] = [p for p in after[group] if p[0] < first]
            after[group] += [(i, step) for i in range(first, first + count)]
            if chance.random() < 0.5:
                new = chance.randrange(marks[group], after[group][-1][0] + 1)
                records.append(mark(group, new))
                marks[group] = new
                after[group] = [p for p in after[group] if p[0] > new]
        tried.update(after)
        wal.write(records)
        acked.update(after)


@pytest.mark.slow
def test_crash_at_each_call_keeps_every_acknowledged_batch() -> None:
    nth = 0
    finished = False
    while not finished:
        nth += 1
        directory = MemoryDirectory()
        wal = Wal(directory, segment_bytes=700)
        acked: Logs = {}
        tried: Logs = {}
        directory.fail(nth, errno.EIO, for_ever=True)
        try:
            _workload(wal, random.Random(5), acked, tried)
            finished = True
        except LogFailed:
            pass
        tear = random.Random(nth)
        directory.crash(tear.randrange if nth % 2 else None)
        again = Wal(directory, segment_bytes=700)
        got = {g: indexes(r) for g, r in again.replayed.items()}
        # A batch that was never acknowledged may have reached the disk whole.
        assert got in (acked, tried)
        before = {g: indexes(r) for g, r in again.replayed.items()}
        directory.crash()
        assert {g: indexes(r) for g, r in Wal(directory).replayed.items()} == before
    assert nth > 80


@pytest.mark.parametrize(
    "later",
    [
        Record(Kind.ENTRIES, 1, ((2, 1, 9, b"later"),)),  # an entry of a kind that came later
        Record(9, 1, "later"),  # type: ignore[arg-type]
    ],
    ids=["entry", "record"],
)
@pytest.mark.parametrize("behind", [False, True])
def test_records_of_a_newer_release_are_reported_and_kept(later: Record, *, behind: bool) -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([mark(1, 0, 0), entries(1, 1, 1)])
    kept = len(raw(directory))
    parts = encode_batch([later], sequence=1, offset=kept, batch=2)
    data = raw(directory) + b"".join(parts)
    if behind:
        data += b"".join(encode_batch([entries(1, 3, 3)], sequence=1, offset=len(data), batch=3))
    disk = rebuilt(data)
    with pytest.raises(
        Newer, match=rf"segment 1 at {kept}, contains .*install the release"
    ) as caught:
        Wal(disk)
    assert "damaged" not in str(caught.value)
    assert "rebuild" not in str(caught.value)
    assert raw(disk) == data
    data = data[: kept + 25] + bytes([data[kept + 25] ^ 1]) + data[kept + 26 :]
    if behind:
        with pytest.raises(Corrupt, match="damaged"):
            Wal(rebuilt(data))
    else:
        assert Wal(rebuilt(data)).torn is not None


def test_a_segment_of_a_newer_version_is_reported() -> None:
    header = segment_header(1).replace(b"CFSWAL01", b"CFSWAL02")[:16]
    with pytest.raises(Newer, match="CFSWAL02"):
        Wal(rebuilt(header + crc32c(header).to_bytes(4, "little") + bytes(40)))


# --- journals, and the zeroes ahead of them

SYNCED = JournalRecord(
    journal=JournalId(session=2, opened=3, ino=4, data_version=5),
    number=6,
    at=7,
    commit=Commit(ino=4, extents=()),
)


def journaled(serial: int) -> Record:
    return Record(Kind.JOURNAL, 1, (serial, SYNCED))


def test_golden_bytes_of_journals() -> None:
    directory = MemoryDirectory()
    Wal(directory).write([journaled(9), Record(Kind.ENDED, 1, (8,))])
    assert raw(directory).rstrip(b"\0").hex() == (
        "43465357414c30310100000000000000ade943d900000000"
        "524c4357170000000100000001000900178f02b79209949402030405060796a6636f6d6d69740490c0c0c0"
        "524c4357020000000100000001000a00f8e86a849108"
        "524c4357010000000100000000000b01d2c12a79c3"
    )


def test_journal_records_outlive_their_segment_until_they_are_ended() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory, segment_bytes=200)
    wal.write([journaled(1), journaled(2)])
    for index in range(1, 12):
        wal.write([entries(1, index, index), mark(1, index)])
    wal.write([Record(Kind.ENDED, 1, (1,))])
    assert FIRST not in directory.names()
    assert wal.damage() == ""
    again = Wal(directory)
    assert (again.replayed[1].journals, again.torn) == ({2: SYNCED}, None)


def test_padding_is_not_a_torn_tail_but_a_partial_batch_in_it_is() -> None:
    directory = MemoryDirectory()
    wal = Wal(directory)
    wal.write([journaled(1)])
    begin, size = wal.bytes_used(), len(raw(directory))
    wal.write([entries(1, 1, 1)])
    assert len(raw(directory)) == size
    whole = raw(directory)[: wal.bytes_used()]
    for end in range(begin, len(whole) + 1):
        left = rebuilt(whole[:end].ljust(300, b"\0"))
        again = Wal(left, doubt_short_tails=False)
        assert len(again.replayed[1].entries) == (end == len(whole))
        assert again.replayed[1].doubtful == (begin < end < len(whole))
        again.write([journaled(2)])
        assert list(Wal(left).replayed[1].journals) == [1, 2]
