"""A real shard state machine and a backup repository, both in memory."""

from __future__ import annotations

import functools
import itertools
import random
from types import SimpleNamespace

import trio

from cfs.core import levels
from cfs.core.api import backup as api
from cfs.core.api.meta import Extent, ExtentKind, SetAttr, SetXattr, Unlink
from cfs.core.api.snapshots import LOCAL
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.core.kv import prefix_end
from cfs.core.meta import snapshot_records
from cfs.core.meta.commands import DropLocalSnapshot, Reclaim, TakeLocalSnapshot
from cfs.fs.backup import manifest, packs
from cfs.fs.backup.contents import Contents
from cfs.fs.backup.store import Store
from cfs.fs.backup.verify import Verifier
from cfs.fs.backup.writer import Options, Writer
from cfs.fs.bucket.port import Listed
from tests.model.shard_world import World
from tests.unit.core.meta.test_meta_files import commit, file, segment

KEYRING = {"master": manifest.derive_key(bytes(32))}
VOLUME_KEYS = {1: b"v" * 32}
CIPHER = ChunkCipher(VOLUME_KEYS, 1)


def in_trio(test):
    @functools.wraps(test)
    def run(**arguments):
        trio.run(functools.partial(test, **arguments))

    return run


class MemoryObjects:
    """Objects that must never be overwritten. After `changes_left` changes, all others fail."""

    location = "memory"

    def __init__(self):
        self.data = {}
        self.changes_left = float("inf")
        self.locked = False

    def _change(self):
        self.changes_left -= 1
        if self.changes_left < 0:
            raise Unavailable("the bucket is gone")

    def put(self, name, data):
        self._change()
        assert name not in self.data
        self.data[name] = data

    def create(self, name, data):
        if name not in self.data:
            self.put(name, data)
        return self.data[name]

    def get(self, name, verify=None):
        return self.get_range(name, 0, 1 << 30, verify)

    def get_range(self, name, offset, length, verify=None):
        if name not in self.data:
            raise NotFound(name)
        data = self.data[name][offset : offset + length]
        if verify and not verify(data):
            raise Corrupt(name)
        return data

    def size(self, name):
        return len(self.data[name]) if name in self.data else None

    def list_all(self, folder):
        return (Listed(n, len(v), 0) for n, v in sorted(self.data.items()) if n.startswith(folder))

    def delete(self, names):
        if self.locked:
            raise Refused("locked")
        self._change()
        for name in names:
            self.data.pop(name, None)


class InlineStore(Store):
    """A store without threads, so that no write outlives the backup that was interrupted."""

    before_request = None

    async def _run(self, function, *arguments):
        if self.before_request is not None:
            await self.before_request()
        return function(*arguments)


