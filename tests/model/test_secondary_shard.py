"""Tests that metadata replicated to a secondary site is correct, and usable after failover."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.errors import Refused
from cfs.core.kv import MemoryStore
from cfs.core.meta import keys, pages, secondary
from cfs.core.meta.commands import ApplyStaged, Lead, Stage, SwapCheckpoint, Unstage
from cfs.core.meta.records import CHECKPOINT, Checkpoint, since_of
from tests.model.shard_world import World
from tests.model.test_history import SnapshotModel, _small_steps  # noqa: F401 - a fixture


def shared(kv: MemoryStore) -> dict[bytes, bytes]:
    """Return the metadata records that are replicated between sites."""
    return {key: value for key, value in kv.scan(b"\0", b"\xff") if key[0] in secondary.SHARED}


def relocated(key: bytes, value: bytes) -> bytes:
    """Rewrite a stored list of extents to refer to segments of the secondary site."""
    if key[:1] != b"e" and key[:2] != b"he":
        return value
    tiles: list[Extent] = []
    pages.decode_into(tiles, keys.number_at(key, 9 if key[:1] == b"e" else 10), value)
    moved = [
        replace(t, segment=b"\5" + t.segment[1:], data=4, parity=2)
        if t.kind is ExtentKind.CHUNK
        else t
        for t in tiles
    ]
    return pages.encode(moved, since_of(value))


class ReplicatedModel(SnapshotModel):
    """Tests a metadata shard against a POSIX model, across site replication and failover."""

    def __init__(self, seed: int, *, dirs: int) -> None:
        super().__init__(seed, dirs=dirs)
        self.follower = World()
        self.replicated: dict[bytes, bytes] = {}
        """The metadata key-value pairs last replicated to the secondary site."""

    def replicate(self) -> None:
        now = {key: relocated(key, value) for key, value in shared(self.kv).items()}
        whole = not self.replicated or self.random.random() < 0.2
        gone = {} if whole else dict.fromkeys(self.replicated.keys() - now.keys(), b"")
        sent = (
            now if whole else {k: v for k, v in now.items() if self.replicated.get(k) != v} | gone
        )
        records = sorted(sent.items())
        half = self.random.randrange(len(records) + 1)
        if self.random.random() < 0.3:  # an abandoned replication pass
            self.follower.one(0, Stage(records=tuple(records[:half]), reset=True))
        self.follower.one(0, Stage(records=tuple(records[:half]), reset=True, whole=whole))
        self.follower.one(0, Stage(records=tuple(records[half:])))
        while self.follower.one(0, ApplyStaged(count=self.random.choice([1, 7, 1000]))).left:
            pass
        self.replicated = now
        here = shared(self.follower.kvs[0])
        assert {k: v for k, v in here.items() if k != keys.STATE} == {
            k: v for k, v in now.items() if k != keys.STATE
        }

    def take_over(self) -> None:
        self.replicate()
        self.follower.one(0, Lead())
        assert not secondary.is_secondary(self.follower.kvs[0])
        self.world = self.follower
        for frozen in self.frozen:
            frozen.world = self.follower

    def run_both(self, steps: int, weights: dict[str, int]) -> None:
        """Run random file operations at the primary site, fail over, and run more at the other."""
        weights = {**weights, "replicate": 2}
        self._go(steps, weights)
        self.take_over()
        del weights["replicate"]
        self.run(steps, weights)

    def _go(self, steps: int, weights: dict[str, int]) -> None:
        names, shares = list(weights), list(weights.values())
        for _ in range(steps):
            getattr(self, self.random.choices(names, shares)[0])()


def test_commands_of_an_earlier_replication_pass_are_refused() -> None:
    """A shard refuses late commands from an earlier site replication pass.

    Commands from a deposed leader may reach the shard at any later time.
    """
    world = World()
    record = keys.inode(77), b"staged"
    world.one(0, Stage(records=(record,), reset=True, number=7))
    for late in (Stage(records=(), reset=True, number=6), Unstage(number=6), ApplyStaged(number=6)):
        with pytest.raises(Refused):
            world.one(0, late)
    assert world.kvs[0].get(keys.STAGED + record[0]) == record[1]
    while world.one(0, ApplyStaged(number=8)).left:
        pass
    assert world.kvs[0].get(record[0]) == record[1]


@pytest.mark.parametrize("seed", range(6))
def test_directory_entries_survive_a_failover(seed: int) -> None:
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
    ReplicatedModel(seed, dirs=12).run_both(150, weights)


@pytest.mark.parametrize("seed", range(6))
def test_file_contents_survive_a_failover(seed: int) -> None:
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
    }
    ReplicatedModel(seed, dirs=2).run_both(100, weights)


@pytest.mark.parametrize("end", [ApplyStaged(), Unstage(), Stage(records=(), reset=True), Lead()])
def test_a_checkpoint_ends_with_the_staged_records(end) -> None:
    world = World()
    value = CHECKPOINT.encode(Checkpoint((1, 2, 3), 4, b"i", (b"e",)), 0)
    assert value == bytes.fromhex("0100000000 94 93010203 04 c40169 91c40165")
    world.one(0, SwapCheckpoint(number=7, value=value))
    world.one(0, Stage(records=((keys.inode(77), b"staged"),), number=7))
    assert world.one(0, SwapCheckpoint(number=8)).after == value
    with pytest.raises(Refused):
        world.one(0, SwapCheckpoint(number=7, value=b"late"))
    assert world.kvs[0].get(b"G") == value
    world.one(0, end)
    assert not world.one(0, SwapCheckpoint(number=9)).after
