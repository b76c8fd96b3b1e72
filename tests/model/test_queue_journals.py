"""Visits every order of events in the life of one queue journal, with up to one election.

The shard, the rules for records and replays, the choice of commands that need a replay, and the
quorum are the product's. The network, Raft and the client's lane are a model. A record can arrive
at any later time, or never, and the client can stop at any point.
"""

from __future__ import annotations

import copy
import functools
from typing import NamedTuple

import pytest

from cfs.core.api.journal import RecordKept
from cfs.core.api.meta import Release
from cfs.core.api.quota import USER, Domain
from cfs.core.meta import commands, journal, queue_journal, read, sessions
from cfs.core.meta.quota_commands import Cap
from cfs.fs.client.buffers.journal import majority
from cfs.fs.meta.journal import replayer
from tests.model.queued_changes import LOCK_ID, QueuedChanges
from tests.model.shard_world import SESSION
from tests.system.cluster import full

NODES = (0, 1, 2)
RECORDS = full(3, 2)
THREATS = ("revoke", "park", "expire", "quota", "revival")


class State(NamedTuple):
    shard: tuple
    """The key of the shard's contents in `Explorer.worlds`."""
    kept: frozenset = frozenset()
    """The pairs of a node and the number of a record that it has."""
    acks: frozenset = frozenset()
    """The replies to the client's current record."""
    durable: int = 0
    is_closed: bool = False
    leader: int = 0
    fenced: frozenset = frozenset()
    """The nodes in the second term. Node 0 acts as the leader until it is among them."""
    stale: tuple = ()
    """The records that node 0 admitted when it was deposed, and so still admits."""
    is_collected: bool = True
    proposals: tuple = ()
    """The commands that the leader applies before it takes another record."""
    has_threatened: bool = False


