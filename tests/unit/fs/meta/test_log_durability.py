"""Records that the write-ahead log and its writer report as durable survive a power loss."""

import errno
import random
import threading
from contextlib import nullcontext
from unittest import mock

import pytest
import trio
import trio.testing
from msgspec.msgpack import encode
from msgspec.structs import replace

from cfs.core.errors import Corrupt, Unavailable
from cfs.core.raft.message import HardState, Save
from cfs.fs.disk.memory import MemoryDirectory, MemoryFile
from cfs.fs.meta.log import granted, log_writer, wal
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.wal import SEGMENTS_MAX, LogFailed, LogFull, Replayed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from tests.unit.fs.meta.test_wal import (
    FIRST,
    SYNCED,
    entries,
    indexes,
    journaled,
    mark,
    raw,
    rebuilt,
)

GROUP = 1
LARGE = entries(GROUP, 1, 1, data=bytes(10_000))


def term(number):
    return Record(Kind.STATE, GROUP, HardState(term=number))


def after_power_loss(disk):
    disk.crash()
    return Wal(disk).replayed[GROUP]


# --- the writer


class Log:
    """A log writer on a disk that takes a second for each batch, or in its real thread."""

    def __init__(self, nursery, *, threaded):
        self.disk, self.nursery, self.saved = MemoryDirectory(), nursery, {}
        self.wal = Wal(self.disk)
        self.wal.write([term(0)])
        self.writer = LogWriter(self.wal, self.done, inline=None if threaded else self)
        self.writer.start(nursery)

    async def run(self, function, *args):
        await trio.sleep(1)
        return function(*args)

    def done(self, saves, _error):
        self.saved.update(saves)
        self.writer.submit()

    def start(self, record):
        self.writer.add(record)
        self.writer.submit()

    async def fill_disk(self):
        self.disk.capacity = 0
        self.start(LARGE)
        while not self.writer.full:  # noqa: ASYNC110 - set by a thread
            await trio.sleep(0.01)

    async def expect_unavailable(self):
        with pytest.raises(Unavailable):
            await self.writer.written()


def run(test, *, threaded=False):
    async def main():
        with trio.fail_after(600):
            async with trio.open_nursery() as nursery:
                log = Log(nursery, threaded=threaded)
                try:
                    await test(log)
                finally:
                    log.writer.stop()

    trio.run(main, clock=None if threaded else trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("terms", [(), (1,), (1, 2)], ids=["idle", "in flight", "behind"])
def test_every_record_that_was_added_is_awaited(terms):
    async def test(log):
        for number in terms:
            log.start(term(number))
        await log.writer.written()
        assert trio.current_time() == len(terms) == after_power_loss(log.disk).state.term

    run(test)


def test_a_record_is_written_through_or_refused():
    async def test(log):
        await log.writer.write_through(term(1))
        log.writer.stop()
        with pytest.raises(Unavailable):
            await log.writer.write_through(term(2))
        log.writer.write_rest()
        assert after_power_loss(log.disk).state.term == 1

    run(test)


@pytest.mark.parametrize(
    ("cut", "new", "expected"),
    [(2, (), [(1, 1)]), (None, (2,), [(1, 1), (2, 2)]), (None, (), [(1, 1), (2, 1), (3, 1)])],
)
def test_a_save_replaces_the_tail_and_is_reported_when_durable(cut, new, expected):
    async def test(log):
        replica, added = mock.Mock(group=GROUP), entries(GROUP, 2, 1 + len(new), term=2).body
        log.start(entries(GROUP, 1, 3))
        save = Save(number=7, state=HardState(term=2), entries=added, truncate_from=cut)
        log.writer.save(replica, save)
        while not log.saved:  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.5)
        replayed = after_power_loss(log.disk)
        assert (log.saved, replayed.state.term, indexes(replayed)) == ({replica: 7}, 2, expected)

    run(test)


def test_a_blocking_write_follows_the_batch_in_flight():
    async def test(log):
        log.start(entries(GROUP, 1, 2))
        log.writer.write_now([entries(GROUP, 2, 2, term=2)])
        assert indexes(after_power_loss(log.disk)) == [(1, 1), (2, 2)]

    run(test)


