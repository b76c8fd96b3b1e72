"""A replica's part in the fsync journal: what it acknowledges, keeps, drops and replays.

`tests.sim.journals` has scenarios with whole clusters.
"""

import inspect
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.journal import EXTENTS_MAX, Collect, Collected, RecordKept, ReplayAll
from cfs.core.api.meta import Create, Release, Unlink
from cfs.core.api.methods import META_COLLECT, META_JOURNAL, META_REPLAY
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError, FsError, Malformed, Refused, Unavailable
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import commands, journal, read
from cfs.core.meta.results import Failed
from cfs.core.raft.message import Config
from cfs.fs.kv.prefetch import NotCached
from cfs.fs.meta.journal import records as journal_records
from cfs.fs.meta.journal import replayer, service
from cfs.fs.meta.journal.records import Records
from cfs.fs.meta.journal.replayer import (
    COLLECT_S,
    EVERY_JOURNAL,
    POLL_S,
    Replayer,
    Selection,
    ended_by,
)
from cfs.fs.meta.journal.service import JournalService
from cfs.fs.meta.leases.leases import LeaseTable
from cfs.fs.meta.log.lone_writer import LoneWriter
from cfs.net.activity import Activity
from tests.model.queued_changes import LOCK_ID, QueuedChanges
from tests.model.shard_world import REG, SESSION, World, inline
from tests.unit.core.meta.test_meta_files import commit, file
from tests.unit.core.meta.test_meta_journal import records
from tests.unit.fs.meta import test_log_durability as logs

TERM, VOTERS, SPARE_ENTRIES = 5, (1, 2, 3), 10
NOTHING = Collected(records=(), doubtful=False)


class State:
    group = logs.GROUP

    def __init__(self, world):
        self.world, self.get, self.scan = world, world.kvs[0].get, world.kvs[0].scan

    applied = property(lambda self: self.world.index)


class Node:
    """One replica with a real log and shard, and three records of an open journal.

    A proposal takes a tenth of a second.
    """

    def __init__(self, log):
        self.log, self.world = log, World()
        self.ino = file(self.world)
        self.records = records(self.world, self.ino, *(inline(10 * n, 10, n) for n in range(3)))
        self.peer = SimpleNamespace(role="client", name="test", scope=Scope(ALL_VOLUMES))
        self.belongs, self.proposed, state = True, [], State(self.world)
        self.group = mock.Mock(
            group=logs.GROUP,
            state=state,
            journals=Records(state, log.writer, {}),
            term=TERM,
            level=levels.newest(),
            last_index=100,
            config=Config(voters=VOTERS),
            machine=SimpleNamespace(config_settled=True, doubtful=False),
            read_barrier=mock.AsyncMock(),
            is_leader=False,
            doubtful=False,
            paused=False,
            removed=False,
            has_journals=True,
        )
        self.replayer = Replayer(self.group, self.propose)
        self.leader = SimpleNamespace(
            table=LeaseTable(),
            freezer=SimpleNamespace(epoch=0),
            replayer=self.replayer,
            group=self.group,
            term=TERM,
        )
        self.leader.table.open(SESSION, self.peer, ())
        self.host = SimpleNamespace(
            node=1,
            groups={logs.GROUP: self.group},
            settings=SimpleNamespace(spare_entries=SPARE_ENTRIES),
            writer=log.writer,
            lone_writer=LoneWriter(lambda: 0),
        )
        self.service = JournalService(self.host, lambda _: self.leader, lambda *_: self.belongs)

    async def propose(self, *batch):
        self.proposed.append(batch)
        await trio.sleep(0.1)
        return 0, self.world.apply(0, *batch)

    async def call(self, method, request):
        reply = self.service.handlers[method](SimpleNamespace(peer=self.peer), request, b"")
        return await reply if inspect.isawaitable(reply) else reply

    async def lead(self, replies=None):
        """Become the leader; `replies` has what the voters that are up answer to the collection."""
        replies = dict.fromkeys(VOTERS, NOTHING) if replies is None else replies

        async def fetch(node, _request):
            await trio.lowlevel.checkpoint()
            if node not in replies:
                raise Unavailable("down")
            return replies[node]

        self.group.is_leader = True
        self.log.nursery.start_soon(self.replayer.run, fetch)
        await trio.sleep(0.5)

    def keep(self, *kept):
        for record in kept:
            self.group.journals.add(record, self.peer.name)

    def kept(self):
        return list(self.group.journals.by_serial().values())

    def size(self):
        return read.attr(self.world.kvs[0], self.ino).size


