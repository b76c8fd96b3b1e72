"""A shard with a delegated directory, and three queued changes of it as journal records."""

from __future__ import annotations

from cfs.core.api.journal import JournalId, JournalRecord, Operations
from cfs.core.api.meta import Create, Lease, Rename, ReserveInos
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, entries, read
from tests.model.shard_world import DIR, REG, SESSION, World

LOCK_ID = bytes(16)


def create(parent, name, kind=REG, **fields):
    mode, lease = kind | 0o755, int(Lease.WRITE)
    return Create(parent=parent, name=name, mode=mode, uid=0, gid=0, lease=lease, **fields)


class QueuedChanges:
    """Creates `new`, renames `file` over it, and creates another `file`."""

    def __init__(self):
        world = self.world = World()
        self.kv = world.kvs[0]
        top = self.directory = world.op(create(ROOT_INO, b"top", DIR))[0].ino
        file = self.file = world.op(create(top, b"file"))[0].ino
        new = self.new = world.ops(ReserveInos(count=2))[0].ino
        self.ops = (
            create(top, b"new", ino=new),
            Rename(parent=top, name=b"file", new_parent=top, new_name=b"new"),
            create(top, b"file", ino=new + 1),
        )
        self._prefixes = [(file, None, 0), (file, new, 1), (None, file, 3), (new + 1, file, 4)]
        self._version = read.attr(self.kv, top).data_version
        session = read.session(self.kv, SESSION)
        self.first = session.applied + 1
        self.journal = JournalId.of_queue(SESSION, session.opened_hlc, 0, self.first)
        self.records = [self.record(number, op) for number, op in enumerate(self.ops)]

    def record(self, number, *ops):
        body = Operations(first_seq=self.first + number, revocations=0, ops=ops)
        return JournalRecord(journal=self.journal, number=number, at=0, commit=body)

    def request(self, count):
        """Return the client's own request for the first operations."""
        first, ops = self.first, self.ops[:count]
        return commands.ClientOps(
            session=SESSION, first_seq=first, acked=first, ops=ops, chained=True
        )

    def lock_file(self):
        """Let a transaction that recalls no lease hold up the rename."""
        steps = (commands.Relink(ino=self.file),)
        self.world.one(0, commands.TxnPrepare(txid=LOCK_ID, coordinator=1, steps=steps))

    def applied_count(self, world=None):
        """Return how many operations have taken effect; they must be a prefix, each once."""
        kv = (world or self.world).kvs[0]
        slots = (entries.find(kv, self.directory, name) for name in (b"file", b"new"))
        changes = read.attr(kv, self.directory).data_version - self._version
        found = (*(slot and slot.ino for slot in slots), changes)
        assert found in self._prefixes, "the directory shows no prefix of the operations"
        return self._prefixes.index(found)
