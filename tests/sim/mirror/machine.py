"""One machine with a system disk and data disks in memory, and a small metadata node on it.

The node has one Raft group. A change is acknowledged when its entry is in the log, and is later
applied to the store. The log, the mirror and the choice of a restore are the product's. Everything
runs in one thread, and `cut_at` ends the power at any call to a disk.
"""

import errno
import random
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from cfs.core import levels
from cfs.core.errors import Corrupt
from cfs.core.kv import MemoryStore
from cfs.core.mirror.machine import Device
from cfs.core.raft.message import Config, EntryKind, LogEntry, SnapshotMeta
from cfs.fs.disk.memory import MemoryDirectory, MemoryStateFile
from cfs.fs.membership.directory import NEXT_KEY, SAVED_KEY
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.mirror import history
from cfs.fs.meta.mirror.copies import DataDisk
from cfs.fs.meta.mirror.copy_format import MOVED, Owner
from cfs.fs.meta.mirror.driver import Mirror, Need
from cfs.fs.meta.mirror.survey import MasterKey, Members
from cfs.fs.meta.state.group_record import (
    GroupRecord,
    decode_group,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
)
from cfs.fs.meta.state.snapshot import check_digest
from cfs.fs.meta.state.transaction import Transaction
from cfs.fs.recovery.mirror_choice import Chooser
from cfs.fs.recovery.mirror_restore import write_log_and_state
from cfs.fs.store.identity import Identity

OWNER = Owner(b"c" * 16, 1)
GROUP, SLOT = 1, pack_slot(0)
CONFIG = Config(voters=(1,))
SEGMENT_BYTES = 1500
TENDS_MAX = 20_000
TALLY = b"tally"
"""The key of a record that depends on its earlier value, and so on all changes."""


class PowerCut(BaseException):
    """Ends the node in the middle of any call."""


class Tally:
    """The state machine: each change gets a key of its own, and sets or deletes a shared one."""

    def apply(self, kv, index, command):
        kv.put(b"c%06d" % index, command)
        shared = b"shared%d" % (command[0] % 5)
        kv.put(shared, command) if command[1] % 3 else kv.delete(shared)
        kv.put(TALLY, b"%d" % (int(kv.get(TALLY) or 0) + command[2] + 1))


class Disk(MemoryDirectory):
    """A directory of the machine; as a data disk it implements `MirrorDirectory`."""

    def __init__(self, machine, name):
        super().__init__()
        self.disk, self.name = Path("/srv", name), name
        self.is_mounted = True
        self.hardware = Device(frozenset({name}), is_ssd=False, size_bytes=1 << 40)
        self._machine = machine

    def touch(self):
        self._machine.touch()
        if not self.is_mounted:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")
        super().touch()

    def identity(self):
        if not self.is_mounted:
            return None
        self.touch()
        return Identity(format=1, cluster_id=OWNER.cluster_id.hex(), node_id=2, disk_id=self.name)

    def device(self):
        return self.hardware

    def contents(self):
        """Return the files except notes and keys, without touching the disk or its mount."""
        others = (MOVED, ".escrow")
        return {n: bytes(c.now) for n, c in self._names.items() if not n.endswith(others)}


class Store(MemoryStore):
    """A durable state store whose `flipped` keys fail their checksum until they are written."""

    def __init__(self, machine, pairs=(), flipped=()):
        super().__init__()
        super().write(pairs, sync=True)
        self.flipped = set(flipped)
        self._machine = machine

    def get(self, key):
        if key in self.flipped:
            raise Corrupt(f"the value of key {key.hex()} fails its checksum", key=key)
        return super().get(key)

    def scan(self, start, end, *, reverse=False):
        return ((key, self.get(key)) for key, _ in super().scan(start, end, reverse=reverse))

    def write(self, changes, *, sync):
        self._machine.touch()
        super().write(changes := list(changes), sync=sync)
        self.flipped -= {key for key, _ in changes}

    def revert(self, pairs):
        """Take earlier contents in place, as when the file is overwritten under its node."""
        gone = dict.fromkeys(self.contents().keys() - pairs.keys())
        super().write((gone | pairs).items(), sync=True)

    def view(self):
        return self

    def is_low(self):
        return False

    def contents(self):
        return dict(self._pairs)


class Snapshot(NamedTuple):
    """An image of the system disk."""

    log: object
    pairs: dict
    flipped: frozenset
    key: MasterKey
    listed: dict | None