def test_a_renewal_includes_the_waiting_records_and_wakes_their_waiters():
    async def test(log):
        log.start(term(1))
        log.writer.add(term(2))
        log.writer.add(entries(GROUP, 1, 1))
        async with trio.open_nursery() as waiters:
            waiters.start_soon(log.writer.written)
            await trio.testing.wait_all_tasks_blocked()
            async with log.writer.paused():
                records = [mark(GROUP, 1, kind=Kind.RESET), entries(GROUP, 2, 3)]
                assert await log.writer.renew(records, log)
        replayed = after_power_loss(log.disk)
        assert (replayed.state.term, indexes(replayed)) == (2, [(2, 1), (3, 1)])
        assert FIRST not in log.disk.names()

    run(test)


def test_records_that_arrive_during_a_renewal_follow_it():
    async def test(log):
        log.writer.add(entries(GROUP, 1, 1))
        async with trio.open_nursery() as waiters, log.writer.paused():
            waiters.start_soon(log.writer.write_through, entries(GROUP, 4, 4))
            await log.writer.renew([mark(GROUP, 1, kind=Kind.RESET), entries(GROUP, 2, 3)], log)
        assert indexes(after_power_loss(log.disk)) == [(2, 1), (3, 1), (4, 1)]

    run(test)


def test_a_pause_begins_as_soon_as_the_batch_in_flight_ends(monkeypatch):
    monkeypatch.setattr(log_writer, "_LOCK_S", 0.3)

    async def test(log):
        began = trio.current_time()
        log.start(term(1))
        log.start(term(2))
        async with log.writer.paused():
            assert trio.current_time() - began == pytest.approx(1)
            await trio.sleep(5)
            assert Wal(rebuilt(raw(log.disk))).replayed[GROUP].state.term == 1

    run(test)


@pytest.mark.parametrize("error", [LogFull, Unavailable])
def test_a_full_or_stopped_log_refuses_a_pause(error):
    async def test(log):
        log.disk.capacity = 0
        log.start(LARGE)
        if error is Unavailable:
            log.writer.stop()
        with pytest.raises(error):
            async with log.writer.paused():
                pass
        assert error is Unavailable or not log.writer._in_flight.waiters

    run(test)


@pytest.mark.parametrize("writes_rest", [False, True])
def test_a_stop_ends_the_batch_in_flight_and_fails_the_waiters(writes_rest):
    async def test(log):
        for number in (1, 2):
            log.start(term(number))
            log.nursery.start_soon(log.expect_unavailable)
            await trio.testing.wait_all_tasks_blocked()
        log.writer.stop()
        assert Wal(rebuilt(raw(log.disk))).replayed[GROUP].state.term == 1
        await log.expect_unavailable()
        await trio.sleep(5)
        if writes_rest:
            log.writer.write_rest()
        assert after_power_loss(log.disk).state.term == 1 + writes_rest

    run(test)


@pytest.mark.parametrize("threaded", [False, True])
@pytest.mark.parametrize("space_returns", [False, True])
def test_no_record_passes_a_batch_that_waits_for_space(threaded, space_returns, monkeypatch):
    monkeypatch.setattr(log_writer, "FULL_RETRY_S", 0.005)
    monkeypatch.setattr(log_writer, "_LOCK_S", 0.001)

    async def test(log):
        await log.fill_disk()
        with pytest.raises(LogFull):
            log.writer.write_now([term(1)])
        if space_returns:
            log.disk.capacity = 1 << 30
            await log.writer.written()
            assert not log.writer.full
        else:
            log.writer.stop()
            with pytest.raises(LogFailed):
                log.writer.write_now([term(1)])
        replayed = after_power_loss(log.disk)
        assert (replayed.state.term, len(replayed.entries)) == (0, space_returns)

    run(test, threaded=threaded)


def test_a_blocking_write_waits_for_a_slow_sync(monkeypatch):
    monkeypatch.setattr(log_writer, "_LOCK_S", 0.001)

    async def test(log):
        disk_is_asked, disk_answers, commit = threading.Event(), threading.Event(), log.wal.commit
        log.wal.commit = lambda batch: (disk_is_asked.set(), disk_answers.wait(60), commit(batch))
        log.start(term(1))
        lock, attempts = log.writer._wal_lock, []

        def acquire(**options):
            attempts.append(lock.acquire(**options))
            if attempts.count(False) == 3:
                disk_answers.set()
            return attempts[-1]

        assert disk_is_asked.wait(60)
        with mock.patch.object(log.writer, "_wal_lock", acquire=acquire, release=lock.release):
            log.writer.write_now([term(2)])
        assert after_power_loss(log.disk).state.term == 2

    run(test, threaded=True)


