"""Tests that later changes never affect a shard's snapshots, using copies of a model tree."""

from __future__ import annotations

import copy

import pytest

from cfs.core.api.store import ChunkRef
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.meta import history, read, trimming, versions
from cfs.core.meta.commands import DropSnapshot, Reencrypt, Relocate, TakeSnapshot
from cfs.core.meta.reencryption import OldKeyQuery, old_pages
from tests.model.shard_world import check
from tests.model.test_shard import Machine


class Frozen(Machine):
    """A point-in-time copy of the reference file system model, to compare with a snapshot."""

    def __init__(
        self, live: SnapshotModel, epoch: int
    ) -> None:  # skips the base constructor on purpose
        self.random = live.random
        self.world = live.world
        self.epoch = epoch
        named = [n for n in live.nodes if n.links]
        self.nodes = copy.deepcopy(named)
        inos = [live.ino(n) for n in named]
        self.inos = {id(n): ino for n, ino in zip(self.nodes, inos, strict=True)}

    @property
    def kv(self):
        return history.snapshot_view(self.world.kvs[0], self.epoch)


class SnapshotModel(Machine):
    """Tests a metadata shard against a POSIX model while taking and deleting snapshots."""

    def __init__(self, seed: int, *, dirs: int) -> None:
        super().__init__(seed, dirs=dirs)
        self.epoch = 0
        self.key_version = 1
        self.frozen: list[Frozen] = []

    def snapshot(self) -> None:
        self.epoch += self.random.choice([1, 1, 2])
        if self.random.random() < 0.2:  # another shard failed: the snapshot is abandoned
            self.world.one(0, DropSnapshot(epoch=self.epoch))
            with pytest.raises(Refused):
                self.world.one(0, TakeSnapshot(epoch=self.epoch))
            return
        self.world.one(0, TakeSnapshot(epoch=self.epoch))
        self.frozen.append(Frozen(self, self.epoch))

    def relocate(self) -> None:
        """Move every chunk of a segment to another, in the live tree and in every snapshot."""
        segments = sorted({key[1:17] for key, _ in self.kv.scan(b"r", b"s")})
        if not segments:
            return
        old = self.random.choice(segments)
        self.label += 1
        new = (8).to_bytes(8, "big") + self.label.to_bytes(8, "big")
        refs = {
            e.chunk_id: ChunkRef(
                chunk_id=e.chunk_id,
                segment=new,
                data=4,
                parity=2,
                segment_length=1 << 22,
                at=e.at,
                stored=e.stored,
                raw=e.raw,
                key_version=e.key_version,
            )
            for _, e in read.referrers(self.kv, old)
        }
        after = b""
        while True:
            done = self.world.one(0, Relocate(segment=old, refs=tuple(refs.values()), after=after))
            after = done.after
            if not after:
                break

    def reseal(self) -> None:
        """Re-encrypt all chunks, in the live tree and in every snapshot."""
        self.key_version += 1
        after = b""
        while True:
            reply = old_pages(self.kv, OldKeyQuery(below=self.key_version, after=after))
            self.label += 1
            segment = (8).to_bytes(8, "big") + self.label.to_bytes(8, "big")
            chunks = {
                e.chunk_id: ChunkRef(
                    chunk_id=e.chunk_id,
                    segment=segment,
                    data=4,
                    parity=2,
                    segment_length=1 << 22,
                    at=at,
                    stored=e.stored or 1,
                    raw=e.raw,
                    key_version=self.key_version,
                )
                for at, e in enumerate(e for page in reply.pages for e in page.extents)
            }
            pages = tuple(page.key for page in reply.pages)
            self.world.one(0, Reencrypt(pages=pages, chunks=tuple(chunks.items())))
            after = reply.after
            if not after:
                break

    def drop(self) -> None:
        if self.frozen:
            gone = self.frozen.pop(self.random.randrange(len(self.frozen)))
            self.world.one(0, DropSnapshot(epoch=gone.epoch))
            with pytest.raises(FsError):
                read.attr(gone.kv, ROOT_INO)

    def compare(self) -> None:
        super().compare()
        for frozen in self.frozen:
            frozen.compare()

    def run(self, steps: int, weights: dict[str, int]) -> None:
        super().run(steps, weights)
        while self.frozen:
            self.drop()
            self.settle()
            self.compare()
            check(self.world)
        self.settle()
        check(self.world)
        assert read.totals(self.kv).versions == 0

    def settle(self) -> None:
        for _ in range(10_000):
            if not read.totals(self.kv).trims:
                return
            self.world.apply(0)
        raise AssertionError("trimming does not end")


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "STEP_VERSIONS", 3)
    monkeypatch.setattr(trimming, "LAZY_PAGES_MIN", 2)
    monkeypatch.setattr(trimming, "STEP_PAGES", 1)


@pytest.mark.parametrize("seed", range(8))
def test_a_snapshot_preserves_directory_entries(seed: int) -> None:
    weights = {
        "create": 6,
        "unlink": 3,
        "rmdir": 3,
        "link": 4,
        "rename": 8,
        "attributes": 2,
        "xattr": 3,
        "reclaim": 1,
        "unnamed": 1,
        "snapshot": 1,
        "drop": 1,
    }
    SnapshotModel(seed, dirs=12).run(500, weights)


@pytest.mark.parametrize("seed", range(8))
def test_a_snapshot_preserves_file_contents(seed: int) -> None:
    weights = {
        "create": 1,
        "unlink": 1,
        "write": 10,
        "resize": 4,
        "pack": 3,
        "reclaim": 1,
        "copy": 3,
        "punch": 2,
        "link": 1,
        "snapshot": 2,
        "drop": 1,
        "relocate": 2,
        "reseal": 1,
    }
    SnapshotModel(seed, dirs=2).run(250, weights)
