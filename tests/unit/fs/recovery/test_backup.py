"""Even a slow backup captures one point in time, and costs the nodes little."""

from __future__ import annotations

import contextlib
import random
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.cli.output.meter import Meter
from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.methods import ROOT_ADMIN
from cfs.core.api.root import AdminReply
from cfs.core.errors import CfsError, Corrupt, Malformed, NotFound
from cfs.core.raft.message import Config
from cfs.core.root.records import CLUSTER_KEY, ClusterRecord, encode
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.trusted_clock import TrustedClock
from cfs.fs.meta.state import exporter
from cfs.fs.meta.state.exporter import HELD_S, IDLE_S, POLL_S, Exporter
from cfs.fs.meta.state.snapshot import Outgoing, read_header, records_of
from cfs.fs.meta.state.state import State
from cfs.fs.recovery.directory import Directory
from cfs.fs.recovery.format import read_manifest, read_records
from cfs.fs.recovery.writer import Backup
from cfs.fs.root.runtime.jobs.pace import Pace

GROUPS = (0, 1, 2)
RECORDS = 9_000
NODE = 1


class Inline:
    """A thread pool that runs calls inline, so that virtual time waits for them."""

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return function(*args)


class Cluster:
    """A fake metadata node that leads all Raft groups, used as the source in backup tests."""

    def __init__(self, path: Path) -> None:
        self.store = LmdbStore(path, sync=False)
        self.state = State(self.store)
        for number in GROUPS:
            self.state.create(number, Config(voters=(NODE,)))
            self.change(number, b"old")
        nothing = trio.lowlevel.checkpoint
        group = SimpleNamespace(read_barrier=nothing, replayed=nullcontext)
        self.host = SimpleNamespace(
            node=NODE,
            groups=dict.fromkeys(GROUPS, group),
            flush=nothing,
            threads=Inline(),
            state=self.state,
        )
        self.exporter = Exporter(self.host)  # type: ignore[arg-type]
        self.asked = 0
        self.administered: list[str] = []
        self.before_call: Callable[[], None] = lambda: None
        self.threads = Inline()
        groups = [SimpleNamespace(group=number, voters=(NODE,)) for number in GROUPS]
        self.view = SimpleNamespace(
            map=SimpleNamespace(
                shard_count=len(GROUPS) - 1,
                name="t",
                cluster_id=b"c",
                groups=groups,
                level=levels.newest(),
            ),
            meta_nodes=lambda: [NODE],
            refresh=nothing,
        )
        self.pool = self
        self.time = TrustedClock(time)
        self.leader = RootLeader(self, self.view)  # type: ignore[arg-type]

    def change(self, group: int, value: bytes) -> None:
        changed = self.state.groups[group]
        transaction = changed.transaction()
        for number in range(RECORDS):
            transaction.put(b"key%06d" % number, value * 40)
        transaction.commit()
        changed.advance(changed.applied + 1, 1)
        assert self.state.begin_flush()
        self.state.commit_flush()
        self.state.end_flush()

    def held(self) -> int:
        """Count the open LMDB read snapshots."""
        return len(self.store._open)

    async def call(
        self, _node: int, method: str, request: Any, _payload: bytes = b"", *, timeout_s: float
    ) -> Any:
        assert timeout_s
        if method == ROOT_ADMIN:
            self.administered.append(request.command)
            return AdminReply(value={"generation": 1}), b""
        self.before_call()
        answer: Any = self.exporter.handlers[method](None, request, b"")  # type: ignore[arg-type]
        return await answer


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    instance = Cluster(tmp_path / "state")
    yield instance
    instance.store.close()


def back_up(
    cluster: Cluster, path: Path, rate: int, beside: Callable[[], Any] | None = None
) -> tuple[dict[str, Any], float]:
    """Run a backup on virtual time, and return its statistics and duration."""

    async def main() -> tuple[dict[str, Any], float]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.exporter.run)
            if beside is not None:
                nursery.start_soon(beside)
            began = trio.current_time()
            with Meter("backup", unit="records", as_json=True) as meter:
                pace = Pace(lambda: rate, lambda: False)
                summary = await Backup(cluster, Directory(path), meter, pace).make()  # type: ignore[arg-type]
            took = trio.current_time() - began
            nursery.cancel_scope.cancel()
        return summary, took

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def values(path: Path) -> dict[str, set[bytes]]:
    """Return the distinct value prefixes in a backup, by Raft group."""
    place = Directory(path)
    groups = read_manifest(place)["groups"]
    return {
        number: {value[:3] for page in read_records(place, group["pieces"]) for _, value in page}
        for number, group in groups.items()
    }


def test_a_slow_backup_is_consistent_and_releases_its_read_snapshots(
    cluster: Cluster, tmp_path: Path
) -> None:
    held: list[int] = []

    async def keep_writing() -> None:
        await trio.sleep(1)
        for group in GROUPS:
            cluster.change(group, b"new")
        held.append(cluster.held())
        await trio.sleep(HELD_S + 2 * POLL_S)
        held.append(cluster.held())

    summary, took = back_up(cluster, tmp_path / "bk", 4000, keep_writing)
    assert took > 5 * IDLE_S, "longer than the idle timeout"
    assert held == [len(GROUPS), 0]
    assert cluster.administered == ["metadata_backup_begin", "metadata_backup_end"]
    assert summary["later"] == []
    assert summary["records"] == RECORDS * len(GROUPS)
    assert values(tmp_path / "bk") == {str(group): {b"old"} for group in GROUPS}


