"""One suite for reads in Python and in the native engine, on real disks and TLS connections."""

from __future__ import annotations

import contextlib
import random
import select
import socket
import struct
import time

import msgspec
import pytest
import trio

from cfs.core.api.loads import Standing
from cfs.core.api.meta import Extent
from cfs.core.api.store import DeleteSegments, GetFragment, PutFragment
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Limits, Scope
from cfs.core.errors import Corrupt, NotFound
from cfs.core.meta.extents import extent_of
from cfs.fs.client import range_reader
from cfs.fs.data.cache_directory import CacheDirectory
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.fetcher import UNCACHED_READ_BYTES
from cfs.net import native
from cfs.net.certificates import Authority
from cfs.net.histogram import BOUNDS_S
from tests.contract.native_storage import CLUSTER, DATA, PATHS, RED, TIMEOUT_S, runner

if not native.available():
    pytest.skip(native.why_unavailable(), allow_module_level=True)

import cfs_engine


@pytest.fixture
def run(tmp_path):
    return runner(tmp_path)


# --- both paths


@PATHS
@pytest.mark.parametrize(("profile", "level"), [((2, 1), 0), ((1, 2), 0), ((2, 1), 3)])
def test_any_range_reads_back(run, path, profile, level):
    async def read_all(storage):
        fetcher, rng = storage.fetcher(path), random.Random(2)
        storage.rpc_reads = 0
        assert await fetcher.read(storage.extents, 0, len(DATA)) == DATA
        for length in (1, 4096, 40_000, 300_000) * 5:
            at = rng.randrange(len(DATA) - length)
            assert await fetcher.read(storage.extents, at, length) == DATA[at : at + length]
        if fetcher.native is not None:
            fetcher.native.collect()
        assert fetcher.counters.bytes_read >= sum(extent.stored for extent in storage.extents)
        return not storage.rpc_reads

    async def test(storage):
        # on a stalled machine the engine may time out and fall back; `run` has a timeout
        while not (natively := await read_all(storage)) and path == "engine":
            await trio.lowlevel.checkpoint()
        assert natively == (path == "engine")

    run(test, path, profile, level)


@pytest.mark.parametrize(("first", "second"), [("python", "engine"), ("engine", "python")])
@pytest.mark.parametrize(("at", "length"), [(0, 600_000), (40_000, 4096)])
def test_both_paths_fill_read_and_repair_one_disk_cache(
    run, tmp_path, monkeypatch, first, second, at, length
):
    async def read(storage, path):
        """Read through a new client, and wait until it has cached all that it fetched."""
        disk = DiskCache(CacheDirectory(tmp_path / "cache", CLUSTER, 64 << 20))
        await disk.start(storage.nursery)
        fetcher = storage.fetcher(path, disk)
        assert await fetcher.read(storage.extents, at, length) == DATA[at : at + length]
        if fetcher.native is not None:
            fetcher.native.collect()
        while disk.counters.written_bytes < fetcher.counters.bytes_read:  # noqa: ASYNC110
            await trio.sleep(0.01)
        return disk.counters

    async def test(storage):
        assert (await read(storage, first)).corrupt == 0
        cached = await read(storage, second)
        assert (cached.miss_bytes, cached.written_bytes) == (0, 0)
        assert 0 < cached.hit_bytes < max(2 * length, 33 << 10)
        for file in (tmp_path / "cache").glob("*/*-*"):
            file.write_bytes(b"x" * file.stat().st_size)
        assert (await read(storage, second)).corrupt > 0
        assert (await read(storage, first)).hit_bytes == cached.hit_bytes

    monkeypatch.setattr("cfs.fs.data.disk_cache.READ_TIMEOUT_S", TIMEOUT_S)
    run(test)


