"""A client's fsync journal: the data of an `fsync` is committed, or in a durable record."""

import contextlib
import errno
import os
import random
from types import SimpleNamespace
from unittest import mock

import outcome
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.journal import EXTENTS_MAX, JournalId, RecordKept
from cfs.core.api.meta import Commit
from cfs.core.errors import DeadlineExceeded, FsError, Unavailable
from cfs.core.meta import commands, read
from cfs.core.meta import journal as rules
from cfs.fs.client.buffers import journal as journals
from cfs.fs.client.buffers.journal import AGE_S_MAX, Journal
from cfs.net.tasks import run_all
from tests.model.shard_world import inline
from tests.unit.fs.client.test_ordering import NO_TIMER, refusing_commits, stored_size
from tests.unit.fs.client.test_write_grace import LARGE, clients
from tests.unit.fs.client.test_writeback import until
from tests.unit.fs.client.world import run

# --- one journal

LEADER, VOTERS = 1, (1, 2, 3)


class Router:
    """Answers a record from each node in turn, with an error from those that are `down`."""

    def __init__(self, nursery, *, down=(), silent=()):
        self.nursery, self.down, self.silent, self.sent = nursery, down, silent, []

    def voters(self, _group):
        return VOTERS

    def leader(self, _group):
        return LEADER

    def start_call(self, node, _method, record, on_reply):
        async def answer():
            await trio.sleep(node)
            kept = RecordKept(term=1, voters=VOTERS if node == LEADER else ())
            is_down = node in self.down
            on_reply(outcome.Error(Unavailable("down")) if is_down else outcome.Value((kept, b"")))

        self.sent.append((record.number, node))
        if node not in self.silent:
            self.nursery.start_soon(answer)


def with_journal(test, **nodes):
    async def main():
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                router, commit = Router(nursery, **nodes), mock.Mock()
                name = JournalId(session=1, opened=1, ino=2, data_version=0)
                await test(Journal(name, at=0, router=router, commit=commit), router, commit)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def record(length=1, extents=1):
    return Commit(ino=2, extents=(inline(0, length, 1),) * extents)


@pytest.mark.parametrize(
    ("nodes", "is_durable", "seconds"),
    [
        ({}, True, 2),
        ({"down": (2,)}, True, 3),
        ({"down": (2, 3)}, False, 3),
        ({"down": (LEADER,)}, False, 1),
    ],
)
def test_a_record_is_durable_with_a_majority_or_closes_its_journal(nodes, is_durable, seconds):
    async def test(journal, _router, commit):
        assert (await journal.add(record()), trio.current_time()) == (is_durable, seconds)
        await trio.sleep(5)
        assert (journal.durable_count, len(journal.quorum)) == (is_durable, 2 * is_durable)
        assert commit.called == journal.closed.is_set() == (not is_durable)

    with_journal(test, **nodes)


def test_a_close_ends_the_wait_for_a_record_and_commits_once():
    async def test(journal, router, commit):
        async def close():
            await trio.sleep(5)
            assert journal.close() is journal.close()

        router.nursery.start_soon(close)
        assert not await journal.add(record())
        assert commit.call_count == 1

    with_journal(test, silent=(2, 3))


@pytest.mark.parametrize("limit", ["records", "bytes", "extents"])
def test_records_go_to_the_fastest_majority_until_a_limit_is_passed(limit, monkeypatch):
    monkeypatch.setattr(journals, "RECORDS_MAX", 2 if limit == "records" else 3)
    monkeypatch.setattr(journals, "BYTES_MAX", 2 * EXTENTS_MAX if limit == "bytes" else 1000)

    async def test(journal, router, _commit):
        added = [EXTENTS_MAX, EXTENTS_MAX, EXTENTS_MAX + (limit == "extents")]
        assert [await journal.add(record(1, count)) for count in added] == [True, True, False]
        assert router.sent == [(0, 1), (0, 2), (0, 3), (1, 1), (1, 2)]

    with_journal(test)


# --- write-back with journals


