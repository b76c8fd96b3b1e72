"""Data under older keys is re-encrypted, wherever the job is interrupted."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.methods import Internal, InternalReply
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import Corrupt
from cfs.core.ids import GroupId, shard_of_group
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import history, queries, read
from cfs.core.root import commands, records
from cfs.core.root.machine import RootMachine, volume_key_name
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.uploader import Run
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.segments.reencryptor import Reencryptor
from cfs.fs.root.storage.segments.relocator import DataPath
from cfs.fs.root.storage.segments.retained import NoRoom
from tests.model.shard_world import World
from tests.unit.core.meta.test_meta_files import commit, file
from tests.unit.fs.data import storage_twin
from tests.unit.fs.data.storage_twin import KEY, noise
from tests.unit.fs.root.fakes import SeededEntropy

MASTER = bytes(32)
LARGE, SMALL, LATER = noise(700_000, 3), noise(900, 4), noise(80_000, 5)


class Crash(Exception):
    """Raised to simulate a crash of the cluster leader during data re-encryption."""


class Cluster:
    """An in-memory cluster for data re-encryption tests, with injectable leader crashes.

    Two shards, storage and a one-node root group; any change can crash the leader.
    """

    def __init__(self) -> None:
        self.world = World(2)
        self.storage = storage_twin.Cluster(3, Profile(2, 1))
        self.client = self.storage.uploader(cipher=ChunkCipher({1: KEY}, 1))
        self.vault = Vault(MASTER, SeededEntropy())
        self.state = MemoryStore()
        self.state.write([(records.CLUSTER_KEY, b"made")], sync=False)
        records.put_counters(self.state, records.Counters())
        records.put_secret(self.state, volume_key_name(1), self.vault.wrap_volume_key(1, KEY))
        self.steps_left = -1
        self.index = 0

    def step(self) -> None:
        if self.steps_left == 0:
            raise Crash
        self.steps_left -= 1

    # --- the job's view of the root group and the shards

    def require(self) -> Any:
        return SimpleNamespace(level=levels.newest())

    def cluster(self) -> Any:
        return SimpleNamespace(shard_count=2, profile=None, classes=())

    async def read(self) -> MemoryStore:
        await trio.lowlevel.checkpoint()
        return self.state

    async def settle(self) -> None:
        await trio.lowlevel.checkpoint()

    async def propose(self, command: Any) -> int:
        self.step()
        self.index += 1
        return RootMachine().apply(self.state, self.index, commands.encode(command)).unwrap()

    async def call(self, group: int, _method: str, request: Internal, *, timeout_s: float) -> Any:
        del timeout_s
        await trio.lowlevel.checkpoint()
        kv = self.world.kvs[shard_of_group(GroupId(group))]
        return InternalReply(result=queries.answer(kv, request.command))

    async def command(self, group: int, command: Any, *, timeout_s: float) -> Any:
        del timeout_s
        self.step()
        await trio.lowlevel.checkpoint()
        return self.world.one(shard_of_group(GroupId(group)), command)

    async def run(self, cursor: bytes = b"") -> tuple[dict[str, Any] | None, bytes]:
        """Run the re-encryption job as a new leader.

        Return its result (None if it crashed) and cursor.
        """
        nodes = Nodes(lambda: self.storage.map)
        reader = Fragments(
            client=FragmentClient(self.storage), nodes=nodes, refresh=None, counters=ReadCounters()
        )
        self.index += 1
        uploader = self.storage.uploader(100 + self.index, cipher=None)
        fake: Any = self
        reencryptor = Reencryptor(
            replica=fake,
            vault=self.vault,
            shards=fake,
            data=DataPath(reader, uploader, trio.lowlevel.checkpoint),
            threads=self.storage.threads,
            replacing=self.replacing,
        )
        job: Any = SimpleNamespace(
            number=1,
            done=0,
            total=0,
            findings=0,
            message="",
            last_error="",
            cursor=cursor,
            unit="bytes",
            spec={},
        )
        context = JobContext(job, Pace(lambda: 0, lambda: False))
        try:
            return await reencryptor.run(job, context), context.cursor
        except* Crash:
            self.steps_left = -1
        return None, context.cursor

    def replacing(self, _segments: object) -> Any:
        return nullcontext()

    # --- files

    async def fill(self) -> dict[int, bytes]:
        """Create test files, some of whose data is only in a snapshot; return current contents."""
        ino = file(self.world)
        [extents] = await self.client.write([Run(0, LARGE)])
        commit(self.world, ino, *extents)
        small = file(self.world, b"g")
        commit(self.world, small, self.client.inline(0, SMALL))
        self.world.one(0, shard_commands.TakeSnapshot(epoch=1))
        commit(self.world, small, self.client.inline(0, LATER[:900]))
        return {ino: LARGE, small: LATER[:900]}

    async def check(self, files: dict[int, bytes]) -> None:
        """Assert that all data is readable with only the newest key."""
        keys = self.vault.volume_keys(self.state)
        assert len(keys) == 1
        fetcher = self.storage.fetcher()
        fetcher.cipher = ChunkCipher(keys, max(keys))

        async def content(kv: Any, ino: int, size: int) -> bytes:
            return await fetcher.read(read.layout(kv, ino, 0, size, 1 << 30)[0], 0, size)

        for ino, data in files.items():
            assert await content(self.world.kvs[0], ino, len(data)) == data
        small = max(files)
        assert (
            await content(history.snapshot_view(self.world.kvs[0], 1), small, len(SMALL)) == SMALL
        )


def run(main: Any) -> None:
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("keeps_cursor", [True, False])
@pytest.mark.parametrize("steps", range(7))
def test_wherever_a_leader_dies_the_next_one_finishes(steps: int, *, keeps_cursor: bool) -> None:
    async def main() -> None:
        cluster = Cluster()
        files = await cluster.fill()
        cluster.steps_left = steps
        result, cursor = await cluster.run()
        cluster.steps_left = -1
        if result is None:
            result, _ = await cluster.run(cursor if keeps_cursor else b"")
        assert result is not None
        assert result["retired_keys"] >= 1
        await cluster.check(files)

    run(main)


def test_nothing_is_replaced_that_cannot_be_kept_for_the_metadata_backup() -> None:
    def refuse(segments: object) -> Any:
        assert segments is None
        raise NoRoom("the disks are full")

    async def main() -> None:
        cluster = Cluster()
        await cluster.fill()
        cluster.replacing = refuse  # type: ignore[method-assign,assignment]
        before = list(cluster.world.kvs[0].scan(b"e", b"f"))
        with pytest.raises(NoRoom):
            await cluster.run()
        assert list(cluster.world.kvs[0].scan(b"e", b"f")) == before

    run(main)


def test_keys_stay_while_something_cannot_be_read() -> None:
    async def main() -> None:
        cluster = Cluster()
        await cluster.fill()
        for node in cluster.storage.nodes.values():
            node.fragments.clear()
        with pytest.raises(Corrupt, match="their keys are kept"):
            await cluster.run()
        assert 1 in cluster.vault.volume_keys(cluster.state)

    run(main)