def test_the_engine_fills_a_buffer_with_any_range_or_says_that_it_has_not(run):
    async def read(fetcher, extents, at, length):
        into = memoryview(bytearray(b"?" * length))
        if (fetch := fetcher.start_read(extents, at, into)) is None:
            return None
        await fetch.done.wait()
        return None if fetch.plains is None else bytes(into)

    async def test(storage):
        fetcher, rng = storage.fetcher("engine"), random.Random(3)
        for length in (1, 40_000, 300_000, range_reader.PIECE_BYTES) * 5:
            at = rng.randrange(len(DATA) - length)
            while (data := await read(fetcher, storage.extents, at, length)) is None:  # noqa: ASYNC110
                await trio.sleep(0.1)  # on a stalled machine the engine may time out
            assert data == DATA[at : at + length]
        part = storage.extents[0], 0, 10
        for size in (9, 11):
            assert fetcher.native.start([part], memoryview(bytearray(size))) is None
        assert await read(storage.fetcher("python"), storage.extents, 0, 10) is None
        storage.damage(0)
        assert await read(fetcher, storage.extents, 10, 300_000) is None

    run(test)


def test_a_range_that_is_read_again_soon_goes_through_the_cache(run):
    async def test(storage):
        fetcher = storage.fetcher("engine")
        fetcher.cache_bytes_max = 2 * UNCACHED_READ_BYTES

        def starts(at):
            return fetcher.start_read(storage.extents, at, memoryview(bytearray(9))) is not None

        assert [starts(at) for at in (0, 0, 1, 2, 2, 0)] == [True, False, True, True, False, True]
        await fetcher.read(storage.extents, 0, 9)
        assert not starts(3)

    run(test)


@PATHS
def test_a_stopped_node_is_bypassed(run, path):
    async def test(storage):
        fetcher = storage.fetcher(path)
        assert await fetcher.read(storage.extents, 0, len(DATA)) == DATA
        storage.scopes[storage.members[0]].cancel()
        while not fetcher.counters.degraded:
            assert await fetcher.read(storage.extents, 0, len(DATA)) == DATA

    run(test, path)


@PATHS
def test_damage_is_reported_to_the_node_and_never_returned(run, path):
    async def test(storage):
        suspects = []
        storage.services[storage.members[0]].suspect = lambda *fragment: suspects.append(fragment)
        storage.damage(0)
        assert await storage.fetcher(path).read(storage.extents, 10, 4096) == DATA[10:4106]
        assert (storage.segment, 0) in suspects
        storage.damage(2)
        with pytest.raises(Corrupt):
            await storage.fetcher(path).read(storage.extents, 10, 4096)

    run(test, path)


@PATHS
def test_a_deleted_segment_is_not_found(run, path):
    async def test(storage):
        fetcher = storage.fetcher(path)
        assert await fetcher.read(storage.extents, 0, 10) == DATA[:10]
        delete = DeleteSegments(segments=(storage.segment,), round_number=1)
        for node in storage.members:
            await storage.call(node, "store.delete", delete)
        with pytest.raises(NotFound):
            await fetcher.read(storage.extents, 0, 10)

    run(test, path)


@PATHS
def test_invalid_extents_are_corrupt(run, path):
    async def test(storage):
        for change in ({"data": 0}, {"at": 1 << 40}, {"raw": 1 << 30}, {"key_version": 9}):
            extent = msgspec.structs.replace(storage.extents[0], **change)
            with pytest.raises(Corrupt):
                await storage.fetcher(path).read([extent], 0, extent.length)

    run(test, path)


# --- the fragment server


def test_the_server_checks_ranges_counts_reads_and_follows_a_repair(run):
    async def test(storage):
        node, segments = storage.members[0], []
        storage.services[node].note_read = segments.append
        request = GetFragment(segment=storage.segment, index=0)
        info, fragment = await storage.call(node, "store.get", request)
        async with storage.connected(storage.identity("reader", "r")) as get:
            assert await get(7) == b"\0" + fragment[7:107]
            assert await get(info.length - 99) == b"\1"
            storage.damage(0)
            put = PutFragment(
                segment=storage.segment,
                index=0,
                data=2,
                parity=1,
                repair=True,
                replace=True,
                segment_length=info.segment_length,
            )
            await storage.call(node, "store.put", put, bytes(fragment))
            assert await get(7) == b"\0" + fragment[7:107]
            assert await get(0, 1 << 30) == b""
        storage.servers[node].collect()
        assert (storage.usage.totals()["store.get"].count, storage.usage.sent_bytes) == (2, 200)
        assert set(segments) == {storage.segment}

    run(test)