class Log:
    """A file that one client appends to, and the journal records that its shard has taken."""

    def __init__(self, world, a, b, work):
        self.world, self.a, self.b, self.work = world, a, b, work
        self.records, self.written, self.appending = [], b"", trio.Lock()
        self.refuses = self.loses_replies = False
        a.client.router.start_call = self.start_call
        for group in world.groups.values():
            group.journals = SimpleNamespace(
                end_grants=lambda: None, by_serial=lambda: dict(enumerate(self.records))
            )

    def start_call(self, node, _method, record, on_reply):
        async def answer():
            await trio.sleep(0.002)
            if self.refuses or not rules.is_open(self.world.shared.state, record.journal):
                on_reply(outcome.Error(Unavailable("commit")))
                return
            self.records.append(record)
            if not self.loses_replies:
                on_reply(outcome.Value((RecordKept(term=1, voters=(1, 2) * (node == 1)), b"")))

        self.world.nursery.start_soon(answer)

    async def append(self, data=b"data"):
        async with self.appending:
            await self.a.write(self.fh, len(self.written), data)
            self.written += data

    async def sync(self, data=b"data"):
        await self.append(data)
        expected = self.written
        await self.a.fsync(self.fh)
        assert self.durable_size() >= len(expected)

    def committed_size(self):
        return stored_size(self.world, self.ino)

    def durable_size(self):
        replays = rules.replays(self.world.shared.state, self.records)
        size = self.committed_size()
        for extent in (e for replay in replays for c in replay.commits for e in c.extents):
            size = max(size, extent.offset + extent.length) if extent.offset <= size else size
        return size


def with_log(test, level=None, **limits):
    """Run a test on a file whose next small fsync opens a journal; in the end all is stored."""

    async def scenario(world):
        log = Log(world, *await clients(world, **limits))
        log.fh, attr = await log.a.create_file(log.work, b"log", 0o644, os.O_RDWR)
        log.ino = attr.ino
        await log.sync()
        assert not log.records
        await test(log)
        await log.a.fsync(log.fh)
        assert await log.b.read_file("/work/log") == log.written
        assert log.a.client.buffer.used == 0

    run(scenario, seeds=1, level=level or levels.newest())


def test_small_fsyncs_are_journaled_and_committed_together_in_time():
    async def test(log):
        for _ in range(3):
            await log.sync()
        await log.a.fsync(log.fh)
        assert (log.committed_size(), len(log.records)) == (4, 2 * 3)
        await trio.sleep(AGE_S_MAX)
        assert log.committed_size() == 16
        await log.sync()
        assert log.committed_size() == 16

    with_log(test, **NO_TIMER)


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("why", ["refused", "large", "queued change", "new lease"])
def test_an_fsync_commits_if_a_record_would_not_do(why, is_open):
    async def test(log):
        if is_open:
            await log.sync()
        log.refuses = why == "refused"
        if why == "queued change":
            await log.a.mkdir(log.work, b"earlier", 0o755)
        elif why == "new lease":
            await log.b.setattr(log.ino, mode=0o600)
        await log.sync(LARGE if why == "large" else b"data")
        assert log.committed_size() == len(log.written)

    with_log(test, **NO_TIMER)


@pytest.mark.parametrize("seed", range(2))
def test_concurrent_fsyncs_recalls_and_refusals_lose_nothing(seed):
    rng = random.Random(seed)

    async def test(log):
        async def work(_):
            for _ in range(12):
                await trio.sleep(rng.choice((0, 0.001, 0.003)))
                log.refuses = rng.random() < 0.15
                await log.sync(bytes([rng.randrange(256)]) * 4)
                if rng.random() < 0.1:
                    log.world.nursery.start_soon(log.b.getattr, log.ino)

        await run_all(work, range(3))

    with_log(test)