class Explorer:
    def __init__(self, threat):
        self.queue = queue = QueuedChanges()
        self.records = queue.records[:RECORDS]
        beyond = queue.first + len(queue.ops)
        self.acknowledgement = commands.ClientOps(
            session=SESSION, first_seq=beyond, acked=beyond, ops=(Release(inos=()),)
        )
        self.threat = {
            "revoke": commands.RevokeLeases(session=SESSION, inos=(queue.directory,)),
            "park": commands.ParkSession(session=SESSION, since_ns=1, pins=()),
            "expire": commands.ExpireSession(session=SESSION),
            "quota": commands.SetCaps(
                caps=(Cap(domain=Domain(USER, 0), inodes=0),), term=1, version=1
            ),
            "revival": self.acknowledgement,
        }[threat]
        self.worlds = {}
        for name in ("applied", "admits", "is_live", "replays"):
            setattr(self, name, functools.cache(getattr(self, name)))
        queue.lock_file()
        self.start = State(self.key_of(queue.world))

    def key_of(self, world):
        """Identify a shard by all but its times; the first item counts the applied operations."""
        kv, queue = world.kvs[0], self.queue
        answers = (read.answer(kv, SESSION, queue.first + n) for n in range(RECORDS))
        session, totals = read.session(kv, SESSION), read.totals(kv)
        key = (
            queue.applied_count(world),
            tuple(answer and answer.error is None for answer in answers),
            (session.open, session.acked, session.applied, session.revocations),
            (totals.limits, totals.locks),
        )
        self.worlds.setdefault(key, world)
        return key

    def kv(self, shard):
        return self.worlds[shard].kvs[0]

    def applied(self, shard, command):
        """Return the shard after a command, and whether the leader must repeat that."""
        world = copy.deepcopy(self.worlds[shard])
        (result,) = world.apply(0, command)
        return self.key_of(world), getattr(result, "is_blocked", False)

    def admits(self, shard, number):
        kv, record = self.kv(shard), self.records[number]
        return journal.takes_records(kv, record.journal) and journal.is_replayable(kv, record)

    def admitted(self, state):
        is_ready = state.is_collected and not state.proposals
        return tuple(n for n in range(RECORDS) if is_ready and self.admits(state.shard, n))

    def is_live(self, shard, number):
        return not journal.is_spent(self.kv(shard), self.records[number])

    def replays(self, shard, kept, *nodes):
        records = [self.records[number] for node, number in kept if node in nodes]
        return tuple(journal.replays(self.kv(shard), records))

    def of_replicas(self, state):
        for node in NODES:
            term = int(node in state.fenced)
            leads = node == (state.leader if term else 0)
            admitted = self.admitted(state) if node == state.leader else state.stale
            for number in range(min(RECORDS, state.durable + 1)):
                if leads and number not in admitted:
                    continue
                after = state._replace(kept=state.kept | {(node, number)})
                if number == state.durable and not state.is_closed:
                    if node in dict(state.acks):
                        continue
                    reply = RecordKept(term=term, voters=NODES if leads else ())
                    after = after._replace(acks=state.acks | {(node, reply)})
                yield after
        yield state._replace(
            kept=frozenset(k for k in state.kept if self.is_live(state.shard, k[1]))
        )

    def of_client(self, state):
        if majority(dict(state.acks)):
            yield state._replace(durable=state.durable + 1, acks=frozenset())
        closed = state._replace(is_closed=True, acks=frozenset())
        for count in range(1, RECORDS + 1):  # a request may be split
            yield closed._replace(shard=self.applied(state.shard, self.queue.request(count))[0])
        if all(state.shard[1][: state.durable]):  # the others may be cancelled
            yield closed._replace(shard=self.applied(state.shard, self.acknowledgement)[0])

    def of_leader(self, state):
        unlock = commands.TxnFinish(txid=LOCK_ID, commit=False)
        yield state._replace(shard=self.applied(state.shard, unlock)[0])
        if not state.fenced:  # nodes 1 and 2 are alike so far
            for voter in (0, 2):
                fenced = frozenset({1, voter})
                yield state._replace(
                    leader=1,
                    fenced=fenced,
                    stale=self.admitted(state),
                    is_collected=False,
                    proposals=(),
                )
        if state.proposals:
            command, *rest = state.proposals
            shard, is_blocked = self.applied(state.shard, command)
            yield state._replace(
                shard=shard,
                proposals=state.proposals if is_blocked else tuple(rest),
                has_threatened=state.has_threatened or command == self.threat,
            )
        elif not state.is_collected:
            for voter in (0, 2):
                found = self.replays(state.shard, state.kept, 1, voter)
                fenced = state.fenced | {voter}
                yield state._replace(fenced=fenced, is_collected=True, proposals=found)
        else:
            own = self.replays(state.shard, state.kept, state.leader)
            yield state._replace(proposals=own)  # by age, or for a snapshot
            if not state.has_threatened:
                ended = replayer.ended_by([self.threat])
                first = own if ended and ended.covers(self.queue.journal) else ()
                yield state._replace(proposals=(*first, self.threat))

    def check(self, state):
        count, answers, *_ = state.shard
        assert False not in answers[: state.durable], "a synced operation was refused"
        if count < state.durable:
            assert not state.has_threatened, "a synced operation was overtaken"
            for pair in ((0, 1), (0, 2), (1, 2)):
                found = self.replays(state.shard, state.kept, *pair)
                stops = (one.operations.first_seq + len(one.operations.ops) for one in found)
                reached = max(stops, default=0) - self.queue.first
                assert reached >= state.durable, "a majority cannot replay a synced operation"

    def explore(self):
        seen, waiting = {self.start}, [self.start]
        while waiting:
            state = waiting.pop()
            self.check(state)
            for step in (self.of_replicas, self.of_client, self.of_leader):
                new = [after for after in dict.fromkeys(step(state)) if after not in seen]
                seen.update(new)
                waiting += new
        return seen


@pytest.mark.slow
@pytest.mark.parametrize("threat", THREATS)
def test_synced_operations_apply_once_and_in_order(threat):
    states = Explorer(threat).explore()
    print(len(states), "states")
    replayed = (s for s in states if s.has_threatened and s.fenced and not s.is_closed)
    assert any(state.durable == RECORDS for state in replayed)


def ends_with_its_first_reply(kv, name, _body):
    return sessions.is_open(kv, name.session, name.first_seq)


@pytest.mark.parametrize(
    ("threat", "owner", "name", "bug", "finding"),
    [
        ("expire", replayer, "ended_by", lambda _batch: None, "overtaken"),
        ("quota", queue_journal, "has_quotas", lambda _kv: False, "overtaken|refused"),
        ("revoke", queue_journal, "is_open", lambda *_: True, "overtaken|refused"),
        ("revival", queue_journal, "is_live", ends_with_its_first_reply, "cannot replay"),
    ],
)
def test_deliberate_bugs_are_found(monkeypatch, threat, owner, name, bug, finding):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=finding):
        Explorer(threat).explore()