class Machine:
    """The disks and the node. It is also the mirror's `Home`, its clock and its entropy."""

    path = Path("/var/lib/cfs/meta")
    drives = frozenset({"system"})

    def __init__(self, seed=0, disks="abc", level=None):
        self.random = random.Random(seed)
        self.level = level or levels.newest()
        self.now_s = 1_800_000_000
        self.cut_at = 0
        self.wanted, self.used_bytes = 2, 1 << 30
        self.processes = Members(known={1}, children=())
        self.disks = {name: Disk(self, name) for name in disks}
        self.key = MasterKey(self.random_bytes(32), self.now_s)
        self.keys, self.saved_keys = [self.key.key], [self.key.key]
        self.mirror = None
        self.acknowledged = []
        """Each acknowledged change, and whether a restore must have it or doubt."""
        self.format_system()
        self.list_all()
        Wal(self.system).write([Record(Kind.RESET, GROUP, _position(0))])
        self.start()

    # --- ports

    def time_ns(self):
        return self.now_s * 10**9

    def random_bytes(self, count):
        return self.random.randbytes(count)

    def touch(self):
        self.cut_at -= 1
        if self.cut_at == 0:
            raise PowerCut

    def list_disks(self):
        return self.listed

    def open_disk(self, _path, disk_id):
        return DataDisk(self.disks[disk_id], disk_id, self, inline=True)

    def members(self):
        return self.processes

    def master_key(self):
        return self.key

    def files(self):
        if runs := self.system.contents().get(history.FILE_NAME):
            self._files = {history.FILE_NAME: runs}
        return self._files | self.key_files

    def damage(self):
        return []

    # --- the node

    @property
    def need(self):
        return Need(self.wanted, self.used_bytes, self.level)

    def start(self, *, rebuilt=False):
        """Start the node. Raises Corrupt, MustRestore."""
        self.now_s += self.random.choice((0, 2, 2, 100))
        self._files, self.mirror = {}, None
        if self.is_removed:
            raise Corrupt("the directory holds no node")
        mirror = Mirror(
            self,
            OWNER,
            log=self.system,
            store=self.store,
            clock=self,
            entropy=self,
            is_rebuilt=rebuilt,
        )
        list(self.store.scan(b"", b"\xff" * 9))  # as after an unclean shutdown
        self.log = mirror.open_log(
            partial(Wal, segment_bytes=SEGMENT_BYTES, doubt_short_tails=False)
        )
        replayed = self.log.replayed.get(GROUP)
        self.applied = self._record().applied
        if replayed is None or replayed.snapshot.index > self.applied:
            raise Corrupt("the log and the state do not belong together")
        self.pending = [entry.data for entry in replayed.entries if entry.index > self.applied]
        if replayed.snapshot.index + len(replayed.entries) < self.applied:
            self.log.write([Record(Kind.RESET, GROUP, _position(self.applied))])
        mirror.resume(self.need)
        self.mirror = mirror

    def stop(self, chance=None):
        """Cut the power. With `chance`, some unsynced writes survive, whole or torn."""
        self.mirror, self.cut_at = None, 0
        for disk in (self.system, *self.disks.values()):
            disk.crash(chance)

    def restart(self):
        self.stop()
        self.start()

    def write(self, count=1):
        """Log changes without applying them, and acknowledge them if the mirror allows that."""
        for _ in range(count):
            change, index = self.random_bytes(12), self.applied + len(self.pending) + 1
            entry = LogEntry(index=index, term=1, kind=EntryKind.COMMAND, data=change)
            self.log.write([Record(Kind.ENTRIES, GROUP, (entry,))])
            self.pending.append(change)
            if not self.mirror.must_wait:
                self.acknowledged.append((change, self._is_protected()))

    def flush(self):
        """Apply the changes to the store."""
        digest = int.from_bytes(self._record().digest, "little")
        transaction = Transaction(SimpleNamespace(get=lambda key: self.store.get(SLOT + key)))
        for index, change in enumerate(self.pending, self.applied + 1):
            Tally().apply(transaction, index, change)
        for key, value in (changes := transaction.changes).items():
            old = self.store.get(SLOT + key)
            digest += (record_hash(key, value) if value else 0) - (
                record_hash(key, old) if old else 0
            )
        applied = self.applied + len(self.pending)
        record = GroupRecord(1, 0, applied, 1, CONFIG, (digest % (1 << 128)).to_bytes(16, "little"))
        writes = [(SLOT + key, value) for key, value in changes.items()]
        self.mirror.store.write([*writes, (meta_key(GROUP), encode_group(record))], sync=True)
        self.applied, self.pending = applied, []
        self.log.write([Record(Kind.MARK, GROUP, _position(applied))])

    def work(self, rounds=1):
        for _ in range(rounds):
            self.write(2)
            self.flush()

    def tend(self):
        """Let the mirror finish its work, including the deletions that follow it."""
        idle = 0
        for _ in range(TENDS_MAX):
            idle = 0 if self.mirror.tend(self.need) else idle + 1
            if idle == 2:
                return
        raise AssertionError("the mirror never comes to rest")

    def scrub(self):
        """Do what a scrub does on a node, and return the damage that it has found."""
        damage = [self.log.damage()]
        try:
            check_digest(self.store, GROUP)
        except Corrupt as error:
            damage.append(str(error))
        if any(damage):
            with suppress(Corrupt):
                list(self.mirror.repair())
        list(self.mirror.scrub())
        return list(filter(None, [*damage, *self.mirror.damaged_copies()]))

    def problems(self):
        return self.mirror.problems(self.need)

    def _is_protected(self):
        """A node knows the disks of its copies while they are listed, and records them."""
        is_listed = self.listed is not None and len(self.listed) == len(self.disks)
        is_recorded = self.level >= levels.MIRROR_HOLDERS and is_listed and self.wanted
        return bool(self.mirror.complete or is_recorded)

    def _record(self):
        data = self.store.get(meta_key(GROUP))
        return decode_group(data) if data else GroupRecord(1, 0, 0, 1, CONFIG, b"")

    # --- the operator

    def list_all(self):
        self.listed = {n: str(disk.disk) for n, disk in self.disks.items() if not disk.is_missing}

    def replace_key(self, *, saves=True):
        self.now_s += 2
        self.keys.append(key := self.random_bytes(32))
        self.key_files[NEXT_KEY] = key
        self.mirror.send_files(self.need)
        self.key = MasterKey(self.key_files.pop(NEXT_KEY), self.now_s)
        if saves:
            self.save_key()

    def save_key(self):
        self.saved_keys.append(self.key.key)
        self.key_files[SAVED_KEY] = history.digest_of(self.key.key).encode()

    def snapshot(self):
        store, listed = self.store, self.listed and dict(self.listed)
        image = self.system.image()
        return Snapshot(image, store.contents(), frozenset(store.flipped), self.key, listed)

    def revert(self, snapshot):
        self.stop()
        self.system.revert(snapshot.log)
        self.store = Store(self, snapshot.pairs.items(), snapshot.flipped)
        self.key, self.listed = snapshot.key, snapshot.listed and dict(snapshot.listed)
        self.is_removed, self.key_files = not snapshot.log.files, {}

    def remove_directory(self):
        """Remove the directories of all nodes. A running one keeps its open files."""
        for name in self.system.contents():
            self.system.remove(name)
        self.system.sync()
        self.listed, self.is_removed = None, True

    def format_system(self):
        self.system, self.store = Disk(self, "system"), Store(self)
        self.history = MemoryStateFile(self.system, history.FILE_NAME)
        self.listed, self.is_removed, self.key_files = None, False, {}

    def choose(self, disks=None, *, lost=(), accept_loss=False, key=None):
        """Return the chooser of a restore from some disks, and its choice. Changes nothing."""
        chooser = Chooser(
            [self.disks[name] for name in disks or self.disks],
            key or self.saved_keys[-1],
            lost_disks=[self.disks[name].disk for name in lost],
            accept_loss=accept_loss,
        )
        return chooser, chooser.choose(chooser.main_process(None))

    def restore(self, disks=None, *, machine=None, **options):
        """Replace the system disk. The data disks are listed again only by `list_all`."""
        self.stop()
        chooser, choice = self.choose(disks, **options)
        self.format_system()
        self.is_removed = True
        write_log_and_state(choice.replay, self.system, self.store)
        for redo in choice.redo:
            redo.run(self.store, machine or Tally())
        self.key_files = dict(choice.replay.files.files)
        if runs := self.key_files.pop(history.FILE_NAME, None):
            self.system.write_whole(history.FILE_NAME, runs)
        self.now_s += 2
        self.key = MasterKey(choice.master_key, self.now_s)
        chooser.settle(choice, choice.master_key)
        self.is_removed = False
        return choice

    def copies(self):
        """Return the suffixes of the files on each data disk."""
        return {n: sorted(Path(f).suffix for f in d.contents()) for n, d in self.disks.items()}


def _position(index):
    return SnapshotMeta(index=index, term=1, config=CONFIG)