def test_the_server_refuses_tokens_expired_certificates_and_other_authorities(run):
    async def test(storage):
        other = Authority.create(CLUSTER, now_s=int(time.time()))
        for identity in (
            storage.identity("enrol", "token"),
            storage.identity("client", "old", age_s=40 * 86_400),
            storage.identity("client", "foreign", authority=other),
        ):
            async with storage.connected(identity) as get:
                assert await get() == b""

    run(test)


@pytest.mark.parametrize("change", ["revoked", "retired"])
def test_a_change_of_trust_ends_open_connections(run, change):
    async def test(storage):
        node, client = storage.members[0], storage.identity("client", "c")
        async with storage.connected(client) as get:
            assert len(await get()) == 101
            if change == "retired":
                storage.authority = storage.authority.rotated(now_s=int(time.time())).retired()
            revoked = [client.subject.serial] if change == "revoked" else []
            storage.trusts[node].replace(storage.identity("storage", f"node {node}"), revoked)
            assert await get() == b""
        async with storage.connected(storage.identity("client", "c")) as renewed:
            assert len(await renewed()) == 101

    run(test)


@pytest.mark.acceptance
def test_a_remembered_certificate_still_expires(run):
    async def test(storage):
        lifetime_s = storage.identity("client", "c").subject.not_after_s - int(time.time())
        client = storage.identity("client", "c", age_s=lifetime_s - 8)
        async with storage.connected(client) as get:
            assert len(await get()) == 101
            while await get():  # noqa: ASYNC110
                await trio.sleep(0.2)
        assert time.time() >= client.subject.not_after_s
        async with storage.connected(client) as get:
            assert await get() == b""

    run(test)


def test_the_client_refuses_a_revoked_or_different_node(run):
    async def test(storage):
        node, parts = storage.members[0], [(storage.extents[0], 0, 10)]
        assert await storage.reader([storage.identities[node].subject.serial]).read(parts) is None
        for role, name in (("storage", "another"), ("meta", f"node {node}")):
            storage.trusts[node].replace(storage.identity(role, name), ())
            assert await storage.reader().read(parts) is None
        storage.trusts[node].replace(storage.identities[node], ())
        while (plains := await storage.reader().read(parts)) is None:  # noqa: ASYNC110
            await trio.sleep(1)  # on a stalled machine the engine may time out
        assert plains == [DATA[:10]]

    run(test)


# --- lent tables, with a socket in place of /dev/fuse

INO = 7


def fuse_read(offset, size, opcode=15):
    return struct.pack("=IIQQ16xQQI20x", 80, opcode, 2, INO, 1, offset, size)


@contextlib.contextmanager
def lent(storage, extents, scope=DEFAULT_SCOPE):
    reader = storage.reader(scope=scope)
    reader.share_keys()
    tables = reader.engine
    tables.renew(INO, tables.now() + 3600)
    tables.lend(INO, 0, len(DATA), extents)
    kernel, daemon = trio.socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    device = cfs_engine.Device(tables, daemon.fileno(), BOUNDS_S)
    with kernel, daemon, contextlib.closing(device):
        yield tables, device, kernel


async def returned(device):
    while not (requests := device.events().requests):
        await trio.lowlevel.wait_readable(device.fileno())
    return requests