def run(test):
    async def main(log):
        await test(Node(log))
        log.nursery.cancel_scope.cancel()

    logs.run(main)


# --- acknowledging


@pytest.mark.parametrize("leads", [False, True])
def test_a_record_is_durable_when_it_is_acknowledged(leads):
    async def test(node):
        if leads:
            await node.lead()
        ack = await node.call(META_JOURNAL, replace(node.records[0], at=100))
        assert ack == RecordKept(term=TERM, voters=VOTERS if leads else ())
        assert list(logs.after_power_loss(node.log.disk).journals.values()) == node.kept() != []

    run(test)


def test_the_records_of_a_lone_writer_are_durable_too():
    async def test(node):
        for record in node.records:
            await node.call(META_JOURNAL, record)
        assert list(logs.after_power_loss(node.log.disk).journals.values()) == node.records

    run(test)


@pytest.mark.parametrize("blocks", [False, True])
def test_a_record_whose_write_loses_the_last_copy_of_the_mirror_is_not_acknowledged(blocks):
    async def test(node):
        loses_mirror(node, after=1)
        node.service._write = lambda _ino: blocks or node.log.writer.submit()
        with pytest.raises(Unavailable, match="no copy"):
            await node.call(META_JOURNAL, node.records[0])

    run(test)


def sent(**fields):
    return lambda node: node.records.insert(0, replace(node.records[0], **fields))


def of_another_session(node):
    sent(journal=replace(node.records[0].journal, session=SESSION + 1))(node)


def with_extents(count):
    def change(node):
        extents = tuple(inline(n, 1, n) for n in range(count))
        sent(commit=replace(node.records[0].commit, extents=extents))(node)

    return change


def setting(path, value):
    def change(node):
        *parents, name = path.split(".")
        for parent in parents:
            node = getattr(node, parent)
        setattr(node, name, value)

    return change


def loses_mirror(node, *, after):
    node.service._require_mirror = mock.Mock(side_effect=[*[None] * after, Unavailable("no copy")])


BOTH, LEADER, FOLLOWER = (False, True), (True,), (False,)
CONDITIONS = {
    "no replica": (BOTH, Unavailable, setting("host.groups", {})),
    "paused": (BOTH, Unavailable, setting("group.paused", True)),
    "doubtful": (BOTH, Unavailable, setting("group.doubtful", True)),
    "old level": (BOTH, Unavailable, setting("group.level", levels.JOURNALS - 1)),
    "ahead of the leader": (LEADER, Unavailable, sent(at=101)),
    "ahead of a spare": (FOLLOWER, None, sent(at=100 + SPARE_ENTRIES)),
    "far ahead": (BOTH, Unavailable, sent(at=101 + SPARE_ENTRIES)),
    "first level": (BOTH, None, setting("group.level", levels.JOURNALS)),
    "no mirror": (BOTH, Unavailable, lambda node: loses_mirror(node, after=0)),
    "negative number": (BOTH, Malformed, sent(number=-1)),
    "many extents": (BOTH, None, with_extents(EXTENTS_MAX)),
    "too many extents": (BOTH, Malformed, with_extents(EXTENTS_MAX + 1)),
    "foreign session": (BOTH, Refused, setting("belongs", False)),
    "unknown session": (BOTH, CfsError, of_another_session),
    "another name": (BOTH, Refused, setting("peer.name", "other")),
    "another volume": (BOTH, FsError, setting("peer.scope", Scope(3))),
    "frozen": (LEADER, Unavailable, setting("leader.freezer.epoch", 1)),
    "deposed": (LEADER, Unavailable, setting("group.term", TERM + 1)),
    "voters change": (LEADER, Unavailable, setting("group.machine.config_settled", False)),
    "committed": (LEADER, Unavailable, lambda n: commit(n.world, n.ino, inline(0, 1, 1))),
    "key retired": (LEADER, Unavailable, lambda n: n.world.one(0, commands.RetireKeys(below=2))),
    "secondary": (LEADER, Unavailable, lambda n: n.world.one(0, commands.Follow())),
}


