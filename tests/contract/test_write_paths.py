"""One suite for storing segments from Python and from the native engine, with failures."""

from __future__ import annotations

import errno
import itertools
import random
import ssl
import struct
import threading
from pathlib import Path

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.loads import Standing
from cfs.core.api.store import GetFragment, PutFragment
from cfs.core.api.volumes import DEFAULT_SCOPE, Limits, Scope
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import NoSpace
from cfs.core.ids import in_volume
from cfs.core.segment import container, record
from cfs.fs.data.native_writer import NativeWriter
from cfs.fs.data.sender import encode
from cfs.fs.disk.real import RealFile
from cfs.fs.store import service
from cfs.net.pacer import Pacer
from cfs.net.tls import TlsTransport
from tests.contract.native_storage import PATHS, RED, runner

cfs_engine = pytest.importorskip("cfs_engine")

STORED, DECLINED, CLOSED = b"\0", b"\1", b""
TENANT = Scope(volume=RED, tenant=True)
PAYLOAD = b"p" * 70_000


@pytest.fixture
def run(tmp_path):
    return runner(tmp_path)


def chunks_of(*sizes):
    rng = random.Random(sizes[0])
    return [EncryptedChunk(rng.randbytes(32), 1, size + 7, rng.randbytes(size)) for size in sizes]


CHUNKS = chunks_of(200_001, 35, 260_000, 131_072)


def sender_of(storage, path, pacer=None):
    sender = storage.uploader.sender
    if path != "python":
        trust = cfs_engine.Trust(storage.identity("client", "a client"), ())
        sender.native = NativeWriter(trust, pacer or Pacer())
        sender.native.set_map(storage.map)
        storage.nursery.start_soon(sender.native.run)
    storage.rpc_puts = 0
    return sender


async def send_and_compare(storage, sender, chunks=CHUNKS):
    """Store a segment, compare its records with Python's encoding, and return their nodes."""
    refs = await sender.send(chunks)
    segment, profile = refs[0].segment, Profile(refs[0].data, refs[0].parity)
    encoded = encode(chunks, profile)
    assert [(r.at, r.segment_length) for r in refs] == [
        (r.at, encoded.length) for r in encoded.rows
    ]
    live = [node for node, scope in storage.scopes.items() if not scope.cancel_called]
    holders = []
    for index, fragment in enumerate(encoded.fragments):
        [node] = [node for node in live if await storage.services[node].location(segment, index)]
        _, data = await storage.call(node, "store.get", GetFragment(segment=segment, index=index))
        assert bytes(data) == bytes(fragment)
        check_record(storage.services[node].committers()[0].disk, segment, index, bytes(fragment))
        holders.append(node)
    return holders


def check_record(disk, segment, index, fragment):
    _, entry = disk.find(segment, index)
    stored = Path(disk.log_path(entry.log_file)).read_bytes()[entry.offset :][: entry.span]
    header = record.decode_header(
        stored, record.place_of(disk.disk_id, entry.log_file, entry.offset)
    )
    assert header.block_crcs == record.checksum_blocks(fragment)
    assert stored[header.payload_start :] == fragment + bytes(header.span - header.length)


async def eventually(condition):
    while not condition():  # noqa: ASYNC110 - the runner has a timeout
        await trio.sleep(0.01)


# --- both paths


@pytest.mark.parametrize(
    ("path", "profile"),
    [
        *itertools.product(["python", "engine without server"], [(2, 1)]),
        *itertools.product(["engine"], [(2, 1), (1, 2), (5, 3)]),
    ],
)
def test_every_path_stores_the_same_records(run, path, profile):
    largest = [262_000] * 16
    largest.append(container.SEGMENT_BYTES_MAX - container.built_length(17, sum(largest)))

    async def test(storage):
        for chunks in CHUNKS, chunks_of(*[40] * 4096), chunks_of(*largest):
            for _ in range(5):  # on a stalled machine the engine times out and falls back
                await send_and_compare(storage, sender_of(storage, path), chunks)
                if path != "engine" or not storage.rpc_puts:
                    break
            assert storage.rpc_puts == (0 if path == "engine" else 3)
        assert bool(storage.uploader.sender.counters.native_bytes) == (path == "engine")

    run(test, path, profile)


@PATHS
def test_a_segment_is_replicated_beside_a_node_that_has_stopped(run, path):
    async def test(storage):
        sender = sender_of(storage, path)
        await send_and_compare(storage, sender)
        storage.scopes[2].cancel()
        assert sorted(await send_and_compare(storage, sender)) == [1, 3]

    run(test, path)


@PATHS
def test_a_fragment_whose_sync_fails_is_not_acknowledged(run, path, monkeypatch):
    def fail():
        raise OSError(errno.EIO, "the disk failed")

    async def test(storage):
        disk = storage.services[2].committers()[0].disk
        monkeypatch.setattr(disk._log, "sync", fail)
        assert sorted(await send_and_compare(storage, sender_of(storage, path))) == [1, 3]
        assert disk.fenced

    run(test, path)


@PATHS
def test_full_disks_are_reported(run, path):
    async def test(storage):
        for node in storage.services.values():
            node.committers()[0].disk.reserve_bytes = 1 << 60
        with pytest.raises(NoSpace):
            await sender_of(storage, path).send(CHUNKS)

    run(test, path)


# --- the engine's client


