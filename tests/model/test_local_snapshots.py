"""Tests site-local snapshots against copies of a model tree, in every replication role."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cfs.core.api.meta import ExtentKind
from cfs.core.api.snapshots import LOCAL
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.kv import MemoryStore, prefix_end
from cfs.core.meta import history, keys, local_snapshots, read, secondary
from cfs.core.meta.commands import (
    ApplyStaged,
    Command,
    DropLocalSnapshot,
    Evict,
    Follow,
    PurgeRetired,
    RetireKeys,
    Stage,
    TakeLocalSnapshot,
    Unstage,
)
from cfs.core.meta.records import INLINE, INODE
from cfs.core.meta.reencryption import OldKeyQuery, old_pages
from tests.model.shard_world import World, check
from tests.model.test_history import Frozen, _small_steps  # noqa: F401 - a fixture
from tests.model.test_secondary_shard import ReplicatedModel, relocated, shared

NAMES = {
    "create": 6,
    "unlink": 3,
    "rmdir": 3,
    "link": 4,
    "rename": 8,
    "attributes": 2,
    "xattr": 3,
    "reclaim": 2,
    "unnamed": 1,
    "snapshot": 1,
    "drop": 1,
}
BYTES = {
    "create": 1,
    "unlink": 1,
    "write": 10,
    "resize": 4,
    "pack": 3,
    "reclaim": 1,
    "copy": 3,
    "punch": 2,
    "snapshot": 1,
    "drop": 1,
    "relocate": 2,
}
LOCALLY = {"take_local": 2, "drop_local": 1}


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_snapshots, "STEP_RECORDS", 5)
    monkeypatch.setattr(secondary, "EVICT_PAGES", 2)


def scan(world: World, step: Callable[[bytes], Command]) -> int:
    """Repeat a batched metadata command until it is done; return how many records changed."""
    done = world.one(0, step(b""))
    changed = done.changed
    while done.after:
        done = world.one(0, step(done.after))
        changed += done.changed
    return changed


def under(kv: MemoryStore, prefix: bytes) -> dict[bytes, bytes]:
    return dict(kv.scan(prefix, prefix_end(prefix)))


class LocalSnapshotModel(ReplicatedModel):
    """Models two replicated sites whose secondary keeps its own snapshots, even after promotion."""

    def __init__(self, seed: int, *, dirs: int) -> None:
        super().__init__(seed, dirs=dirs)
        self.local_epoch = LOCAL
        self.local: list[Frozen] = []

    def take_local(self) -> None:
        if self.world is not self.follower:
            self.replicate()
        self.local_epoch += 1
        self.follower.one(0, TakeLocalSnapshot(epoch=self.local_epoch))
        frozen = Frozen(self, self.local_epoch)
        frozen.world = self.follower
        self.local.append(frozen)

    def drop_local(self) -> None:
        if not self.local:
            return
        gone = self.local.pop(self.random.randrange(len(self.local)))
        self.follower.one(0, DropLocalSnapshot(epoch=gone.epoch))
        with pytest.raises(FsError):
            read.attr(gone.kv, ROOT_INO)
        if self.world is self.follower:  # clients keep writing while the versions are trimmed
            self.write()
            self.create()
        scan(self.follower, lambda after: DropLocalSnapshot(epoch=gone.epoch, after=after))

    def compare(self) -> None:
        super().compare()
        self.compare_local()

    def compare_local(self) -> None:
        for frozen in self.local:
            frozen.compare()

    def resynchronize(self, source: World) -> None:
        """Replace all metadata at the promoted site with that of another, diverged site."""
        records = sorted((k, relocated(k, v)) for k, v in shared(source.kvs[0]).items())
        self.follower.one(0, Follow())
        self.follower.one(0, Stage(records=tuple(records), reset=True, whole=True))
        while self.follower.one(0, ApplyStaged(count=7)).left:
            pass


@pytest.mark.parametrize(
    ("weights", "dirs", "promoted"),
    [(NAMES, 12, {}), (BYTES, 2, {"reseal": 1})],
    ids=["names", "bytes"],
)
@pytest.mark.parametrize("seed", range(4))
def test_local_snapshots_survive_replication_failover_and_resynchronization(
    seed: int, weights: dict[str, int], dirs: int, promoted: dict[str, int]
) -> None:
    model = LocalSnapshotModel(seed, dirs=dirs)
    old_primary = model.world
    model._go(100, weights | LOCALLY | {"replicate": 2})
    model.take_local()
    model.take_over()
    model.compare()
    model.run(100, weights | LOCALLY | promoted)
    model.take_local()
    model.resynchronize(old_primary)
    model.compare_local()
    check(model.follower)

    model.world = old_primary
    while model.local:
        model.drop_local()
        model.compare_local()
        check(model.follower)
    assert not under(model.follower.kvs[0], b"v")


def test_retiring_a_key_leaves_no_data_encrypted_with_it() -> None:
    model = LocalSnapshotModel(1, dirs=2)
    model.take_over()
    model._go(150, {"create": 1, "write": 10, "resize": 2, "take_local": 2})
    saved = [value for value in under(model.kv, b"vb").values() if value]
    assert {INLINE.decode(value).key_version for value in saved} == {1}
    old = old_pages(model.kv, OldKeyQuery(below=2, after=b"v")).pages
    inline = [e for page in old for e in page.extents if e.kind is ExtentKind.INLINE]
    assert inline
    assert all(extent.inline for extent in inline)

    model.reseal()
    model.world.one(0, RetireKeys(below=2))
    scan(model.world, lambda after: PurgeRetired(after=after))
    assert old_pages(model.kv, OldKeyQuery(below=2)).pages == ()
    assert not any(under(model.kv, b"vb").values())
    model.compare()
    check(model.world)


def test_short_lived_files_leave_no_saved_versions() -> None:
    model = LocalSnapshotModel(2, dirs=1)
    model.take_over()
    model.take_local()
    before = under(model.kv, b"i").keys()
    model._go(200, {"create": 2, "write": 2, "unlink": 2, "reclaim": 2})
    absent = [keys.of_version(k)[0] for k, value in under(model.kv, b"v").items() if not value]
    assert read.totals(model.kv).inodes - len(before) < len(absent)
    assert all(model.kv.get(key) is not None for key in absent)


def test_a_local_snapshot_is_refused_during_a_switch_or_after_it_was_abandoned() -> None:
    world = World()
    world.one(0, DropLocalSnapshot(epoch=LOCAL + 1))
    with pytest.raises(Refused, match="too late"):
        world.one(0, TakeLocalSnapshot(epoch=LOCAL + 1))
    world.one(0, Stage(records=((keys.inode(7), b"a"), (keys.inode(8), b"b")), reset=True))
    world.one(0, ApplyStaged(count=1))
    with pytest.raises(Refused, match="switching"):
        world.one(0, TakeLocalSnapshot(epoch=LOCAL + 2))


def test_the_primary_cannot_send_records_of_local_snapshots() -> None:
    world = World()
    world.one(0, TakeLocalSnapshot(epoch=LOCAL + 1))
    root = keys.inode(ROOT_INO)
    forged = (keys.LOCAL_SNAPSHOTS, b""), (keys.local_version(root, 1), b""), (root, b"")
    world.one(0, Stage(records=forged, reset=True, whole=True))
    while world.one(0, ApplyStaged()).left:
        pass
    assert world.kvs[0].get(root) is None
    assert read.attr(history.snapshot_view(world.kvs[0], LOCAL + 1), ROOT_INO).ino == ROOT_INO


@pytest.mark.parametrize("whole", [False, True])
def test_eviction_releases_only_what_the_primary_deleted(*, whole: bool) -> None:
    evictions = 0
    for seed in range(6):
        model = LocalSnapshotModel(seed, dirs=2)
        model._go(80, BYTES | {"create": 4})
        model.replicate()
        model._go(30, BYTES | {"unlink": 8, "reclaim": 8})
        world, kv, now = model.follower, model.follower.kvs[0], shared(model.kv)
        gone = {} if whole else dict.fromkeys(model.replicated.keys() - now.keys(), b"")
        world.one(0, Stage(records=tuple((now | gone).items()), reset=True, whole=whole))
        before = shared(kv)
        evictions += scan(world, lambda after: Evict(number=1, after=after))
        assert scan(world, lambda after: Evict(number=2, after=after)) == 0
        while world.one(0, Unstage()).left:
            pass
        for key in (key for key, value in shared(kv).items() if before[key] != value):
            if key != keys.STATE:
                assert key not in now
                _assert_deleted(model.kv, key)
        model.replicate()  # compares all records
        assert not under(kv, b"r\xff")
    assert evictions


def _assert_deleted(primary: MemoryStore, key: bytes) -> None:
    if key[:1] == b"e":
        ino, offset = keys.page_position(key)
        inode = primary.get(keys.inode(ino))
        assert inode is None or INODE.decode(inode).size <= offset
