"""Backups equal their snapshots, whatever is changed, interrupted, damaged or pruned."""

import calendar
import contextlib
import json
import os
import random
from pathlib import Path

import pytest

from cfs.core import formats
from cfs.core.api.backup import LoadRecords, Target
from cfs.core.api.meta import SetAttr
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Corrupt, Malformed, Refused, Unavailable
from cfs.core.kv import prefix_end
from cfs.core.levels import Newer
from cfs.core.meta import keys, loading, snapshot_records
from cfs.core.meta.commands import BeginLoad, EndLoad, Relocate, Unload
from cfs.fs.backup import manifest, retention, tree, writer
from cfs.fs.backup.contents import Contents
from cfs.fs.backup.directory import LocalObjects
from cfs.fs.backup.prune import prune
from cfs.fs.backup.store import Damaged, Store
from cfs.fs.backup.verify import Verifier
from cfs.fs.root.backups.catalog import Destination, Schedule
from cfs.fs.root.backups.scheduler import is_due
from tests.model.shard_world import World, check
from tests.unit.core.meta.test_meta_files import commit, file, segment
from tests.unit.core.meta.test_meta_transactions import remote_directory
from tests.unit.fs.backup.rig import KEYRING, Rig, in_trio
from tests.unit.seeds import rare


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(tree, "NODE_BYTES", 600)
    monkeypatch.setattr(writer, "BATCH_RECORDS", 10)
    monkeypatch.setattr(snapshot_records, "RECORDS_MAX", 3)


def stored(rig, folder):
    return {row.name for row in rig.objects.list_all(folder)}


@in_trio
async def test_the_tree_behaves_like_a_sorted_map():
    rng, store, model, root = random.Random(1), Rig().store, {}, b""
    for _ in range(30):
        sizes = rng.choice(((0,), (0, 5), (5, 90, 900)))
        changes = {rng.randbytes(1): rng.randbytes(rng.choice(sizes)) for _ in range(120)}
        version = tree.Tree(store, root)
        await version.update(changes, 1)
        model, root = {k: v for k, v in (model | changes).items() if v}, version.root
        start, end = sorted((rng.randbytes(1), rng.randbytes(1)))
        scanned = [record async for page in version.pages(start, end, 7) for record in page]
        assert scanned == sorted(record for record in model.items() if start <= record[0] < end)
        assert await version.get(bytes([byte]) for byte in range(256)) == model


@pytest.mark.parametrize("seed", [*range(3), *rare(*range(3, 60))])
@in_trio
async def test_backups_survive_interruptions_prunes_and_lost_snapshots(seed):
    rig = Rig(seed)
    rng = random.Random(seed)
    await rig.back_up()
    for _ in range(14):
        rig.churn(rng.randrange(12))
        if rng.random() < 0.2:
            rig.drop_snapshots(rng.choice(["", *rig.snapshots]))
        rig.objects.changes_left = rng.choice((rng.randrange(30), 10_000))
        with contextlib.suppress(Unavailable):
            await rig.back_up(full=rng.random() < 0.1)
        rig.objects.changes_left = rng.choice((rng.randrange(9), 10_000))
        with contextlib.suppress(Unavailable):
            await prune(rig.store, KEYRING, {"last": rng.randint(1, 3)})
        await rig.assert_intact()
    rig.objects.changes_left = 10_000
    header = await rig.back_up()
    await prune(rig.store, KEYRING, {"last": 1})
    await rig.assert_intact()
    assert sum(row.size for row in rig.objects.list_all("packs")) == header.data_bytes
    assert not stored(rig, "progress")


@in_trio
async def test_a_backup_costs_what_changed():
    rig = Rig()
    extents = [rig.write(rig.create()) for _ in range(100)]
    await rig.back_up()
    data, rig.records_read = stored(rig, "packs"), 0
    commit(rig.world, rig.create(), extents[7])  # a clone
    assert (await rig.back_up()).changed_records == rig.records_read == 4
    assert stored(rig, "packs") == data
    rig.drop_snapshots()
    assert (await rig.back_up()).added_bytes < 30_000  # only checkpoints
    assert stored(rig, "packs") == data
    for ino in rig.files.values():
        rig.world.op(SetAttr(ino=ino, size=0))
    rig.drop_snapshots()
    assert (await rig.back_up()).data_bytes == 0
    await rig.assert_intact()


@in_trio
async def test_data_that_compaction_moves_meanwhile_is_found():
    rig = Rig()
    extent = rig.write(rig.create())

    def compact():
        rig.before_read = lambda: None
        rig.segments = {segment(99): rig.segments[extent.segment]}
        ref = ChunkRef(
            chunk_id=extent.chunk_id,
            segment=segment(99),
            data=1,
            parity=0,
            segment_length=4096,
            at=0,
            stored=extent.stored,
            raw=extent.raw,
            key_version=1,
        )
        rig.world.one(0, Relocate(segment=extent.segment, refs=(ref,)))

    rig.before_read = compact
    await rig.back_up()
    await rig.assert_intact()