@pytest.mark.parametrize("state", ["whole", "dirty", "sending"])
def test_a_rename_follows_the_data_of_an_open_journal(state):
    async def test(log):
        await log.sync()
        if state != "whole":
            await log.append()
        if state == "sending":
            log.world.nursery.start_soon(log.a.fsync, log.fh)
            await trio.testing.wait_all_tasks_blocked()
            assert not log.a.client.writeback.queue_commit(log.a.handle(log.fh).file, awaited=True)
        await log.a.rename(log.work, b"log", log.work, b"moved")
        await until(lambda: read.lookup(log.world.shared.state, log.work, b"moved"))
        assert log.committed_size() == len(log.written)
        await log.a.rename(log.work, b"moved", log.work, b"log")

    with_log(test, **NO_TIMER)


@pytest.mark.parametrize("writes_meanwhile", [False, True])
def test_a_successor_of_the_daemon_learns_whether_the_journal_has_everything(writes_meanwhile):
    async def test(log):
        with mock.patch.object(log.a.client.ownership.recovery_log, "cleaned") as cleaned:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(log.sync)
                await trio.sleep(0.001)
                if writes_meanwhile:
                    await log.append()
        assert cleaned.called != writes_meanwhile

    with_log(test)


async def stall_in_fsync(log):
    log.world.cut.add("a")
    await log.append()
    with trio.move_on_after(1):
        await log.a.fsync(log.fh)


@pytest.mark.parametrize(
    ("earlier", "last"), [(0, "answered"), (0, "unanswered"), (0, "refused"), (1, "refused")]
)
@pytest.mark.parametrize("level", [levels.LAST_WRITERS - 1, levels.newest()])
def test_a_journal_that_was_replayed_in_a_stall_is_no_conflict_for_later_data(earlier, last, level):
    async def test(log):
        for _ in range(earlier):
            await log.sync()
        log.loses_replies, log.refuses = last == "unanswered", last == "refused"
        await stall_in_fsync(log)
        await log.append(b"later")
        assert await log.b.read_file("/work/log") == b"data" * (2 + earlier - log.refuses)
        log.world.cut.clear()

    with_log(test, level, flush_every_s=10.0)


@pytest.mark.parametrize("last", ["answered", "unanswered"])
@pytest.mark.parametrize("has_rival", [False, True])
@pytest.mark.old_level
def test_a_journal_that_was_replayed_before_an_upgrade_is_no_conflict_after_it(last, has_rival):
    async def test(log):
        log.loses_replies = last == "unanswered"
        await stall_in_fsync(log)
        await log.append(b"later")
        assert await log.b.read_file("/work/log") == b"data" * 2
        if has_rival:
            log.written = b"from the rival"
            await log.b.write_file("/work/log", log.written, sync=True)
        log.world.raise_level()
        log.world.cut.clear()
        if has_rival:
            with pytest.raises(FsError, match="discarded"):
                await log.a.fsync(log.fh)
            log.fh = await log.a.open(log.ino, os.O_RDWR)

    with_log(test, levels.LAST_WRITERS - 1, flush_every_s=10.0)


def test_later_data_does_not_rely_on_the_locks_of_a_replayed_journal():
    async def test(log):
        def noting(file, error):
            locks.append(file.fate.locks)
            return put_back(file, error)

        writeback, file, locks = log.a.client.writeback, log.a.handle(log.fh).file, []
        put_back, writeback._put_back = writeback._put_back, noting
        await stall_in_fsync(log)
        file.fate.sent_locks = frozenset({99})
        await log.append(b"later")
        await log.b.read_file("/work/log")
        log.world.cut.clear()
        await until(lambda: locks)
        assert locks[0] == frozenset()

    with_log(test, flush_every_s=10.0)


@pytest.mark.parametrize(("own", "is_queued"), [((), False), ((98,), False), ((99,), True)])
def test_a_queued_commit_relies_only_on_the_locks_of_the_calling_program(own, is_queued):
    async def test(log):
        await log.append()
        writeback, file = log.a.client.writeback, log.a.handle(log.fh).file
        file.fate.unsent_locks = frozenset({99})
        with mock.patch.object(writeback._session, "own_locks", return_value=frozenset(own)):
            assert writeback.queue_commit(file, awaited=True) == is_queued

    with_log(test, **NO_TIMER)


