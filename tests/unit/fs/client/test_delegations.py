"""Model-based tests of exclusive directory leases with two clients, faults and crashes."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import random
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.api.meta import Mutate
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read
from cfs.core.meta.commands import Batch, SetTrash, encode_batch
from cfs.core.meta.name_filter import NameFilter
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.leases import predictor
from tests.unit.fs.client.history import (
    ATTRIBUTES,
    ENTRIES,
    WEIGHTS,
    Inode,
    Model,
    Op,
    histories,
    perform,
    stored,
)
from tests.unit.fs.client.world import World, run
from tests.unit.seeds import seeds

EAGER = {"delegate_pause_s": 0.05, "delegate_pause_max_s": 0.1}


def outcome_of(model: Model, op: Op) -> Any:
    try:
        value = model.apply(op)
    except FsError as error:
        return error.errno
    return value if op.kind in {"list", "read", "stat"} else None


async def outcome(files: Files, op: Op) -> Any:
    try:
        return await perform(files, op)
    except FsError as error:
        return error.errno


async def in_step(world: World, seed: int, count: int, clients: list[Files], fault: Any) -> None:
    """Run random file operations on alternating clients, comparing results with a model.

    Each must see the others' changes immediately.
    """
    rng = random.Random(seed)
    model = Model()
    log: list[tuple[int, Op]] = []
    turn = 0
    for op in histories(seed, count):
        if rng.random() < 0.2:
            turn = rng.randrange(len(clients))
        await fault(rng)
        log.append((turn, op))
        expected = outcome_of(model, op)
        got = await outcome(clients[turn], op)
        if op.kind in {"list", "read", "stat"} or expected is not None:
            assert got == expected, (seed, log[-12:], got, expected)
        else:
            assert not isinstance(got, int), (seed, log[-12:], got)
    for files in clients:
        await files.sync()
    shape, data = stored(world.shared.state)
    assert shape == model.shape()
    assert data == {path: node.versions[-1] for path, node in model.files().items()}


@pytest.mark.parametrize("seed", seeds(12))
def test_clients_see_each_other_at_every_step(seed: int) -> None:
    async def scenario(world: World) -> None:
        async def none(_rng: random.Random) -> None:
            pass

        clients = [await world.client(n, **EAGER) for n in ("a", "b")]
        await in_step(world, seed, 250, clients, none)
        assert any(r.chained for m, _, r in world.log if m == "meta.mutate")

    run(scenario, seeds=1)


@pytest.mark.parametrize("seed", seeds(12))
def test_large_directories_are_delegated_with_a_bloom_filter(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = {"queue_ops": 1, "entries_unfolded": 2, "entries": 3}
    folded: list[bytes] = []
    add = NameFilter.add

    def noted(names: NameFilter, name: bytes) -> None:
        folded.append(name)
        add(names, name)

    monkeypatch.setattr(NameFilter, "add", noted)

    async def scenario(world: World) -> None:
        async def none(_rng: random.Random) -> None:
            pass

        clients = [await world.client(n, **EAGER, **small) for n in ("a", "b")[: 1 + seed % 2]]
        await in_step(world, seed, 400, clients, none)
        assert any(r.chained for m, _, r in world.log if m == "meta.mutate")

    run(scenario, seeds=1)
    assert folded


def test_negative_entries_are_not_scanned_on_every_unlink(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names, scanned = [b"n%d" % n for n in range(600)], []
    present = Cache.present

    def counted(cache: Cache, ino: int) -> list:
        scanned.append(len(cache.inodes[ino].entries))
        return present(cache, ino)

    monkeypatch.setattr(Cache, "present", counted)
    monkeypatch.setattr(predictor, "NAMES_PER_MISS", 4)

    async def scenario(world: World) -> None:
        creator = await world.client("maker")
        top = (await creator.mkdir(ROOT_INO, b"top", 0o755)).ino
        for name in names:
            await creator.mknod(top, name, 0o600)
        await creator.close()
        files = await world.client("a", **EAGER, entries_unfolded=20, queue_ops=8)
        for name in names:
            await files.lookup(top, name)
            await files.unlink(top, name)
        assert 0 < sum(scanned) < 20 * len(names)

    run(scenario, seeds=1)


def test_a_directory_too_large_for_the_cache_stays_delegated() -> None:
    names = [b"n%d" % n for n in range(600)]

    async def scenario(world: World) -> None:
        files = await world.client("a", **EAGER, entries=80, entries_unfolded=20, queue_ops=8)
        await files.getattr(ROOT_INO)
        top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
        for name in names:
            await files.mknod(top, name, 0o600)
        assert world.calls("meta.mutate") < len(names) / 5
        for name in names[::7]:
            with pytest.raises(FsError):
                await files.mknod(top, name, 0o600)
            await files.rename(top, name, top, b"moved-" + name)
        with pytest.raises(FsError):
            await files.lookup(top, b"none")
        handle = await files.opendir(top)
        seen: list[bytes] = []
        cookie = 0
        while page := await files.readdir(handle, cookie):
            seen += [e.name for e in page]
            cookie = page[-1].cookie
        moved = {b"moved-" + n for n in names[::7]}
        assert sorted(seen) == sorted(moved | set(names) - set(names[::7]))
        for name in seen:
            await files.unlink(top, name)
        await files.rmdir(ROOT_INO, b"top")

    run(scenario, seeds=1)


@pytest.mark.parametrize(("size", "waits"), [(60_000, False), (70_000, True)])
def test_rename_does_not_wait_if_dirty_data_fits_inline(size: int, *, waits: bool) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(ROOT_INO)
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        await a.mknod(top, b"other", 0o600)  # from then on it is delegated
        fh, attr = await a.create_file(top, b"new", 0o644, os.O_WRONLY)
        data = random.Random(size).randbytes(size)
        await a.write(fh, 0, data)
        before = trio.current_time()
        await a.rename(top, b"new", top, b"there")
        assert (trio.current_time() > before) == waits
        actual = await b.lookup(top, b"there")
        assert actual.ino == attr.ino
        assert await b.read(await b.open(actual.ino, os.O_RDONLY), 0, size) == data

    run(scenario, seeds=1)


@pytest.mark.parametrize("seed", seeds(12))
def test_operations_apply_exactly_once_despite_faults(seed: int) -> None:
    async def scenario(world: World) -> None:
        async def fault(rng: random.Random) -> None:
            if rng.random() < 0.1:
                world.lose.append(lambda method, _: method in {"meta.mutate", "meta.readdir"})
            if rng.random() < 0.03:
                world.lead(3 - (world.shared.leader or 1))

        delays = random.Random(seed)
        world.reply_delay = lambda method, _: (
            delays.choice((0.0, 0.1)) if method == "meta.mutate" else 0.0
        )
        clients = [await world.client(n, **EAGER) for n in ("a", "b")]
        await in_step(world, 100 + seed, 150, clients, fault)

    run(scenario, seeds=1)


@pytest.mark.parametrize("seed", seeds(8))
def test_local_attributes_match_those_computed_by_the_shard(seed: int) -> None:
    """Test that inode attributes computed by a client match the metadata server's later result."""

    async def scenario(world: World) -> None:
        a = await world.client("a")
        compared = 0
        for op in histories(200 + seed, 300):
            await outcome(a, op)
            client = a.client
            if client.queue.length and op.number % 5 == 0:
                local = {
                    inode.ino: inode.attr
                    for inode in client.inodes.values()
                    if inode.pending and not (inode.file is not None and inode.file.unclean)
                }
                await client.queue.drained()
                for ino, attr in local.items():
                    actual = read.inode(world.shared.state, ino)
                    if actual is not None and attr is not None:
                        compared += 1
                        assert actual.attr(ino) == attr, op
        assert compared > 20

    run(scenario, seeds=1)