def test_a_slow_sync_is_timed_and_awaited_by_rpc(run, monkeypatch):
    released, sync = threading.Event(), RealFile.sync

    async def test(storage):
        monkeypatch.setattr(RealFile, "sync", lambda file: released.wait(60) and sync(file))
        sender, committer = sender_of(storage, "engine"), storage.services[1].committers()[0]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_and_compare, storage, sender)
            await eventually(lambda: storage.rpc_puts)
            released.set()
        assert sender.native.failures
        assert sum(committer.writes.counts) > 1

    run(test)


@pytest.mark.parametrize("failpoint", ["send", "serve"])
def test_a_panic_leaves_the_fragments_to_python(run, failpoint):
    async def test(storage):
        cfs_engine.set_failpoint(failpoint, True)
        sender = sender_of(storage, "engine")
        assert len(await send_and_compare(storage, sender)) == 3
        assert not cfs_engine.set_failpoint(failpoint, False)
        assert storage.rpc_puts
        assert (sender.native.failures, sender.counters.abandoned) == (1, 0)

    run(test)


@pytest.mark.parametrize(("level", "rate"), [(levels.NATIVE_PUTS - 1, 0), (0, 1 << 30)])
def test_an_older_cluster_and_a_limited_tenant_use_rpc(run, level, rate):
    async def test(storage):
        pacer = Pacer()
        pacer.adopt(Standing(limits=Limits(bytes_per_s=rate)))
        sender = sender_of(storage, "engine", pacer)
        await send_and_compare(storage, sender)
        assert (storage.rpc_puts, sender.native.failures) == (3, 0)

    run(test, "engine", (2, 1), level)


# --- the engine's server


def request(number, volume=0, **fields):
    segment = in_volume(number.to_bytes(16, "big"), volume)
    put = PutFragment(segment=segment, index=0, data=2, parity=1, segment_length=140_000, epoch=1)
    return framed(msgspec.msgpack.encode(msgspec.structs.replace(put, **fields)))


def framed(message):
    return struct.pack(">BI", len(message), len(PAYLOAD)) + message + PAYLOAD


async def connect(storage, identity):
    """Return a function that sends bytes to the first node through OpenSSL, and gets the reply."""
    context = identity.context(server=False)
    context.set_alpn_protocols([cfs_engine.PUTS_ALPN.decode()])
    tcp = await trio.open_tcp_stream("127.0.0.1", storage.map.node(1).port)
    stream = trio.SSLStream(tcp, context)

    async def close_at_end():
        async with tcp:
            await trio.sleep_forever()

    async def put(data):
        try:
            await stream.send_all(data)
            return bytes(await stream.receive_some())
        except (trio.BrokenResourceError, ssl.SSLError):
            return CLOSED

    storage.nursery.start_soon(close_at_end)
    return put


@pytest.mark.parametrize(
    ("role", "scope", "data", "reply"),
    [
        pytest.param("client", DEFAULT_SCOPE, request(1), STORED, id="valid"),
        pytest.param("reader", DEFAULT_SCOPE, request(1), DECLINED, id="role"),
        pytest.param("client", DEFAULT_SCOPE, request(1, RED), DECLINED, id="volume"),
        pytest.param("client", TENANT, request(1), DECLINED, id="tenant's volume"),
        pytest.param("client", TENANT, request(1, RED), DECLINED, id="tenant's session"),
        pytest.param("client", DEFAULT_SCOPE, request(1, replace=True), DECLINED, id="replace"),
        pytest.param("client", DEFAULT_SCOPE, request(1, index=3), DECLINED, id="index"),
        pytest.param("client", DEFAULT_SCOPE, framed(b"\xc1"), DECLINED, id="message"),
        pytest.param("client", DEFAULT_SCOPE, b"\1\0\x40\0\1", CLOSED, id="length"),
    ],
)
def test_the_server_admits_only_what_rpc_admits(run, role, scope, data, reply):
    async def test(storage):
        put = await connect(storage, storage.identity(role, "a member", scope=scope))
        assert await put(data) == reply
        index = storage.services[1].committers()[0].disk.index
        assert index.total.fragments == 1 + (reply == STORED)

    run(test)


def test_a_revocation_ends_an_open_connection(run):
    async def test(storage):
        identity = storage.identity("client", "a client")
        put = await connect(storage, identity)
        assert await put(request(1)) == STORED
        assert storage.usage.received_bytes == len(PAYLOAD)
        storage.trusts[1].replace(storage.identities[1], [TlsTransport(identity).subject.serial])
        assert await put(request(2)) == CLOSED

    run(test)


def test_declined_fragments_leave_no_memory_reserved(run):
    async def test(storage):
        storage.services[1].committers()[0].stop()
        put = await connect(storage, storage.identity("client", "a client"))
        small = request(1)
        large = small[:1] + struct.pack(">I", 4 << 20) + small[5:] + bytes((4 << 20) - len(PAYLOAD))
        assert [await put(large) for _ in range(18)] == [DECLINED] * 18

    run(test)


def test_a_tenant_is_charged_and_throttled(run, monkeypatch):
    async def is_writer(_writer):
        return True

    async def test(storage):
        put = await connect(storage, storage.identity("client", "a tenant", scope=TENANT))
        assert await put(request(1, RED)) == STORED
        load = storage.meter.take()[RED]
        assert (load.operations, load.bytes) == (1, len(PAYLOAD) * 2 // 3)
        storage.meter.adopt(RED, Standing(limits=Limits(bytes_per_s=1 << 30), bytes_debt_s=1000))
        assert await put(request(2, RED)) == DECLINED

    monkeypatch.setattr(service, "_is_no_writer", is_writer)
    run(test)