@in_trio
async def test_corrupt_data_is_reported_and_copied_once_it_is_repaired():
    rig = Rig()
    await rig.back_up()
    extent = rig.write(rig.create())
    intact, rig.segments = rig.segments, {extent.segment: bytes(extent.stored)}
    assert (await rig.back_up()).unreadable_extents == 1
    assert (await prune(rig.store, KEYRING, {"last": 1})).kept == [1, 2]
    rig.segments = intact
    assert (await rig.back_up()).unreadable_extents == 0
    await prune(rig.store, KEYRING, {"last": 1})
    await rig.assert_intact()


@in_trio
async def test_verify_names_any_missing_or_modified_object():
    rig = Rig()
    rig.churn(12)
    await rig.back_up()
    await prune(rig.store, KEYRING, {})
    intact = rig.objects.data
    for name in intact.keys() - {"backup-owner"}:
        others = {other: data for other, data in intact.items() if other != name}
        flipped = intact[name][:-1] + bytes([intact[name][-1] ^ 1])
        for rig.objects.data in (others, others | {name: flipped}):
            assert await Verifier(rig.store, KEYRING).damage(1) == [name]


@in_trio
async def test_damage_stops_prune_and_the_next_backup_starts_afresh():
    rig = Rig()
    rig.churn(5)
    await rig.back_up()
    rig.objects.delete(stored(rig, "trees"))
    await rig.back_up()
    before = dict(rig.objects.data)
    with pytest.raises(Damaged, match="--remove 1"):
        await prune(rig.store, KEYRING, {})
    with pytest.raises(Refused, match="newest"):
        await prune(rig.store, KEYRING, {}, remove=[2])
    assert (await prune(rig.store, KEYRING, {}, remove=[1], dry_run=True)).deleted_bytes
    assert rig.objects.data == before
    await prune(rig.store, KEYRING, {}, remove=[1])
    await rig.assert_intact()


@in_trio
async def test_backups_that_cannot_be_deleted_stay_complete():
    rig = Rig()
    rig.objects.locked = True
    for _ in range(2):
        rig.churn(12)
        await rig.back_up()
    assert (await prune(rig.store, KEYRING, {"last": 1})).locked == [1]
    await rig.assert_intact()


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [(b'"format":1', b'"format":2', Newer), (b'"taken_ms":', b'"taken_ms":9', Damaged)],
)
@in_trio
async def test_newer_and_edited_manifests_are_not_pruned(old, new, error):
    rig, name = Rig(), manifest.manifest_name(1)
    await rig.back_up()
    rig.objects.data[name] = formats.with_check(rig.objects.data[name][:-4].replace(old, new, 1))
    with pytest.raises(error):
        await prune(rig.store, KEYRING, {"last": 1})


@in_trio
async def test_a_repository_of_format_1_stays_readable(tmp_path):
    store = Store(LocalObjects(tmp_path))
    await store.claim(b"rig")
    for name, data in json.loads(Path(__file__).with_name("format1.json").read_text()).items():
        await store.put(name, bytes.fromhex(data))
    assert await Verifier(store, KEYRING).damage(1) == []
    contents = Contents(store, await manifest.read(store, 1, KEYRING))
    [extents] = [page async for page in contents.extents(*await contents.resolve("/file-1"))]
    chunks = await contents.chunks(
        extents, lambda e, blob: contents.cipher.decrypt(e.chunk_id, e.key_version, e.raw, blob)
    )
    assert list(chunks.values()) == [random.Random(0).randbytes(100)]
    with pytest.raises(Refused, match="another cluster"):
        await store.claim(b"other")


def test_a_symbolic_link_cannot_redirect_writes_or_deletions(tmp_path):
    objects, outside = LocalObjects(tmp_path / "backups"), tmp_path / "outside"
    objects.create("backup-owner", b"rig")
    objects.put("packs/00/kept", b"data")
    (tmp_path / "backups" / "packs").rename(outside)
    (tmp_path / "backups" / "packs").symlink_to(outside)
    with pytest.raises(Refused):
        objects.put("packs/00/new", b"data")
    with pytest.raises(Refused):
        objects.delete(["packs/00/kept"])
    assert [path.name for path in outside.glob("*/*")] == ["kept"]


def test_only_regular_files_are_read(tmp_path):
    objects = LocalObjects(tmp_path)
    objects.put("file", b"data")
    (tmp_path / "link").symlink_to("file")
    os.mkfifo(tmp_path / "fifo")
    assert objects.get("file") == b"data"
    for name in ("link", "fifo"):
        with pytest.raises(Corrupt, match="not a regular file"):
            objects.get(name)


