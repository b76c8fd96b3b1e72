"""A restore undoes a shard's stale reads, and never lets a later change reach another file."""

import stat
from types import SimpleNamespace

import pytest

from cfs.core import levels
from cfs.core.api.meta import Create, ReserveInos, SetAttr
from cfs.core.ids import ROOT_GROUP, ROOT_INO, SiteId
from cfs.core.meta import keys, read
from cfs.core.meta.commands import InitShard, OpenSession
from cfs.core.meta.shard import Shard
from cfs.core.raft.message import EntryKind, LogEntry
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.snapshot import check_digest
from cfs.fs.meta.state.state import State
from cfs.fs.node.meta_mirror import may_reuse_numbers
from tests.model.shard_world import SESSION, World, check
from tests.sim.mirror.machine import CONFIG, GROUP, SLOT, Machine, _position


class Node(World):
    """A real shard on the simulated machine. It caches nothing, and flushes every entry."""

    def __init__(self):
        super().__init__(count=0)
        self.machine = Machine()
        self.shards, self.kvs = [SimpleNamespace(apply=self._apply)], [None]
        self.apply(0, InitShard(root=True), OpenSession(session=SESSION, name="test"))

    def _apply(self, _kv, index, data):
        entry = LogEntry(index=index, term=1, kind=EntryKind.COMMAND, data=data)
        self.machine.log.write([Record(Kind.ENTRIES, GROUP, (entry,))])
        state = State(self.machine.mirror.store)
        self.kvs = [group := state.groups.get(GROUP) or state.create(GROUP, CONFIG)]
        group.raise_level(levels.newest())
        results = Shard(0, 0).apply(transaction := group.transaction(), index, data)
        transaction.commit()
        group.advance(index, 1)
        state.begin_flush()
        state.commit_flush()
        self.machine.log.write([Record(Kind.MARK, GROUP, _position(index))])
        return results

    def create(self, name, ino=0):
        create = Create(parent=ROOT_INO, name=name, mode=stat.S_IFREG, uid=1, gid=1, ino=ino)
        return self.op(create)[0].ino

    def restore(self):
        choice = self.machine.restore(accept_loss=True, machine=Shard(0, 0))
        check_digest(self.machine.store, GROUP)
        self.kvs = [State(self.machine.store).groups[GROUP]]
        return choice

    def attributes(self, name):
        return read.attr(self.kvs[0], read.lookup(self.kvs[0], ROOT_INO, name).ino)


@pytest.fixture
def node():
    node = Node()
    node.machine.tend()
    return node


def test_a_change_from_a_stale_inode_keeps_the_change_that_the_disk_has_forgotten(node):
    ino = node.create(b"file")
    stale = node.machine.store.get(key := SLOT + keys.inode(ino))
    node.op(SetAttr(ino=ino, uid=7))
    node.machine.store.put(key, stale)
    assert node.op(SetAttr(ino=ino, mode=0o600))[0].uid == 1
    for number in range(40):
        node.create(b"later %d" % number)
    assert node.restore().redo
    found = node.attributes(b"file")
    assert (found.uid, found.mode) == (7, stat.S_IFREG | 0o600)
    assert node.attributes(b"later 39")
    check(node)


@pytest.mark.parametrize("is_reserved", [False, True])
def test_a_name_that_a_stale_page_has_hidden_costs_no_inode_and_confuses_none(node, is_reserved):
    first = node.create(b"twice")
    reserved = node.ops(ReserveInos(count=1))[0].ino
    node.machine.store.delete(SLOT + keys.entries(ROOT_INO, keys.name_hash(b"twice")))
    owners = {b"twice": 10, b"next": 11, b"last": 12}
    inodes = [node.create(name, reserved * (is_reserved and name == b"twice")) for name in owners]
    for ino, uid in zip(inodes, owners.values(), strict=True):
        node.op(SetAttr(ino=ino, uid=uid))
    assert node.restore().redo
    assert {name: node.attributes(name).uid for name in owners} == owners
    assert read.attr(node.kvs[0], first).uid == 1


def test_records_that_were_stale_when_the_copy_was_filled_are_restored_as_they_are(monkeypatch):
    node = Node()
    ino = node.create(b"file")
    stale = node.machine.store.get(key := SLOT + keys.inode(ino))
    node.op(SetAttr(ino=ino, uid=7))
    node.machine.store.put(key, stale)
    with monkeypatch.context() as unchecked:  # as release 1.2.0 copied them
        unchecked.setattr("cfs.fs.meta.mirror.replay.Replay._check_state", lambda *_: ())
        unchecked.setattr("cfs.fs.meta.mirror.replay.Replay._check_log", lambda *_: ())
        node.machine.tend()
    _, choice = node.machine.choose(accept_loss=True)
    assert (choice.redo, "has damage from its source" in choice.doubts[0]) == ([], True)


def test_a_stale_counter_of_inodes_is_noticed_without_reading_the_shard(node):
    store = node.machine.store
    stale = store.get(SLOT + keys.STATE)
    node.create(b"file")
    assert may_reuse_numbers(store, ROOT_GROUP, SiteId(0))
    assert not may_reuse_numbers(store, GROUP, SiteId(0))
    store.put(SLOT + keys.STATE, stale)
    assert may_reuse_numbers(store, GROUP, SiteId(0))