@pytest.mark.parametrize("leads", BOTH)
def test_a_record_is_refused_unless_a_replay_would_find_and_apply_it(leads):
    async def test(node):
        if leads:
            await node.lead()
            assert node.replayer.admits(node.records[0])
        change(node)
        with pytest.raises(error) if error else nullcontext():
            await node.call(META_JOURNAL, node.records[0])
        assert bool(node.kept()) == (error is None), name

    for name, (roles, error, change) in CONDITIONS.items():  # noqa: B007
        if leads in roles:
            run(test)


def test_a_member_takes_only_its_share_and_ended_journals_make_space(monkeypatch):
    async def test(node):
        first, second, third = node.records
        size = len(journal_records._encode(first))
        monkeypatch.setattr(journal_records, "MEMBER_BYTES_MAX", size)
        monkeypatch.setattr(journal_records, "BYTES_MAX", 2 * size)
        for record, member, fits in ((first, "a", 1), (second, "a", 0), (second, "b", 1)):
            with nullcontext() if fits else pytest.raises(Unavailable):
                node.group.journals.add(record, member)
        with pytest.raises(Unavailable):
            node.group.journals.add(third, "c")
        commit(node.world, node.ino, inline(0, 1, 1))
        node.group.journals.add(third, "a")
        assert node.kept() == [third]

    run(test)


# --- dropping


def test_a_record_is_dropped_only_when_the_state_shows_that_its_journal_has_ended():
    async def test(node):
        ended = node.records[0]
        commit(node.world, node.ino, inline(0, 1, 1))
        (still_open,) = records(node.world, node.ino, inline(0, 1, 2))
        not_begun = replace(ended, at=node.world.index + 1)
        node.keep(replace(ended, at=node.world.index), still_open, not_begun)
        node.log.nursery.start_soon(node.service.run, None)
        await trio.sleep(1)
        await node.log.writer.written()
        logged = logs.after_power_loss(node.log.disk).journals
        assert node.kept() == list(logged.values()) == [still_open, not_begun]

    run(test)


def evict(node, meanwhile):
    """Make the next read wait for the disk, and set a flag of the replica during that wait."""
    state = node.group.state

    async def seek():
        await trio.sleep(0.01)
        state.get = node.world.kvs[0].get
        setattr(node.group, meanwhile, True)

    state.get = mock.Mock(side_effect=NotCached(seek))


@pytest.mark.parametrize("meanwhile", ["paused", "removed"])
def test_a_sweep_drops_nothing_if_its_replica_leaves_during_a_wait_for_the_disk(meanwhile):
    async def test(node):
        node.keep(node.records[0])
        commit(node.world, node.ino, inline(0, 1, 1))
        evict(node, meanwhile)
        node.log.nursery.start_soon(node.service.run, None)
        await trio.sleep(2)
        assert getattr(node.group, meanwhile)
        assert node.kept() == [node.records[0]]

    run(test)


def test_a_replay_fails_if_its_replica_is_removed_during_a_wait_for_the_disk():
    async def test(node):
        await node.lead()
        node.keep(node.records[0])
        evict(node, "removed")
        with pytest.raises(Unavailable, match="removed"):
            async with node.replayer.replayed():
                pass

    run(test)


def test_a_replica_stays_doubtful_until_it_has_caught_up_and_the_leader_has_replayed():
    async def test(node):
        leaders, group = mock.AsyncMock(), node.group
        leaders.call.side_effect = Unavailable("no leader")
        node.log.nursery.start_soon(node.service.run, leaders)
        for group.doubtful, group.machine.doubtful, group.paused, group.has_journals, asks in (
            (False, False, False, True, False),
            (True, True, False, True, False),
            (True, False, True, True, False),
            (True, False, False, False, False),
            (True, False, False, True, True),
        ):
            await trio.sleep(1)
            assert (leaders.call.called, group.end_doubt.called) == (asks, False)
        leaders.call.side_effect = None
        await trio.sleep(1)
        assert group.end_doubt.called

    run(test)


# --- collecting and replaying


def test_a_collection_is_answered_in_its_term_once_the_log_is_durable():
    async def test(node):
        with pytest.raises(Unavailable):
            await node.call(META_COLLECT, Collect(group=logs.GROUP, term=TERM + 1))
        node.keep(*node.records)
        reply = await node.call(META_COLLECT, Collect(group=logs.GROUP, term=TERM))
        logged = logs.after_power_loss(node.log.disk).journals
        assert list(reply.records) == list(logged.values()) == node.records

    run(test)