# --- the log


def random_record(rng, group, log, step):
    """Return a record for a group, and apply it to the model of that group's log."""
    first = log.snapshot.index + 1
    end = first + len(log.entries)
    at = rng.randrange(max(first, end - 3), end + 1)
    kind = rng.choice(("append",) * 4 + ("overwrite", "truncate", "mark", "reset", "other"))
    if kind in {"append", "overwrite"}:
        at = end if kind == "append" else at
        record = entries(group, at, at + rng.randrange(2), term=step)
        log.entries[at - first :] = record.body
    elif kind == "truncate":
        record = Record(Kind.TRUNCATE, group, at)
        del log.entries[at - first :]
    elif kind == "mark":
        record = mark(group, rng.randrange(first - 1, end))
        log.snapshot, log.entries = record.body, log.entries[record.body.index + 1 - first :]
    elif kind == "reset" and step % 3 == 0:
        record = mark(group, at, kind=Kind.RESET)
        log.snapshot, log.entries = record.body, []
    elif step % 2:
        record = Record(Kind.DOUBT, group, not log.doubtful)
        log.doubtful = record.body
    else:
        record = Record(Kind.STATE, group, HardState(term=step))
        log.state = record.body
    return record


@pytest.mark.parametrize("seed", range(4))
def test_any_history_of_records_renewals_and_restarts_is_replayed(seed):
    rng, disk, model = random.Random(seed), MemoryDirectory(), {}
    log = Wal(disk, segment_bytes=300)
    for step in range(1, 200):
        group, action = rng.choice((1, 1, 1, 2, 2, 3)), rng.random()
        if action < 0.02:
            log.write([Record(Kind.REMOVE, group, None)])
            model.pop(group, None)
        elif action < 0.06:
            records = []
            for number in [number for number in model if rng.random() < 0.7]:
                records.append(Record(Kind.RESET, number, model[number].snapshot))
                records.append(Record(Kind.ENTRIES, number, tuple(model[number].entries)))
            assert log.renew([*records, Record(Kind.REMOVE, 9, None)]) == (len(disk.names()) == 1)
        else:
            log.write([random_record(rng, group, model.setdefault(group, Replayed()), step)])
        if rng.random() < 0.3:
            names = disk.names()
            disk.crash()
            log = Wal(disk, segment_bytes=300)
            assert (log.replayed, disk.names()) == (model, names), step


def test_a_renewal_keeps_the_records_that_cut_the_entries_of_an_older_segment():
    disk = MemoryDirectory()
    log = Wal(disk, segment_bytes=1)
    log.write([entries(GROUP, 1, 3), entries(2, 1, 1)])
    log.write([Record(Kind.TRUNCATE, GROUP, 2), Record(Kind.REMOVE, 2, None)])
    assert not log.renew([term(1)])
    assert indexes(after_power_loss(disk)) == [(1, 1)]
    assert 2 not in Wal(disk).replayed


def test_a_renewal_replaces_a_damaged_log_without_reading_it():
    disk = MemoryDirectory()
    log = Wal(disk, segment_bytes=1)
    for index in range(1, SEGMENTS_MAX + 1):
        log.write([entries(GROUP, index, index)])
    disk.flip(FIRST, len(raw(disk)) - 1)
    assert log.renew([mark(GROUP, 0, kind=Kind.RESET), entries(GROUP, 1, SEGMENTS_MAX)])
    for number in range(2 * SEGMENTS_MAX):
        log.write([term(number)])
    assert len(disk.names()) == len(after_power_loss(disk).entries) == SEGMENTS_MAX