# --- crashes


class Crash:
    """Simulates a client crash by blocking its RPCs after a given number of metadata changes."""

    def __init__(self, world: World, after: float, *, reply: bool) -> None:
        self.seen = 0
        self.after = after
        self.dead = trio.Event()
        serve = world.serve

        async def cut(node: int, method: str, request: Any, peer: Any) -> Any:
            if self.dead.is_set():
                await trio.sleep_forever()
            if method == "meta.mutate":
                if self.seen >= self.after and not reply:
                    self.dead.set()
                    await trio.sleep_forever()
                self.seen += 1
                response = await serve(node, method, request, peer)
                if self.seen > self.after and reply:
                    self.dead.set()
                    await trio.sleep_forever()
                return response
            return await serve(node, method, request, peer)

        world.serve = cut  # type: ignore[method-assign]


async def live(world: World, ops: list[Op], crash: Crash) -> tuple[int, list[int]]:
    """Run file operations on a test client until its simulated crash.

    Run an operation sequence until the crash; return its progress and the completed fsyncs.
    """
    begun = 0
    synced: list[int] = []

    async with trio.open_nursery() as nursery:
        home, world.nursery = world.nursery, nursery
        a = await world.client("a", timeout_s=1e6, batch_ops=6)

        async def play() -> None:
            nonlocal begun
            for index, op in enumerate(ops, 1):
                begun = index
                got = await outcome(a, op)
                if op.kind in {"fsync", "fsyncdir"} and got is None:
                    synced.append(index)
            await a.sync()
            begun = len(ops)
            crash.dead.set()

        nursery.start_soon(play)
        await crash.dead.wait()
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    world.nursery = home
    return begun, synced