@pytest.mark.parametrize(
    ("doubtful", "suffices"),
    [((False,), False), ((False, True), False), ((False, False), True), ((True,) * 3, True)],
)
def test_a_new_leader_waits_for_a_majority_that_has_lost_nothing_or_for_all(doubtful, suffices):
    async def test(node):
        replies = {n: replace(NOTHING, doubtful=lost) for n, lost in enumerate(doubtful, 1)}
        replies[1] = replace(replies[1], records=tuple(node.records))
        await node.lead(replies)
        assert node.size() == 30 * suffices
        if not suffices:
            assert not node.replayer.admits(node.records[0])
            with pytest.raises(Unavailable):
                await node.call(META_REPLAY, ReplayAll(shard=0, term=TERM))
            replies[3] = NOTHING
        await node.call(META_REPLAY, ReplayAll(shard=0, term=TERM))
        assert node.size() == 30

    run(test)


def test_a_collection_begins_again_if_the_voters_change():
    async def test(node):
        await node.lead({1: Collected(records=tuple(node.records), doubtful=False)})
        node.group.config = Config(voters=(1,))
        await trio.sleep(COLLECT_S)
        assert node.size() == 30

    run(test)


def test_only_the_current_leader_replays_for_a_recovering_replica():
    async def test(node):
        await node.lead()
        node.keep(*node.records)
        for term, barrier, node.group.term in (
            (TERM + 1, None, TERM),
            (TERM, Unavailable("deposed"), TERM),
            (TERM, None, TERM + 1),
        ):
            node.group.read_barrier.side_effect = barrier
            with pytest.raises(Unavailable):
                await node.call(META_REPLAY, ReplayAll(shard=0, term=term))
        assert node.size() == 0

    run(test)


def test_a_replay_blocks_the_records_of_its_journals_until_its_command_is_applied():
    async def test(node):
        (other,) = records(node.world, file(node.world, b"other"), inline(0, 10, 1))
        await node.lead()
        node.keep(node.records[0], other)
        async with node.replayer.replayed(Selection(SESSION, frozenset({node.ino}))):
            (later,) = records(node.world, node.ino, inline(0, 10, 2))
            assert node.size() == 10
            assert (node.replayer.admits(later), node.replayer.admits(other)) == (False, True)
        assert node.replayer.admits(later)
        async with node.replayer.replayed(Selection(SESSION + 1)):
            assert node.replayer.admits(other)

    run(test)


def test_a_command_whose_outcome_is_unknown_blocks_records_until_a_later_one_is_applied():
    async def test(node):
        await node.lead()
        with pytest.raises(Unavailable):
            async with node.replayer.replayed():
                raise Unavailable("the proposal may still be applied")
        while not node.replayer.admits(node.records[0]):  # noqa: ASYNC110 - virtual time
            await trio.sleep(POLL_S / 4)
        await trio.sleep(2 * POLL_S)
        assert node.proposed == [()]

    run(test)


def test_a_failed_replay_keeps_the_command_from_being_proposed():
    async def test(node):
        await node.lead()
        node.keep(*node.records)
        node.world.apply = lambda *_: [Failed(error=Unavailable("locked").to_wire())]
        with pytest.raises(Unavailable):
            async with node.replayer.replayed():
                pytest.fail("the journal is still open")

    run(test)


def test_a_journal_that_its_client_leaves_open_is_replayed_at_the_second_poll():
    async def test(node):
        await node.lead()
        node.keep(*node.records)
        for size in (0, 30):
            await trio.sleep(POLL_S)
            assert node.size() == size

    run(test)


def releasing(*inos, session=SESSION):
    ops = tuple(Release(inos=some) for some in inos)
    return commands.ClientOps(session=session, first_seq=1, acked=1, ops=ops)


def test_the_commands_that_can_end_a_journal():
    create = Create(parent=1, name=b"f", mode=REG, uid=0, gid=0)
    expiry = commands.ExpireSession(session=SESSION)
    for batch, selection in (
        ([replace(releasing(), ops=(create,))], None),
        ([releasing((3,), (4,))], Selection(SESSION, frozenset({3, 4}))),
        ([releasing((3,), ())], Selection(SESSION)),
        ([releasing((3,)), expiry], Selection(SESSION)),
        ([releasing((3,), session=SESSION + 1), expiry], EVERY_JOURNAL),
        ([commands.RevokeLocks(session=SESSION, ino=3)], Selection(SESSION)),
        ([commands.RetireKeys(below=2)], EVERY_JOURNAL),
    ):
        assert ended_by(batch) == selection