def test_a_table_serves_only_lent_bytes_until_it_expires(run):
    async def test(storage):
        with lent(storage, [Extent(offset=0, length=len(DATA))]) as (tables, device, kernel):
            tables.withdraw_range(INO, 5000, 5001)
            assert not device.offer(fuse_read(4096, 4096))
            assert not device.offer(fuse_read(len(DATA) - 1, 2))
            assert device.offer(fuse_read(5001, 10))
            assert await kernel.recv(100) == struct.pack("=IiQ", 26, 0, 2) + bytes(10)
            tables.renew(INO, tables.now())
            assert not device.offer(fuse_read(5001, 10))

    run(test)


def test_a_reply_stops_at_the_end_of_the_file_but_the_request_comes_back_whole(run):
    async def test(storage):
        last = fuse_read(len(DATA) - 10, 4096)
        with lent(storage, storage.extents) as (_, device, kernel):
            assert device.offer(last, len(DATA))
            assert await kernel.recv(100) == struct.pack("=IiQ", 26, 0, 2) + DATA[-10:]
        with lent(storage, storage.extents) as (tables, device, kernel):  # nothing is cached
            assert device.offer(last, len(DATA))  # it waits for this thread, which runs the nodes
            tables.withdraw(INO)
            assert await returned(device) == [last]

    run(test)


@pytest.mark.parametrize("end", ["withdrawn", "expired"])
def test_a_read_in_flight_comes_back_when_its_loan_ends(run, end):
    async def test(storage):
        with lent(storage, storage.extents) as (tables, device, kernel):
            assert device.offer(fuse_read(0, 10))  # it waits for this thread, which runs the nodes
            if end == "withdrawn":
                tables.withdraw(INO)
            tables.renew(INO, tables.now() + (3600 if end == "withdrawn" else 0))
            assert await returned(device) == [fuse_read(0, 10)]
            assert not kernel.is_readable()

    run(test)


def test_a_failed_read_comes_back_and_further_ones_are_declined(run):
    async def test(storage):
        storage.damage(0)
        with lent(storage, storage.extents) as (tables, device, kernel):
            assert device.offer(fuse_read(0, 10))
            assert await returned(device) == [fuse_read(0, 10)]
            assert not kernel.is_readable()
            tables.set_map([], storage.map.placement)
            assert not device.offer(fuse_read(0, 10))

    run(test)


def test_the_shift_ends_at_the_first_other_request(run):
    async def test(storage):
        with lent(storage, [Extent(offset=0, length=len(DATA))]) as (_, device, kernel):
            write = fuse_read(0, 3, opcode=16) + b"new"
            for request in (fuse_read(0, 10), write, fuse_read(0, 10)):
                await kernel.send(request)
            device.begin_shift()
            assert await returned(device) == [write]
            assert len(await kernel.recv(100)) == 26
            assert not kernel.is_readable()

    run(test)


def test_a_request_does_not_wait_for_a_stalled_read(run):
    async def test(storage):
        with lent(storage, storage.extents) as (_, device, kernel):
            write = fuse_read(0, 3, opcode=16) + b"new"
            for request in (fuse_read(0, 10), write):
                await kernel.send(request)
            device.begin_shift()
            # Blocking this thread stalls the nodes. The read comes back when it times out.
            while not (requests := device.events().requests):
                assert select.select([device], [], [], TIMEOUT_S)[0]
            return requests[0] == write

    async def repeat(storage):
        while not await test(storage):  # noqa: ASYNC110 - the machine itself may stall
            await trio.sleep(1)

    run(repeat)


# --- panics


@contextlib.contextmanager
def panicking(failpoint):
    cfs_engine.set_failpoint(failpoint, armed=True)
    try:
        yield
    finally:
        missed = cfs_engine.set_failpoint(failpoint, armed=False)
    assert not missed


def test_python_repeats_a_fetch_that_panicked(run):
    async def test(storage):
        fetcher = storage.fetcher("engine")
        with panicking("fetch"):
            assert await fetcher.read(storage.extents, 0, 10) == DATA[:10]
        fetcher.native.collect()
        assert (fetcher.native.failures, fetcher.native.fetched_bytes) == (1, 0)
        while not fetcher.native.fetched_bytes:
            assert await fetcher.read(storage.extents, 0, 10) == DATA[:10]
            fetcher.native.collect()

    run(test)