def versions_allowed(node: Inode, prefix: int) -> range:
    """Return the valid versions of a file's data if a crash kept only the first operations."""
    low, high = 0, len(node.versions)
    for index, version, sets in node.marks:
        if index <= prefix:
            low = max(low, version)
        elif sets:
            high = min(high, version)
    return range(low, high)


def check_prefix(ops: list[Op], begun: int, synced: list[int], state: Any) -> None:
    """Assert that a crash kept a prefix of the client's operations, including all fsynced ones."""
    shape, data = stored(state)
    needed = names_needed(ops[:begun], synced)
    model = Model()
    for prefix in range(begun + 1):
        if prefix:
            outcome_of(model, ops[prefix - 1])
        if prefix < needed or model.shape() != shape:
            continue
        if bytes_fit(ops[:begun], prefix, synced, data):
            return
    pytest.fail(f"no prefix from {needed} to {begun} left {shape}")


def names_needed(ops: list[Op], synced: list[int]) -> int:
    """Return the shortest operation prefix that includes every synced namespace operation."""
    model = Model()
    needed = 0
    last: dict[int, int] = {}
    for index, op in enumerate(ops, 1):
        before = _concerned(model, op)
        try:
            value = model.apply(op)
        except FsError:
            continue
        if isinstance(value, Inode):
            if index in synced:
                needed = max(needed, last.get(id(value), 0))
        else:
            last.update(dict.fromkeys((id(i) for i in before + _concerned(model, op)), index))
    return needed


def _concerned(model: Model, op: Op) -> list[Inode]:
    if op.kind == "rename" and _same(model, op.path, op.other):
        return []  # nothing happens
    paths = [op.path] if op.kind in ENTRIES | ATTRIBUTES else []
    if op.kind in ENTRIES - {"link"}:
        paths.append(op.path[:-1])
    if op.kind in {"rename", "link"}:
        paths += [op.other, op.other[:-1]]
    inodes = []
    for path in paths:
        with contextlib.suppress(FsError):
            inodes.append(model.find(path))
    return inodes


