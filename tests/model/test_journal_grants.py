"""Every order of a replica's steps while the engine stores a journal's records, within a bound.

The records, the log writer and the log are the product's; the engine is its twin. In every state,
a power failure keeps all that was acknowledged, and a replay has missed no acknowledged record.
"""

from collections import Counter, deque
from types import SimpleNamespace

import msgspec
import pytest
import trio
from msgspec.structs import replace

from cfs.core.api.journal import RecordKept
from cfs.core.errors import Corrupt
from cfs.core.ids import ALL_VOLUMES
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.meta.journal.records import Records
from cfs.fs.meta.log import wal
from cfs.fs.meta.log.granted import Terms
from cfs.fs.meta.log.log_writer import LogWriter
from tests.sim import grant_bugs
from tests.sim.journal_store import MemoryStore
from tests.system.cluster import full
from tests.unit.fs.meta.test_log_durability import GROUP, term
from tests.unit.fs.meta.test_wal import SYNCED

BOUNDS = {
    "send": full(4, 3),
    "vote": 1,
    "sweep": full(1, 0),
    "replay": 1,
    "mirror": 1,
    "fail_sync": 1,
    "renew": full(1, 0),
}
"""How often each step may be taken. The ends of writes have no bound of their own."""


class Replica:
    """Each public method but the last three is a step."""

    def __init__(self, history):
        self.disk, self.store = MemoryDirectory(), MemoryStore()
        self.log = wal.Wal(self.disk)
        self.log.write([term(0)])
        self.writer = LogWriter(self.log, self._done, inline=self)
        self.writer.start(SimpleNamespace(start_soon=lambda *_: None))
        self.writer.store = self.store
        self.records = Records(SimpleNamespace(group=GROUP, applied=0), self.writer, {})
        self.writes, self.batches, self.votes = {}, {}, {}
        self.replayed, self.has_stopped, self.mirrored_after = None, False, None
        self.taken = Counter()
        for step in history:
            getattr(self, step)()
            self.taken[step] += step in BOUNDS

    def send(self):
        record = replace(SYNCED, number=self.taken["send"])
        if write := self.store.begin("uri", msgspec.msgpack.encode(record)):
            self.writes[record.number] = write
        elif self.replayed is None:
            self.records.add(record, "member")
            terms = Terms(ALL_VOLUMES, record.at)
            self.records.grant(record, "member", "uri", terms, RecordKept(term=1))
            self.batches[record.number] = self.writer._filling
            self.writer.submit()

    def vote(self):
        self.writer.add(term(len(self.votes) + 1))
        self.votes[len(self.votes) + 1] = self.writer._filling
        self.writer.submit()

    def sweep(self):
        self.records.sweep()

    def replay(self):
        self.replayed = frozenset(r.number for r in self.records.by_serial().values())

    def mirror(self):
        with pytest.raises(StopIteration):
            self.writer.keep_tail().send(None)
        self.mirrored_after = len(self.writes)

    def fail_sync(self):
        self.disk.fail_sync()

    def renew(self):
        try:
            self.writer._renew(self.writer._filling.records, [])
        except wal.LogFailed:
            self.has_stopped = True

    def end_write(self):
        self.store.finish(self.store.writing)

    def end_batch(self):
        self.writer._commit_inline()
        self.writer._ended(self.writer._inline_error)

    def steps(self):
        steps = {step: self.taken[step] < bound for step, bound in BOUNDS.items()}
        steps["mirror"] &= not self.store.writing
        steps["renew"] &= not self.writer.has_records
        steps |= {"end_write": self.store.writing, "end_batch": self.writer._in_flight}
        return [step for step, is_possible in steps.items() if is_possible and not self.has_stopped]

    def state(self):
        store, writer = self.store, self.writer
        parts = (
            sorted((+self.taken).items()),
            [(name, hash(bytes(c.now)), len(c.pending)) for name, c in self.disk._names.items()],
            (store.grants, store.may_write, store.writing and store.writing.body, store._errno),
            (writer._in_flight and writer._in_flight.records, writer._filling.records),
            (writer._inline_batch is None, self.log._borrower is None, self.disk._fail_sync),
            (list(self.records._entries), self.records._serial, self.replayed, self.has_stopped),
            (self._acknowledged(), self.mirrored_after, len(self.writes)),
        )
        return repr(parts)

    def violation(self):
        """Cut the power, and describe what is wrong."""
        acknowledged = self._acknowledged()
        if self.replayed is not None and acknowledged - self.replayed:
            return "the replay has missed a record"
        if self.mirrored_after not in (None, len(self.writes)):
            return "the mirror has missed a record"
        self.disk._fail_sync = False
        self.disk.crash()
        try:
            found = wal.Wal(self.disk).replayed[GROUP]
        except Corrupt:
            return "the log has lost a batch"
        voted = max((number for number, batch in self.votes.items() if batch.durable), default=0)
        lost = acknowledged - {record.number for record in found.journals.values()}
        return "the log has lost a batch" if lost or found.state.term < voted else None

    def _acknowledged(self):
        in_python = {number for number, batch in self.batches.items() if batch.durable}
        return in_python | {number for number, write in self.writes.items() if write.reply}

    def _done(self, _saves, error):
        self.has_stopped |= error is not None
        self.writer.submit()


async def explore():
    """Return the shortest history with a violation, or None."""
    seen, pending, most_writes = set(), deque([()]), 0
    while pending:
        replica = Replica(history := pending.popleft())
        if (state := replica.state()) not in seen:
            seen.add(state)
            pending += [(*history, step) for step in replica.steps()]
            most_writes = max(most_writes, len(replica.writes))
            if violation := replica.violation():
                return f"{violation}: {history}"
    print(len(seen), "states")
    assert most_writes > 1
    return None


@pytest.fixture(autouse=True)
def _zeroes_for_two_records(monkeypatch):
    monkeypatch.setattr(wal, "PADDING", bytes(180))


def test_no_acknowledged_record_is_lost():
    assert trio.run(explore) is None


@pytest.mark.acceptance
@pytest.mark.parametrize("step", ["sweep", "renew"])
def test_a_rare_step_loses_no_acknowledged_record(monkeypatch, step):
    monkeypatch.setitem(BOUNDS, step, 1)
    assert trio.run(explore) is None


def tail_not_reclaimed():
    def reclaim(self):
        if self._borrower is not None:
            self._borrower.reclaim()
        self._borrower = None

    wal.Wal._reclaim = reclaim


def tail_not_recalled():
    MemoryStore.recall = lambda _self: True


@pytest.mark.parametrize(
    ("bug", "owner", "name", "finding"),
    [
        (grant_bugs.granted_records_unread, Records, "end_grants", "the replay"),
        (grant_bugs.granted_record_in_flight, MemoryStore, "revoke", "the replay"),
        (grant_bugs.granted_record_unsynced, MemoryStore, "_sync", "the log"),
        (tail_not_reclaimed, wal.Wal, "_reclaim", "the log"),
        (tail_not_recalled, MemoryStore, "recall", "the mirror"),
    ],
)
def test_a_deliberate_bug_is_found(monkeypatch, bug, owner, name, finding):
    monkeypatch.setattr(owner, name, getattr(owner, name))  # restores it afterwards
    bug()
    assert trio.run(explore).startswith(finding)