@pytest.mark.parametrize(
    ("records", "kept"),
    [
        ([Record(Kind.TRUNCATE, GROUP, 1)], 1),
        ([mark(GROUP, 1)], 1),
        ([term(number) for number in range(SEGMENTS_MAX)], 2),
    ],
    ids=["truncated", "compacted", "copied"],
)
def test_an_entry_that_is_gone_from_a_segment_does_not_keep_it(records, kept):
    disk = MemoryDirectory()
    log = Wal(disk, segment_bytes=1)
    for record in (entries(GROUP, 1, 1), *records):
        log.write([record])
    log.renew([term(9)])
    assert len(disk.names()) == kept


def test_a_segment_stays_while_its_entries_are_too_many_to_copy_or_damaged(monkeypatch):
    disk = MemoryDirectory()
    log = Wal(disk, segment_bytes=1)
    log.write([entries(GROUP, 1, 2)])
    with monkeypatch.context() as limit:
        limit.setattr(wal, "COPY_BYTES_MAX", 5)
        for number in range(SEGMENTS_MAX + 1):
            log.write([term(number)])
    disk.flip(FIRST, len(raw(disk)) - 1)
    with pytest.raises(LogFailed, match="lost entries"):
        log.write([term(9)])
    assert FIRST in disk.names()


def test_a_gap_in_the_entries_is_refused():
    disk = MemoryDirectory()
    Wal(disk).write([entries(GROUP, 1, 1), Record(Kind.COPY, GROUP, entries(GROUP, 3, 3).body)])
    with pytest.raises(Corrupt, match="lost entry 2"):
        Wal(disk)


def test_a_replayed_batch_is_durable_even_if_its_process_died_before_the_sync():
    disk = MemoryDirectory()
    log = Wal(disk)
    log.write([term(1)])
    with mock.patch.object(MemoryFile, "sync"):
        log.write([term(2)])
    assert Wal(disk).replayed[GROUP].state.term == after_power_loss(disk).state.term == 2


@pytest.mark.parametrize("truncates", [False, True])
def test_a_batch_whose_sync_failed_is_not_replayed_from_the_page_cache(truncates):
    disk = MemoryDirectory()
    log = Wal(disk)
    log.write([term(1)])
    disk.fail(2, errno.EIO, for_ever=not truncates)
    with pytest.raises(LogFailed):
        log.write([term(2)])
    disk.heal()
    replayed = Wal(disk).replayed[GROUP]
    assert (replayed.state.term, replayed.doubtful) == (1, not truncates)


def test_a_batch_that_did_not_fit_leaves_no_torn_tail_and_no_padding():
    disk = MemoryDirectory()
    log = Wal(disk)
    log.write([journaled(1)])
    disk.capacity = 0
    with pytest.raises(LogFull):
        log.write([entries(GROUP, 1, 1, data=bytes(2 * len(wal.PADDING)))])
    assert len(raw(disk)) == log.bytes_used()
    disk.capacity = 1 << 30
    log.write([journaled(2)])
    size = len(raw(disk))
    log.write([journaled(3)])
    assert len(raw(disk)) == size > len(wal.PADDING)
    assert after_power_loss(disk) == replace(Replayed(), journals=dict.fromkeys((1, 2, 3), SYNCED))


@pytest.mark.parametrize(("code", "error"), [(errno.ENOSPC, LogFull), (errno.EIO, LogFailed)])
def test_only_a_full_disk_lets_the_log_go_on_without_a_new_segment(code, error):
    disk = MemoryDirectory()
    log = Wal(disk)
    disk.fail(1, code)
    with pytest.raises(error):
        log.write([term(1)])


def test_retries_on_a_full_disk_and_empty_writes_leave_no_files_behind():
    disk = MemoryDirectory()
    log = Wal(disk, segment_bytes=1)
    log.write([term(1)])
    log.write([])
    disk.capacity = 0
    with mock.patch.object(MemoryFile, "close") as close:
        for _ in range(3):
            with pytest.raises(LogFull):
                log.write([term(2)])
    assert (len(disk.names()), close.call_count) == (2, 1)