def _same(model: Model, path: tuple[bytes, ...], other: tuple[bytes, ...]) -> bool:
    try:
        return model.find(path) is model.find(other)
    except FsError:
        return False


def bytes_fit(ops: list[Op], prefix: int, synced: list[int], data: dict[Any, bytes]) -> bool:
    """Return whether all file data is valid for a crash that kept the first `prefix` operations."""
    model = Model()
    files: dict[Any, Inode] = {}
    for index, op in enumerate(ops, 1):
        with contextlib.suppress(FsError):
            value = model.apply(op)
            if index in synced and isinstance(value, Inode):
                value.marks.append((0, len(value.versions) - 1, False))
        if index == prefix:
            files = model.files()
    return all(
        data[path] in {node.versions[v] for v in versions_allowed(node, prefix)}
        for path, node in files.items()
    )


def batches(ops: list[Op]) -> int:
    total = 0

    async def scenario(world: World) -> None:
        nonlocal total
        crash = Crash(world, math.inf, reply=False)
        begun, synced = await live(world, ops, crash)
        total = crash.seen
        check_prefix(ops, begun, synced, world.shared.state)

    run(scenario, seeds=1)
    return total


@pytest.mark.parametrize("seed", seeds(6))
def test_crash_leaves_a_prefix_of_the_history(seed: int) -> None:
    weights = {k: v for k, v in WEIGHTS.items() if k not in {"list", "read", "stat"}}
    ops = histories(300 + seed, 120, weights)
    total = batches(ops)
    assert total > 3
    for after in range(total):
        for reply in (False, True):

            async def scenario(world: World, at: tuple[int, bool] = (after, reply)) -> None:
                crash = Crash(world, at[0], reply=at[1])
                begun, synced = await live(world, ops, crash)
                check_prefix(ops, begun, synced, world.shared.state)

            run(scenario, seeds=1)


# --- individual scenarios


def test_operations_under_a_delegation_are_batched() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.getattr(1)
        d = await a.mkdir(1, b"d", 0o755)
        await a.mknod(d.ino, b"first", 0o644)
        before = world.calls("meta.mutate")
        for i in range(100):
            await a.mknod(d.ino, b"%d" % i, 0o644)
            await a.rename(d.ino, b"%d" % i, d.ino, b"n%d" % i)
        for i in range(50):
            await a.unlink(d.ino, b"n%d" % i)
        await a.sync()
        assert world.calls("meta.mutate") - before <= 4
        entries, _ = read.listing(world.shared.state, d.ino, 0, 200)
        assert len(entries) == 51
        assert [e.name for e in await a.list_directory("/d")] == [e.name for e in entries]
        requests = [r for m, _, r in world.log if m == "meta.mutate"]
        assert all(isinstance(r, Mutate) for r in requests)

    run(scenario)


def test_contended_delegation_does_not_ping_pong() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        await b.walk("/d")
        for i in range(200):
            await a.mknod(d, b"a%d" % i, 0o644)
            await b.mknod(d, b"b%d" % i, 0o644)
            await trio.sleep(0.05)
        recalls = world.calls("client.recall")
        assert recalls < 2.5 * 400
        taken = sum(
            type(op).__name__ == "Acquire"
            for m, _, r in world.log
            if m == "meta.mutate"
            for op in r.ops
        )
        assert taken <= 10

    run(scenario, seeds=1)


@pytest.mark.old_level
def test_a_session_that_expired_replays_its_queue() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        await a.mknod(d, b"before", 0o644)
        await a.sync()
        world.cut.add("a")
        await a.mknod(d, b"new", 0o644)
        await a.rename(d, b"before", d, b"after")
        assert {e.name for e in await b.list_directory("/d")} == {b"before"}  # a is expired
        await b.mknod(d, b"other", 0o644)
        world.cut.clear()
        await a.sync()
        names = {b"new", b"after", b"other"}
        assert {e.name for e in await b.list_directory("/d")} == names
        assert {e.name for e in await a.list_directory("/d")} == names

    run(scenario, level=levels.STALLS - 1)