def test_the_data_of_a_queued_commit_that_has_lost_its_lease_is_stored_later():
    async def test(log):
        await log.append()
        file = log.a.handle(log.fh).file
        lane = mock.Mock(result=mock.AsyncMock(side_effect=FsError(errno.ESTALE)))
        with mock.patch.object(log.a.client.writeback._session, "trusted_lane", return_value=lane):
            assert log.a.client.writeback.queue_commit(file, awaited=True)
        await log.a.fsync(log.fh)
        assert await log.b.read_file("/work/log") == log.written

    with_log(test, **NO_TIMER)


def test_replayed_data_is_not_lost_if_another_client_overwrites_it():
    async def test(log):
        await stall_in_fsync(log)
        log.written = b"replaced"
        await log.b.write_file("/work/log", log.written, sync=True)
        log.world.cut.clear()

    with_log(test, flush_every_s=10.0)


def test_a_read_whose_layout_predates_a_replay_returns_the_journaled_data():
    async def test(log):
        world, session = log.world, log.a.client.session.id

        async def take_lease():
            await trio.sleep(0.01)
            world.reply_delay = None
            drop = commands.DropLeases(session=session, inos=(log.ino,))
            await world.services[1].shard_leader(0).propose(drop)

        await log.sync()
        log.a.handle(log.fh).file.tiles_epoch = -1
        world.reply_delay = lambda *_: 2 * AGE_S_MAX
        world.nursery.start_soon(take_lease)
        assert await log.a.read(log.fh, 0, 100) == log.written

    with_log(test)


@pytest.mark.parametrize("call", ["sync", "truncate"])
def test_a_call_that_needs_the_data_committed_closes_the_journal_at_once(call):
    async def test(log):
        await log.sync()
        with trio.fail_after(AGE_S_MAX / 2):
            await (log.a.sync() if call == "sync" else log.a.setattr(log.ino, size=6))
        log.written = log.written[: None if call == "sync" else 6]

    with_log(test, **NO_TIMER)


def test_a_task_that_wants_the_flush_lock_gets_it_after_the_journal_is_committed():
    async def test(log):
        await log.sync()
        with trio.fail_after(AGE_S_MAX / 2):
            async with log.a.handle(log.fh).file.flush_lock:
                assert log.committed_size() == len(log.written)

    with_log(test, **NO_TIMER)


@pytest.mark.parametrize("level", [levels.JOURNALS - 1, levels.newest()])
def test_records_need_their_feature_level_and_a_trusted_session(level):
    async def test(log):
        await log.append()
        with mock.patch.object(log.a.client.session, "trusted_lane", return_value=None):
            await log.a.fsync(log.fh)
        assert not log.records
        with mock.patch.object(log.a.client.router, "level", return_value=level):
            await log.sync()
        assert bool(log.records) == (level >= levels.JOURNALS)

    with_log(test)


def test_a_record_includes_the_writes_that_the_native_engine_has_acknowledged():
    async def test(log):
        await log.append()
        log.a.handle(log.fh).file.intake = lambda: log.a.try_write(log.fh, 8, b"more")
        log.written += b"more"
        await log.a.fsync(log.fh)
        assert log.durable_size() == 12

    with_log(test)


def test_an_fsync_times_out_while_its_journal_cannot_be_committed():
    async def test(log):
        await log.sync()
        log.world.shared.commit_s, log.refuses = 1.0, True
        with pytest.raises(DeadlineExceeded):
            await log.sync()
        assert trio.current_time() < 1
        log.world.shared.commit_s = 0.001
        await trio.sleep(1)

    with_log(test, timeout_s=0.5)


def test_an_open_journal_whose_commit_is_refused_for_space_keeps_its_data():
    async def test(log):
        await log.sync()
        with refusing_commits(errno.ENOSPC):
            await trio.sleep(2 * AGE_S_MAX)
        assert await log.a.read(log.fh, 0, 100) == log.written

    with_log(test, **NO_TIMER)


def test_no_journal_builds_on_a_flush_that_failed():
    async def test(log):
        with refusing_commits(errno.ENOSPC), contextlib.suppress(FsError):
            await log.append()
            await log.a.sync()
        await log.sync()
        assert not log.records

    with_log(test, **NO_TIMER)
