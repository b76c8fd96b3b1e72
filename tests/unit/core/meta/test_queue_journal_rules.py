"""The replay of a queue journal applies a prefix once, and only under the session's leases."""

import errno

import msgspec
import pytest
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.journal import OPERATIONS_MAX, JournalId, JournalRecord, Operations
from cfs.core.api.meta import Acquire, Commit, Link, SetAttr, Unlink
from cfs.core.api.volumes import DEFAULT_SCOPE, DIRECTORY, Scope
from cfs.core.errors import Malformed, Unavailable, from_wire
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, journal, queue_journal, read
from tests.model.queued_changes import LOCK_ID, QueuedChanges, create
from tests.model.shard_world import DIR, SESSION, check


def replay(queue, *records):
    return [queue.world.one(0, one) for one in journal.replays(queue.kv, records or queue.records)]


def test_golden_bytes():
    name = JournalId.of_queue(7, 8, 1, 9)
    body = Operations(first_seq=10, revocations=2, ops=(Unlink(parent=3, name=b"n"),))
    record = JournalRecord(journal=name, number=1, at=5, commit=body)
    batch = commands.Batch(1, (commands.ReplayQueue(journal=name, operations=body),))
    stored = bytes.fromhex(
        "94940708cf000080000000000009010594aa6f7065726174696f6e730a029199a6756e6c"
        "696e6b03c4016e0000c0c2c40000"
    )
    entry = bytes.fromhex(
        "92019193ac7265706c61795f7175657565940708cf00008000000000000994aa6f706572"
        "6174696f6e730a029196a6756e6c696e6b03c4016e0000c0"
    )
    assert (msgspec.msgpack.encode(record), commands.encode_batch(batch)) == (stored, entry)
    assert msgspec.msgpack.decode(stored, type=JournalRecord) == record
    assert commands.decode_batch(entry) == batch
    assert levels.needed(batch) == levels.DIRECTORY_JOURNALS


def test_records_replay_up_to_a_gap_and_the_client_gets_their_replies():
    queue = QueuedChanges()
    first, second, third = queue.records
    assert not replay(queue, second, third)
    replay(queue, third, first, first)
    assert queue.applied_count() == 1
    assert replay(queue, third, second)[0].orphans == (queue.new,)
    assert not any(result.error for result in queue.world.one(0, queue.request(3)))
    assert queue.applied_count() == 3
    assert all(journal.is_spent(queue.kv, record) for record in queue.records)
    check(queue.world)


def test_a_replay_waits_for_a_transaction():
    queue = QueuedChanges()
    queue.lock_file()
    assert (replay(queue)[0].is_blocked, queue.applied_count()) == (True, 1)
    queue.world.one(0, commands.TxnFinish(txid=LOCK_ID, commit=False))
    assert (replay(queue)[0].is_blocked, queue.applied_count()) == (False, 3)


def test_a_replay_fits_one_log_entry():
    queue = QueuedChanges()
    records = [(record.journal, record.commit) for record in queue.records]
    size = len(msgspec.msgpack.encode(records[0][1]))
    (command,) = queue_journal.replays(queue.kv, records, size)
    assert command.operations.ops == queue.ops[:1]


@pytest.mark.parametrize(
    "build",
    [
        lambda q: create(q.file + 100, b"x"),
        lambda _: create(-1, b"x"),
        lambda _: create(ROOT_INO, DIRECTORY, DIR),
        lambda q: create(q.directory, b"x", DIR, volume=3),
        lambda q: create(q.directory, b"x", request_id=bytes(16)),
        lambda q: Link(parent=q.directory, name=b"x", ino=q.file),
        lambda q: Unlink(parent=q.directory, name=b"file"),
        lambda q: SetAttr(ino=q.directory, mode=0),
        lambda q: Acquire(ino=q.file),
    ],
)
def test_a_replay_stops_at_an_operation_that_the_leases_do_not_cover(build):
    queue = QueuedChanges()
    grant = replace(queue.request(0), first_seq=queue.first + 9, ops=(Acquire(ino=ROOT_INO),))
    queue.world.apply(0, grant, commands.DropLeases(session=SESSION, inos=(queue.file,)))
    record = queue.record(0, build(queue), queue.ops[0])
    assert not replay(queue, record)[0].is_blocked
    assert from_wire(read.answer(queue.kv, SESSION, queue.first).error).errno == errno.ESTALE
    assert queue.applied_count() == 0
    assert not replay(queue, record)


def test_replicas_refuse_invalid_records_tenants_and_older_levels():
    queue = QueuedChanges()
    (op, *_), level = queue.ops, levels.DIRECTORY_JOURNALS
    good = queue.record(OPERATIONS_MAX - 1, op)
    journal.check(good)
    journal.check_sender(good, DEFAULT_SCOPE, level)
    of_shard = JournalId.of_queue(SESSION, 1, 1, 1)
    for bad in (
        queue.record(OPERATIONS_MAX - 1, op, op),
        queue.record(-1, op),
        queue.record(0),
        replace(good, journal=replace(good.journal, ino=queue.file)),
        replace(good, journal=of_shard, commit=Commit(ino=of_shard.ino, extents=())),
    ):
        with pytest.raises(Malformed):
            journal.check(bad)
    for sender in ((DEFAULT_SCOPE, level - 1), (Scope(1, tenant=True), level)):
        with pytest.raises(Unavailable):
            journal.check_sender(good, *sender)