@pytest.mark.parametrize(
    ("level", "kept"),
    [(levels.STALLS - 1, {b"one"}), (levels.WRITE_GRACE, set()), (levels.newest(), {b"one"})],
)
def test_conflicting_replay_fails_all_later_operations(level: int, kept: set[bytes]) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        await a.mknod(d, b"x", 0o644)
        await a.sync()
        world.cut.add("a")
        await a.mknod(d, b"one", 0o644)
        await a.unlink(d, b"x")
        await a.mknod(d, b"two", 0o644)
        handle = await a.opendir(d)
        await b.rename(d if (await b.walk("/d")).ino == d else 0, b"x", d, b"y")
        await b.mknod(d, b"x", 0o644)  # a different one
        world.cut.clear()
        with pytest.raises(FsError) as caught:
            await a.fsyncdir(handle)
        assert caught.value.errno == 5
        names = {b"x", b"y", *kept}
        assert {e.name for e in await b.list_directory("/d")} == names
        assert {e.name for e in await a.list_directory("/d")} == names
        await a.mknod(d, b"three", 0o644)
        assert (await b.walk("/d/three")).nlink == 1

    run(scenario, level=level)


def test_data_is_readable_between_commit_and_rename_replies() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        await a.write_file("/d/x", b"")
        await a.sync()
        world.reply_delay = lambda method, _: 0.2 if method == "meta.mutate" else 0.0
        await a.write_file("/d/f", b"some bytes")
        before = world.calls("meta.mutate")
        ino = (await a.walk("/d/f")).ino
        file = a.client.ownership.file(ino)
        await trio.sleep(0.8)  # the timer has queued the commit
        assert file.commit_queued
        await a.rename(d, b"f", d, b"g")
        seen = 0
        while a.client.inodes[ino].pending:
            assert await a.read_file("/d/g") == b"some bytes"
            seen += not file.unclean
            await trio.sleep(0.03)
        assert seen
        assert world.calls("meta.mutate") >= before + 2

    run(scenario)


def test_reply_deferred_by_queued_operations_is_still_applied(monkeypatch) -> None:
    """Test that a client still applies a metadata reply deferred behind its queued operations.

    A queued chmod overtakes an unlink that waits for a recall, but gets its reply last.
    """
    # Only the last attempt of an unlink names no inode, and so can be overtaken.
    monkeypatch.setattr("cfs.fs.client.names.EXACT_REMOVAL_ATTEMPTS", 0)

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        f = (await a.mknod(1, b"f", 0o644)).ino
        await a.link(f, d, b"g")
        await a.sync()
        await b.getattr(d)  # a's delegation is gone, b reads
        await a.setattr(f, mode=0o640)
        await a.sync()
        world.hold_recall = hold = trio.Event()
        world.reply_delay = lambda method, r: (
            0.3 if method == "meta.mutate" and type(r.ops[0]).__name__ == "SetAttr" else 0.0
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.unlink, d, b"g")
            await trio.sleep(0.05)
            await a.setattr(f, mode=0o600)
            await trio.sleep(0.05)
            world.hold_recall = None
            hold.set()
        assert a.client.inodes[f].pending
        await a.sync()
        actual = read.attr(world.shared.state, f)
        assert (actual.nlink, actual.mode & 0o777) == (1, 0o600)
        assert await a.getattr(f) == actual

    run(scenario)


def test_new_file_is_synced_with_one_log_entry() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        await a.mknod(d, b"first", 0o644)
        await a.sync()
        before = world.calls("meta.mutate")
        fh, _ = await a.create_file(d, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"data")
        await a.fsync(fh)
        assert world.calls("meta.mutate") == before + 1
        assert (await a.getattr(d)) == read.attr(world.shared.state, d)

    run(scenario)