def test_a_panic_returns_one_fuse_request_and_the_next_is_answered(run):
    async def test(storage):
        with lent(storage, [Extent(offset=0, length=len(DATA))]) as (_, device, kernel):
            with panicking("fetch"):
                for _ in range(2):
                    await kernel.send(fuse_read(0, 10))
                device.begin_shift()
                assert await returned(device) == [fuse_read(0, 10)]
            assert await kernel.recv(100) == struct.pack("=IiQ", 26, 0, 2) + bytes(10)

    run(test)


def test_a_panic_in_the_server_closes_one_connection(run):
    async def test(storage):
        client = storage.identity("client", "c")
        async with storage.connected(client) as get:
            assert len(await get()) == 101
            async with storage.connected(client) as other:
                with panicking("serve"):
                    assert await other() == b""
            assert len(await get()) == 101

    run(test)


# --- volumes


def test_the_server_confines_members_to_their_volumes(run):
    members = [
        ("client", DEFAULT_SCOPE),
        ("gateway", DEFAULT_SCOPE),
        ("client", Scope(0, tenant=True)),
        ("reader", Scope(RED, tenant=True)),
        ("client", Scope(RED << 8, tenant=True)),
        ("gateway", WHOLE_CLUSTER),
        ("admin", DEFAULT_SCOPE),
    ]

    async def answers(storage):
        lengths = []
        for role, scope in members:
            async with storage.connected(storage.identity(role, "a?b", scope=scope)) as get:
                lengths.append(len(await get()))
        return lengths

    async def test(storage):
        assert await answers(storage) == [101, 101, 101, 1, 1, 101, 101]
        await storage.write(RED)
        assert await answers(storage) == [1, 1, 1, 101, 1, 101, 101]

    run(test)


def test_a_tenant_s_native_reads_are_counted_and_stop_beyond_the_limit(run):
    async def test(storage):
        await storage.write(RED)
        storage.meter.adopt(RED, Standing(limits=Limits(bytes_per_s=1000)))
        tenant = storage.identity("client", "c", scope=Scope(RED, tenant=True))
        async with storage.connected(tenant) as get:
            for _ in range(3):
                assert len(await get(length=8000)) == 8001
            storage.servers[storage.members[0]].collect()
            assert len(await get()) == 1
        assert storage.meter.take()[RED].bytes == 24_000
        async with storage.connected(storage.identity("admin", "a")) as get:
            assert len(await get()) == 101

    run(test)


def test_the_engine_waits_for_its_pace_until_that_is_lifted(run):
    async def test(storage):
        await storage.write(RED)
        reader = storage.reader(scope=Scope(RED, tenant=True))
        first = storage.extents[0]
        reader.engine.set_pace(0, 1)
        assert await reader.read([(first, 0, first.raw)]) == [DATA[: first.raw]]
        with trio.move_on_after(0.3) as waited:
            await reader.read([(first, 0, first.raw)])
        assert waited.cancelled_caught
        reader.engine.set_pace(0, 0)
        assert await reader.read([(first, 0, first.raw)]) == [DATA[: first.raw]]

    run(test)


def test_a_forged_chunk_id_gets_none_of_another_volume_s_plaintext(run):
    async def test(storage):
        used = [e for e in storage.extents if e.offset < 1 << 20]
        victim, cipher = used[-1], storage.cipher.of(RED)
        [ref] = await storage.uploader.pack([cipher.encrypt(bytes(victim.raw), victim.chunk_id)])
        forged = extent_of(used[-1].offset + victim.length, ref)
        with lent(storage, [*used, forged], WHOLE_CLUSTER) as (_, device, kernel):
            assert device.offer(fuse_read(forged.offset - 10, 20))
            expected = DATA[forged.offset - 10 : forged.offset] + bytes(10)
            assert (await kernel.recv(100))[16:] == expected

    run(test)