def test_a_replay_is_built_only_from_the_start_of_an_open_journal_and_fits_an_entry(monkeypatch):
    world = World()
    kv, ino = world.kvs[0], file(world)
    three = records(world, ino, *(inline(10 * n, 10, n) for n in range(3)))
    assert journal.replays(kv, three[1:]) == []
    size = len(journal_records._encode(three[0].commit))
    monkeypatch.setattr(journal, "REPLAY_BYTES_MAX", 2 * size)
    assert [len(replay.commits) for replay in journal.replays(kv, three)] == [2]
    world.op(Unlink(parent=1, name=b"f"))
    world.one(0, commands.Reclaim(ino=ino, budget=100))
    assert journal.replays(kv, three) == []
    assert not journal.takes_records(kv, three[0].journal)


# --- queue journals


def queue_record(node):
    """Replace the shard by one whose client has queued operations; return their first record."""
    node.queue = queue = QueuedChanges()
    node.world, node.records, node.orphans = queue.world, list(queue.records), []
    node.group.state = State(queue.world)
    node.group.journals = Records(node.group.state, node.log.writer, {})
    node.leader.replayer = node.replayer = Replayer(node.group, node.propose, node.orphans.append)
    node.peer.name = read.session(queue.kv, queue.records[0].journal.session).name
    return queue.records[0]


def test_a_queue_record_is_refused_below_its_level():
    async def test(node):
        record, node.group.level = queue_record(node), levels.DIRECTORY_JOURNALS - 1
        with pytest.raises(Unavailable, match="takes no queue journal"):
            await node.call(META_JOURNAL, record)

    run(test)


def test_the_replay_of_a_queue_waits_for_a_transaction_reports_orphans_and_spends_the_records():
    async def test(node):
        record = queue_record(node)
        await node.lead()
        node.keep(*node.records)
        node.queue.lock_file()
        with pytest.raises(Unavailable, match="waits for a transaction"):
            async with node.replayer.replayed():
                pytest.fail("an operation is still to be applied")
        node.world.one(0, commands.TxnFinish(txid=LOCK_ID, commit=False))
        async with node.replayer.replayed():
            assert node.orphans == [node.queue.new]
        node.group.journals.sweep()
        assert journal.is_open(node.queue.kv, record.journal)
        assert node.kept() == []

    run(test)


def test_a_queue_journal_takes_records_only_while_it_is_open_and_holds_no_file_data():
    world = World()
    (of_file,) = records(world, file(world), inline(0, 10, 0))
    queue = QueuedChanges()
    name = queue.records[0].journal
    assert journal.takes_records(queue.kv, name)
    assert not journal.takes_records(queue.kv, replace(name, opened=name.opened + 1))
    assert journal.replays(queue.kv, [replace(of_file, journal=name)]) == []
    only_queues = Selection(only_queues=True)
    assert (only_queues.covers(name), only_queues.covers(of_file.journal)) == (True, False)


# --- resting


async def rest_conditions(node):
    """Return the functions that say whether the replayer and the service may rest."""
    with (
        mock.patch.object(replayer, "run_periodically", mock.AsyncMock()) as replaying,
        mock.patch.object(service, "run_periodically", mock.AsyncMock()) as sweeping,
    ):
        await node.lead()
        await node.service.run(None)
    return replaying.call_args.kwargs["rests"], sweeping.call_args.kwargs["rests"]


def test_a_record_wakes_the_workers_and_keeps_them_from_resting():
    async def test(node):
        (activity := Activity()).adopt()
        conditions = await rest_conditions(node)
        assert [rests() for rests in conditions] == [True, True]
        await node.call(META_JOURNAL, node.records[0])
        assert ([rests() for rests in conditions], activity.count) == ([False, False], 1)

    run(test)


def test_an_abandoned_command_and_a_doubt_keep_their_workers_from_resting():
    async def test(node):
        (activity := Activity()).adopt()
        conditions, node.group.doubtful = await rest_conditions(node), True
        with pytest.raises(Unavailable):
            async with node.replayer.replayed():
                raise Unavailable("the proposal may still be applied")
        assert ([rests() for rests in conditions], activity.count) == ([False, False], 1)

    run(test)