@pytest.mark.parametrize("event", ["restart", "refusal", "renewal"])
def test_the_reserve_is_taken_again_before_another_program_can(event):
    reserve, disk = 1 << 16, MemoryDirectory()
    log = Wal(disk, reserve_bytes=0 if event == "restart" else reserve)
    log.write([term(1)])
    if event == "restart":
        Wal(disk, reserve_bytes=reserve)
    disk.capacity -= disk.usage()[1]
    if event == "refusal":
        with pytest.raises(LogFull):
            log.write([entries(GROUP, 1, 1, data=bytes(2 * reserve))])
    elif event == "renewal":
        log.write([entries(GROUP, 1, 1, data=bytes(reserve // 2)), mark(GROUP, 1)])
        assert log.renew([term(2)])
    assert disk.open(disk.names()[-1]).allocated() >= reserve * 7 // 8


def test_a_full_disk_keeps_its_reserve_in_the_last_segment():
    disk = MemoryDirectory(capacity=1 << 20)
    log = Wal(disk, segment_bytes=1, reserve_bytes=1 << 15)
    log.write([term(1)])
    disk.capacity = 0
    assert log.is_low()
    log.write([LARGE])
    assert disk.names() == [FIRST]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_torn_tail_is_cut_without_its_marker_only_on_a_full_disk(code):
    disk = MemoryDirectory()
    Wal(disk).write([term(1)])
    torn = rebuilt(raw(disk) + b"torn")
    open_file = torn.open

    def open_existing(name, *, create=False):
        if create:
            raise OSError(code, "injected")
        return open_file(name)

    outcome = pytest.raises(LogFailed) if code == errno.EIO else nullcontext()
    with mock.patch.object(torn, "open", open_existing), outcome:
        assert Wal(torn).replayed[GROUP].doubtful
    assert raw(torn).endswith(b"torn") == (code == errno.EIO)


def test_the_doubt_about_a_torn_tail_is_durable_before_the_tail_is_cut():
    def truncate_and_lose_power(file, size):
        truncate(file, size)
        file.sync()
        raise KeyboardInterrupt

    disk, truncate = MemoryDirectory(), MemoryFile.truncate
    Wal(disk).write([term(1)])
    torn = rebuilt(raw(disk) + b"torn")
    with (
        mock.patch.object(MemoryFile, "truncate", truncate_and_lose_power),
        pytest.raises(KeyboardInterrupt),
    ):
        Wal(torn)
    assert after_power_loss(torn).doubtful


def test_files_that_are_not_segments_are_ignored():
    disk = MemoryDirectory()
    Wal(disk).write([term(1)])
    for name in ("old-0000000000000002", "wal-2"):
        disk.write_whole(name, b"not a log")
    assert after_power_loss(disk).state.term == 1


# --- the tail that is lent to the engine


def test_the_tail_is_lent_once_and_is_recalled_as_soon_as_a_batch_is_prepared():
    log, store = Wal(MemoryDirectory()), mock.Mock()
    log.write([journaled(1)])
    for _ in range(2):  # a second loan would move the engine back over its own records
        log.lend(store)
    log.prepare([term(1)])
    assert [name for name, *_ in store.method_calls] == ["lend", "recall"]


@pytest.mark.parametrize("end", [Wal.close, Wal.give_up])
def test_a_closed_or_failed_log_does_not_lend_its_tail(end):
    log, store = Wal(MemoryDirectory()), mock.Mock()
    log.write([journaled(1)])
    end(log)
    log.lend(store)
    store.lend.assert_not_called()


def test_the_engines_records_count_towards_the_size_and_the_limit_of_a_segment(monkeypatch):
    log, store = Wal(disk := MemoryDirectory()), mock.Mock()
    log.write([journaled(1)])
    monkeypatch.setattr(wal, "SEGMENT_RECORDS", 10)
    end, terms = log.bytes_used() + 1000, granted.Terms(0, SYNCED.at)
    bodies = [(GROUP, encode([serial, terms, encode(SYNCED)])) for serial in range(2, 12)]
    store.reclaim.return_value = end, bodies, 0
    log.lend(store)
    log.write([term(1)])
    assert len(disk.names()) == 2
    assert log._sizes[1] == end


def test_a_record_for_which_the_engine_had_no_space_is_removed():
    log, store = Wal(disk := MemoryDirectory()), mock.Mock()
    log.write([journaled(1)])
    end = log.bytes_used()
    log.lend(store)
    disk.open(FIRST).write_at(end, [b"part of a record" * 100])
    store.reclaim.return_value = end, [], errno.ENOSPC
    log.write([term(1)])
    assert not after_power_loss(disk).doubtful