class Rig:
    """Stands in for `Cluster` and its fragments, and remembers what each snapshot contained."""

    def __init__(self, seed=0, shards=1):
        self.rng = random.Random(seed)
        self.world = World(shards)
        self.objects = MemoryObjects()
        self.store = InlineStore(self.objects)
        self.fragments = self
        self.segments, self.files, self.snapshots, self.expected = {}, {}, {}, {}
        self.records_read = self.damaged_ms = 0
        self.newest, self.damaged, self.restored = 0, {}, False
        self.clock = itertools.count(1)
        self.before_read = lambda: None

    def create(self):
        name = b"file-%d" % next(self.clock)
        self.files[name] = file(self.world, name)
        return self.files[name]

    def write(self, ino, offset=0, *, inline=False):
        chunk = CIPHER.encrypt(self.rng.randbytes(100))
        where = {"kind": ExtentKind.INLINE, "inline": chunk.blob}
        if not inline:
            self.segments[name := segment(next(self.clock))] = chunk.blob
            where = {"kind": ExtentKind.CHUNK, "segment": name, "data": 1, "segment_length": 4096}
        extent = Extent(
            offset=offset,
            length=100,
            chunk_id=chunk.chunk_id,
            raw=100,
            key_version=1,
            stored=len(chunk.blob),
            **where,
        )
        commit(self.world, ino, extent)
        return extent

    def churn(self, steps):
        rng = self.rng
        for _ in range(steps):
            action = rng.randrange(7) if self.files else 0
            if action < 2:
                self.write(self.create(), inline=bool(action))
                continue
            name, ino = rng.choice(sorted(self.files.items()))
            if action == 2:
                self.write(ino, rng.randrange(300), inline=rng.random() < 0.5)
            elif action == 3:
                self.world.op(SetAttr(ino=ino, size=rng.randrange(300)))
            elif action == 4:
                key = b"user." + b"a" * rng.randint(1, 3)
                self.world.op(SetXattr(ino=ino, name=key, value=rng.randbytes(4)))
            elif action == 5:
                commit(self.world, self.create(), self.write(ino))
            else:
                self.world.op(Unlink(parent=1, name=name))
                self.world.one(0, Reclaim(ino=self.files.pop(name), budget=100))

    def drop_snapshots(self, keep=""):
        for name in sorted(self.snapshots.keys() - {keep}):
            epoch = self.snapshots.pop(name)
            for shard in range(len(self.world.kvs)):
                command = DropLocalSnapshot(epoch=epoch, after=b"")
                while after := self.world.one(shard, command).after:
                    command = DropLocalSnapshot(epoch=epoch, after=after)

    async def back_up(self, **options):
        headers = await Writer(self, self.store, api.Target("memory"), Options(**options)).run()
        return headers[-1]

    async def assert_intact(self):
        """Check that every backup verifies, and holds exactly what its snapshot held."""
        verifier = Verifier(self.store, KEYRING)
        for number in await manifest.numbers(self.store):
            assert await verifier.damage(number) == []
            contents = Contents(self.store, await manifest.read(self.store, number, KEYRING))
            records = await contents.tree.page(b"", packs.PACK, 1 << 20)
            assert _logical(records) == self.expected[contents.manifest.body.snapshot]
            assert contents.manifest.header.inodes == sum(key[2:3] == b"i" for key, _ in records)
            extents = [e for record in records for e in packs.extents_of(*record) if e.chunk_id]
            chunks = await contents.chunks(extents, lambda e, b: packs.authentic(CIPHER, e, b))
            assert chunks.keys() == {extent.chunk_id for extent in extents}

    # --- the cluster

    def knowledge(self):
        return api.Expected(newest=self.newest, damaged=dict(self.damaged), restored=self.restored)

    def map(self):
        count = len(self.world.kvs)
        return SimpleNamespace(
            name="rig", cluster_id=b"rig", site=0, shard_count=count, level=levels.newest()
        )

    async def read(self, source, at, length):
        self.before_read()
        if source.segment_id not in self.segments:
            raise NotFound("no such segment")
        return self.segments[source.segment_id][at : at + length]

    async def alternatives(self, _source, _at, length):
        yield lambda: bytes(length)

    async def call(self, _group, _method, request):
        page = snapshot_records.read_page(self.world.kvs[request.shard], request)
        self.records_read += len(page.records)
        return page

    async def call_root(self, _method, request):
        match request:
            case api.GetBackupKeys():
                return api.BackupKeys(
                    master="master",
                    manifest_keys=KEYRING,
                    volume_keys=VOLUME_KEYS,
                    expected=self.knowledge(),
                )
            case api.BeginBackup(base=base):
                self.drop_snapshots(base)
                now, kvs = next(self.clock), self.world.kvs
                self.snapshots[name := str(now)] = LOCAL + now
                for shard in range(len(kvs)):
                    self.world.one(shard, TakeLocalSnapshot(epoch=LOCAL + now))
                live = (
                    r
                    for kv in kvs
                    for kind in snapshot_records.KINDS
                    for r in kv.scan(kind, prefix_end(kind))
                )
                self.expected[name] = _logical((packs.tree_key(k), v) for k, v in live)
                return api.BackupPoint(
                    snapshot=name, taken_ms=now, settings=api.FileSystemSettings()
                )
            case api.ReportBackup(completed=api.Completed(snapshot=name, number=number)):
                self.newest = number
                self.drop_snapshots(name)
            case api.ReportBackup(damaged=True):
                self.damaged_ms = next(self.clock)
            case api.ReportBackup(findings=findings, cleared=cleared):
                self.damaged = {
                    n: f for n, f in self.damaged.items() if n not in cleared
                } | findings
        return api.TargetState(snapshots=dict(self.snapshots), damaged_ms=self.damaged_ms, now_ms=0)


def _logical(records):
    """Reduce extents to the fields that do not depend on where their data is stored."""
    return {
        key: [(e.offset, e.length, e.skip, e.chunk_id) for e in packs.extents_of(key, value)]
        or value
        for key, value in records
    }