def test_retention_keeps_the_newest_backup_of_each_period():
    times = [(1, 5, 0), (1, 31, 0), (2, 1, 0), (2, 27, 0), (3, 1, 0), (3, 2, 0), (3, 2, 9)]
    headers = [
        manifest.Header(
            number=number,
            cluster="",
            cluster_id="",
            site=0,
            shards=1,
            level=4,
            full_ms=0,
            taken_ms=1000 * calendar.timegm((2026, *time, 0, 0)),
        )
        for number, time in enumerate(times, 1)
    ]
    assert retention.retained(headers, {"daily": 2, "monthly": 12}) == {2, 4, 5, 7}
    assert retention.retained(headers, {"last": 2, "yearly": 3}) == {6, 7}


@pytest.mark.parametrize(
    ("newest_s", "started_s", "now_s", "due"),
    [(10, 5, 3599, False), (10, 3590, 3601, True), (10, 3601, 3700, False), (10, 3601, 4300, True)],
)
def test_a_schedule_backs_up_once_an_interval_and_retries_slowly(newest_s, started_s, now_s, due):
    schedule = Schedule(
        every_s=3600, keep={}, full_every_s=0, rate=0, account=None, started_ms=1000 * started_s
    )
    known = Destination(
        target=Target("/"), added_ms=0, newest_ms=1000 * newest_s, schedule=schedule
    )
    assert is_due(known, 1000 * now_s) == due


def test_a_backup_from_the_future_neither_stops_the_schedule_nor_counts_as_fresh():
    now_ms, ahead_ms = 10**12, 2 * 10**12
    schedule = Schedule(
        every_s=60, keep={}, full_every_s=0, rate=0, account=None, started_ms=ahead_ms
    )
    known = Destination(
        target=Target("/"),
        added_ms=1,
        taken_ms=ahead_ms,
        newest_ms=ahead_ms,
        damaged_ms=ahead_ms,
        schedule=schedule,
    )
    assert (is_due(known, now_ms), known.is_stale(now_ms)) == (True, True)
    known.taken_ms = known.newest_ms = now_ms
    assert (is_due(known, now_ms), known.is_stale(now_ms)) == (False, False)


def test_records_that_are_loaded_twice_count_once():
    rig, world = Rig(), World()
    for _ in range(5):
        rig.write(rig.create(), 50)
    source = rig.world.kvs[0]
    records = (r for kind in snapshot_records.KINDS for r in source.scan(kind, prefix_end(kind)))
    load = LoadRecords(shard=0, records=tuple(records))
    loading.check(load)
    with pytest.raises(Refused, match="not being restored"):
        world.one(0, load)
    for command in (BeginLoad(), load, BeginLoad(), load, EndLoad(), EndLoad()):
        world.one(0, command)
    assert file(world) > max(rig.files.values())
    check(world)
    with pytest.raises(Refused, match="has files"):
        world.one(0, BeginLoad())
    for key in (keys.inode(9), keys.page(9, 0), keys.STATE):
        with pytest.raises(Malformed):
            loading.check(LoadRecords(shard=0, records=((key, b"\1junk"),)))


@pytest.mark.parametrize("kinds", [b"d", b"de", b"ei", b"deix"])
def test_an_aborted_restore_leaves_an_empty_shard_and_loads_no_more(kinds, monkeypatch):
    monkeypatch.setattr(loading, "UNLOAD_RECORDS", 3)
    rig, world = Rig(), World()
    for _ in range(5):
        rig.write(rig.create(), 50)
    scans = (rig.world.kvs[0].scan(bytes([kind]), bytes([kind + 1])) for kind in kinds)
    load = LoadRecords(shard=0, records=tuple(r for scan in scans for r in scan), fence=1)
    for command in (BeginLoad(fence=1), load, Unload()):
        world.one(0, command)
    with pytest.raises(Refused, match="aborted"):
        world.one(0, load)
    while world.one(0, Unload()).left:
        pass
    check(world)
    world.one(0, BeginLoad(fence=2))  # which only an empty shard accepts
    with pytest.raises(Refused, match="aborted"):
        world.one(0, load)
    world.one(0, EndLoad())
    ino = file(world)
    assert not world.one(0, Unload()).left
    assert world.kvs[0].get(keys.inode(ino))


@in_trio
async def test_a_backup_drops_the_shards_that_a_metadata_restore_has_removed():
    rig = Rig(shards=2)
    for number in range(3 * writer.BATCH_RECORDS):
        remote_directory(rig.world, b"%d" % number)
    await rig.back_up()
    rig.world, rig.snapshots = World(1), {}
    assert (await rig.back_up()).inodes == 1
    await rig.assert_intact()