def test_shards_that_are_added_during_a_backup_are_included(
    cluster: Cluster, tmp_path: Path
) -> None:
    record = ClusterRecord(
        cluster_id=b"c",
        name="t",
        site=0,
        shard_count=2,
        placement_count=1,
        profile=Profile(1, 0),
        ca_bundle=b"",
        created_ms=0,
    )
    transaction = cluster.state.groups[0].transaction()
    transaction.put(CLUSTER_KEY, encode(record))
    transaction.commit()
    cluster.change(0, b"old")
    cluster.view.map.shard_count = 1
    back_up(cluster, tmp_path / "bk", 0)
    assert values(tmp_path / "bk")["2"] == {b"old"}
    assert read_manifest(Directory(tmp_path / "bk"))["shards"] == 2


def test_a_node_restart_makes_the_backup_retry_its_groups(cluster: Cluster, tmp_path: Path) -> None:
    calls = 0

    def restart() -> None:
        nonlocal calls
        calls += 1
        if calls == len(GROUPS) + 2:
            cluster.exporter = Exporter(cluster.host)  # type: ignore[arg-type]

    cluster.before_call = restart
    summary, _ = back_up(cluster, tmp_path / "bk", 0)
    assert summary["later"] == [1, 2]
    assert values(tmp_path / "bk") == {str(group): {b"old"} for group in GROUPS}


@pytest.mark.parametrize("wait_s", [0.0, HELD_S + 3 * POLL_S])
def test_the_export_of_an_idle_client_is_released(
    cluster: Cluster, wait_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    files: list[Any] = []
    plain = tempfile.TemporaryFile

    def record_file(**options: Any) -> Any:
        files.append(plain(**options))
        return files[-1]

    monkeypatch.setattr(exporter.tempfile, "TemporaryFile", record_file)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.exporter.run)
            request = exporter.ExportState(group=1)
            reply, _ = await cluster.call(NODE, "meta.export", request, timeout_s=1)
            await trio.sleep(wait_s)
            assert bool(files) == bool(wait_s)
            first = exporter.ExportState(group=1, token=reply.token, sequence=0)
            _, piece = await cluster.call(NODE, "meta.export", first, timeout_s=1)
            _, again = await cluster.call(NODE, "meta.export", first, timeout_s=1)
            assert piece
            assert piece == again, "an answer may have been lost"
            await trio.sleep(IDLE_S + 2 * POLL_S)
            assert cluster.held() == 0
            assert all(file.closed for file in files)
            with pytest.raises(NotFound):
                await cluster.call(NODE, "meta.export", first, timeout_s=1)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_an_export_is_closed_when_the_log_needs_the_free_space(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exporter, "FREE_BYTES_MIN", 1 << 62)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.exporter.run)
            request = exporter.ExportState(group=1)
            reply, _ = await cluster.call(NODE, "meta.export", request, timeout_s=1)
            await trio.sleep(HELD_S + 2 * POLL_S)
            assert cluster.held() == 0
            with contextlib.suppress(CfsError):
                request = exporter.ExportState(group=1, token=reply.token, sequence=0)
                await cluster.call(NODE, "meta.export", request, timeout_s=1)
                pytest.fail("it was closed, and a client begins it again")
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_flipped_bit_is_detected_with_bounded_memory(cluster: Cluster, tmp_path: Path) -> None:
    """Every length in a backup is checked before memory is taken for it."""
    chance = random.Random(12)
    top = tmp_path / "bk"
    back_up(cluster, top, 0)
    place = Directory(top)
    piece = min((top / "pieces").rglob("*/*"), key=lambda path: path.stat().st_size)
    (manifest,) = (top / "manifests").iterdir()
    readers: dict[Path, Callable[[], Any]] = {
        piece: lambda: list(read_records(place, [piece.name])),
        manifest: lambda: read_manifest(place)["groups"],
    }
    for path, read in readers.items():
        data, whole = path.read_bytes(), read()
        bits = [*range(12 * 8), *(chance.randrange(len(data) * 8) for _ in range(60))]
        changed = [_flipped(data, bit) for bit in bits]
        changed += [data[:length] for length in (0, 1, 5, len(data) // 2)]
        tracemalloc.start()
        damaged = 0
        for variant in changed:
            path.write_bytes(variant)
            with contextlib.suppress(Corrupt):
                assert read() == whole, "a bit without meaning"
                damaged -= 1
            damaged += 1
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        path.write_bytes(data)
        assert peak < 100 << 20
        assert damaged > 0.9 * len(changed)


def test_a_flipped_bit_in_an_export_stream_is_refused(cluster: Cluster) -> None:
    chance = random.Random(13)
    out = Outgoing(cluster.store, 1)
    readers: dict[bytes, Callable[[bytes], Any]] = {
        out.header: read_header,
        out.next_piece()[:2000]: lambda data: list(records_of(data)),
    }
    out.close()
    refused = 0
    for data, read in readers.items():
        for bit in (*range(16 * 8), *(chance.randrange(len(data) * 8) for _ in range(200))):
            with contextlib.suppress(Malformed):
                read(_flipped(data, bit))
                refused -= 1
            refused += 1
    assert refused > 50


def _flipped(data: bytes, bit: int) -> bytes:
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def test_a_backup_from_the_future_does_not_stay_the_newest(
    cluster: Cluster, tmp_path: Path
) -> None:
    right = cluster.time
    cluster.time = TrustedClock(SimpleNamespace(time_ns=lambda: time.time_ns() + 10**17))
    back_up(cluster, tmp_path / "backups", 0)
    cluster.time = right
    cluster.change(1, b"new")
    back_up(cluster, tmp_path / "backups", 0)
    assert values(tmp_path / "backups")["1"] == {b"new"}