def test_times_of_a_large_file_outlive_its_upload() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        await a.mknod(d, b"first", 0o644)
        for pause in (0.0, 0.7):  # before and during the upload
            fh, attr = await a.create_file(d, b"f%d" % (pause * 10), 0o644, os.O_RDWR)
            await a.write(fh, 0, b"x" * 100_000)
            if pause:
                nap = trio.Event()
                write = world.data.write

                async def held(
                    *args: Any, nap: trio.Event = nap, write: Any = write, **more: Any
                ) -> Any:
                    await nap.wait()
                    return await write(*args, **more)

                world.data.write = held  # type: ignore[method-assign]
                await trio.sleep(pause)
            calls = world.calls("meta.mutate")
            await a.setattr(attr.ino, mtime_ns=10**18, mode=0o640)
            assert world.calls("meta.mutate") == calls
            if pause:
                nap.set()
            assert (await a.getattr(attr.ino)).mtime_ns == 10**18
            await a.fsync(fh)
            await a.sync()
            actual = read.attr(world.shared.state, attr.ino)
            assert (actual.mtime_ns, actual.size, actual.mode & 0o777) == (10**18, 100_000, 0o640)
            assert await a.getattr(attr.ino) == actual

    run(scenario)


@pytest.mark.parametrize("size", [100, 900_000])
def test_file_moved_to_the_trash_keeps_its_dirty_data(size: int) -> None:
    """Test that a file moved to the trash keeps the writes that were not yet flushed.

    The file is unlinked right after the write, while its data is still uncommitted.
    """

    async def scenario(world: World) -> None:
        await world.groups[1].propose(encode_batch(Batch(1, (SetTrash(keep_s=60),))))
        files = await world.client("a")
        top = await files.make_directories("/top")
        await trio.sleep(5)  # the client learns of the trash with its next renewal
        await files.write_file("/top/file", b"x" * size)
        ino = (await files.walk("/top/file")).ino
        await files.unlink(top.ino, b"file")
        await files.sync()
        assert read.attr(world.shared.state, ino).size == size

    run(scenario)


def test_file_moved_to_the_trash_keeps_its_size_while_its_commit_is_in_flight() -> None:
    """A process that has looked the name up opens the file before the unlink is answered."""

    async def scenario(world: World) -> None:
        await world.groups[1].propose(encode_batch(Batch(1, (SetTrash(keep_s=60),))))
        files, data = await world.client("a"), b"x" * 20_000
        top = await files.make_directories("/top")
        await trio.sleep(5)  # the client learns of the trash with its next renewal
        await files.write_file("/top/first", b"")  # the second change takes the delegation
        fh, attr = await files.create_file(top.ino, b"file", 0o644, os.O_RDWR)
        await files.write(fh, 0, data)
        await files.release(fh)
        assert files.try_unlink(top.ino, b"file")
        fh = await files.open(attr.ino, os.O_RDWR | os.O_APPEND)
        assert bytes(await files.read(fh, 0, 30_000)) == data
        await files.link(attr.ino, top.ino, b"restored")
        await files.write(fh, 0, b"appended")
        await files.release(fh)
        await files.sync()
        assert await (await world.client("b")).read_file("/top/restored") == data + b"appended"

    run(scenario)


def test_setting_times_on_an_unlinked_file_loses_no_later_operations() -> None:
    """Setting the times of an unlinked file loses no later operations.

    With write-back caching, the kernel sets the times of a file after unlinking it.
    """

    async def scenario(world: World) -> None:
        files = await world.client("a")
        top = await files.make_directories("/top")
        for name in ("one", "two"):
            await files.write_file(f"/top/{name}", b"x")
            ino = (await files.walk(f"/top/{name}")).ino
            await files.unlink(top.ino, name.encode())
            changed = await files.setattr(ino, mtime_ns=1)
            assert (changed.mtime_ns, changed.nlink) == (1, 0)
        await files.sync()
        assert not await files.list_directory("/top")

    run(scenario)


def test_truncated_and_recalled_file_is_flushed_after_a_new_write() -> None:
    """Test that a new write is flushed after the file was truncated and its lease recalled.

    Regression for simulator seed 4017692246: a file's stale state object was flushed.
    """

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        handle, created = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        await a.write(handle, 0, b"x" * 100)
        await a.fsync(handle)
        await a.write(handle, 0, b"y" * 50_000)
        await a.setattr(created.ino, size=0)
        await a.release(handle)
        other = await b.open(created.ino, os.O_RDONLY)
        assert a.client.inodes.file(created.ino) is None
        assert not a.client.ownership.unclean  # a dropped `File` is not flushed
        again = await a.open(created.ino, os.O_RDWR)
        await a.write(again, 0, b"z" * 5000)
        await a.sync()
        assert await b.read(other, 0, 5001) == b"z" * 5000

    run(scenario)


def test_reading_own_writes_needs_no_layout_request():
    """Writes files like an archiver: create, write, close, then set mode and times."""

    async def scenario(world: World) -> None:
        files = await world.client("a", **EAGER)
        top = (await files.mkdir(ROOT_INO, b"d", 0o755)).ino
        created = {}
        for number in range(20):
            data = bytes([number]) * (50 * number if number % 2 else 70_000)
            handle, attr = await files.create_file(top, b"f%d" % number, 0o644, os.O_RDWR)
            await files.write(handle, 0, data)
            await files.release(handle)
            await files.setattr(attr.ino, mode=0o600, mtime_ns=5)
            created[attr.ino] = data
        await files.sync()
        before = world.calls("meta.layout")
        for ino, data in created.items():
            handle = await files.open(ino, os.O_RDONLY)
            assert await files.read(handle, 0, 1 << 20) == data
            await files.release(handle)
        assert world.calls("meta.layout") == before

    run(scenario)


def test_fsync_after_rename_skips_the_batching_delay() -> None:
    """Test that an fsync sends a preceding queued rename at once, without the batching delay."""

    async def scenario(world: World) -> None:
        a = await world.client("a")
        d = await a.make_directories("/d")
        await a.sync()
        for number in range(5):
            fh, _ = await a.create_file(d.ino, b"new", 0o644, os.O_WRONLY)
            await a.write(fh, 0, b"x" * 8192)
            await a.rename(d.ino, b"new", d.ino, b"%d" % number)
            began = trio.current_time()
            await a.fsync(fh)
            assert trio.current_time() - began < a.client.limits.linger_s
            await a.release(fh)

    run(scenario, seeds=1)


def test_an_open_directory_keeps_its_size_and_time_while_it_is_delegated() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        directory = (await files.mkdir(1, b"d", 0o755)).ino
        await files.open(directory, os.O_RDONLY)
        created = await files.mknod(directory, b"f", 0o644)
        attr = await files.getattr(directory)
        assert (attr.size, attr.mtime_ns) == (1, created.mtime_ns)

    run(scenario)


def test_a_link_beyond_the_limit_is_refused_before_it_is_queued(monkeypatch) -> None:
    monkeypatch.setattr("cfs.fs.client.leases.local_changes.NLINK_MAX", 3)

    async def scenario(world: World) -> None:
        files = await world.client("a")
        await files.getattr(ROOT_INO)
        directory = (await files.mkdir(ROOT_INO, b"d", 0o755)).ino
        file = (await files.mknod(directory, b"1", 0o644)).ino
        for name in (b"2", b"3"):
            await files.link(file, directory, name)
        with pytest.raises(FsError) as refusal:
            await files.link(file, directory, b"4")
        assert refusal.value.errno == errno.EMLINK
        await files.unlink(directory, b"2")
        assert (await files.link(file, directory, b"4")).nlink == 3

    run(scenario, seeds=1)
