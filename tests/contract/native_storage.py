"""Storage nodes on real disks and TLS connections, for the suites of the data paths."""

from __future__ import annotations

import contextlib
import functools
import random
import ssl
import struct
import time

import pytest
import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role
from cfs.core.api.volumes import DEFAULT_SCOPE
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import Unavailable
from cfs.core.kv import MemoryStore
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.native_reader import NativeReader
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.uploader import Run, Uploader
from cfs.fs.disk.real import RealDirectory
from cfs.fs.store.fragment_server import FragmentServer
from cfs.fs.store.service import DiskHandle, StorageService
from cfs.net import native
from cfs.net.certificates import Authority, make_request, new_key
from cfs.net.identity import Identity
from cfs.net.meter import Meter
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads
from cfs.net.tls import TlsTransport
from cfs.net.usage import Usage

if not native.available():
    pytest.skip(native.why_unavailable(), allow_module_level=True)

import cfs_engine

CLUSTER = b"c" * 16
DATA = random.Random(1).randbytes(1_500_000) + b"".join(b"%d," % n for n in range(300_000))
PATHS = pytest.mark.parametrize("path", ["python", "engine", "engine without server"])
TIMEOUT_S = 120
RED = 1


async def hold(_connection):
    await trio.sleep_forever()


class Storage:
    """A node for each fragment. RPCs are direct calls, and the engine connects through TLS."""

    def __init__(self, nursery):
        self.nursery = nursery
        self.authority = Authority.create(CLUSTER, now_s=int(time.time()))
        self.cipher = ChunkCipher(
            {1: bytes(32), RED << 16 | 1: b"r" * 32}, 1, engine=native.volume_key
        )
        self.services, self.servers, self.trusts, self.identities, self.scopes = {}, {}, {}, {}, {}
        self.usage, self.meter = Usage(), Meter()
        self.map = None
        self.rpc_reads = self.rpc_puts = 0

    def identity(self, role, name, *, age_s=0, authority=None, scope=DEFAULT_SCOPE):
        key, now_s = new_key(), int(time.time()) - age_s
        issuer = authority or self.authority
        certificate = issuer.issue(
            make_request(key), role=role, name=name, now_s=now_s, scope=scope
        )
        return Identity(key, certificate, self.authority.bundle)

    async def run_node(self, number, directory, serves, task_status):
        files = RealDirectory(directory)
        service = self.services[number] = StorageService(
            node_id=number,
            cluster_id=CLUSTER,
            threads=TrioThreads(),
            clock=SystemClock(),
            disks=[DiskHandle(name="d", directory=files, open_store=lambda _: MemoryStore())],
            entropy=SystemEntropy(),
            cluster_map=lambda: self.map,
            reserve_bytes=0,
        )
        self.usage.wrap(service.handlers)
        identity = self.identities[number] = self.identity("storage", f"node {number}")
        transport = TlsTransport(identity)
        listener = await transport.listen("127.0.0.1", 0)
        async with trio.open_nursery() as nursery:
            self.scopes[number] = nursery.cancel_scope
            if serves:
                trust = self.trusts[number] = cfs_engine.Trust(identity, ())
                self.servers[number] = FragmentServer(
                    service=service,
                    transport=transport,
                    trust=trust,
                    usage=self.usage,
                    meter=self.meter,
                )
                nursery.start_soon(self.servers[number].run)
            await nursery.start(service.run)
            nursery.start_soon(listener.serve, hold)
            node = Node(
                node_id=number,
                name=f"node {number}",
                role=Role.STORAGE,
                host="127.0.0.1",
                port=listener.port,
                domain=str(number),
                state=NodeState.IN,
            )
            task_status.started(node)

    async def call(self, node, method, request, payload=b"", **_options):
        if self.scopes[node].cancel_called:
            raise Unavailable("down")
        self.rpc_reads += method == "store.get"
        self.rpc_puts += method == "store.put"
        answer = self.services[node].handlers[method](None, request, payload)
        if hasattr(answer, "__await__"):
            answer = await answer
        return answer if isinstance(answer, tuple) else (answer, b"")

    async def write(self, volume=0):
        uploader = self.uploader = Uploader(
            pool=self,
            cluster_map=lambda: self.map,
            cipher=self.cipher,
            threads=TrioThreads(),
            session=lambda: 1,
            refresh=trio.lowlevel.checkpoint,
        )
        [self.extents] = await uploader.write([Run(0, DATA)], volume=volume)
        self.segment = self.extents[0].segment
        self.members = Nodes(lambda: self.map).members(self.segment)

    def reader(self, revoked=(), scope=DEFAULT_SCOPE):
        trust = cfs_engine.Trust(self.identity("client", "a client", scope=scope), revoked)
        reader = NativeReader(trust, lambda: self.cipher)
        reader.set_map(self.map)
        self.nursery.start_soon(reader.run)
        return reader

    def fetcher(self, path, disk=None):
        fetcher = Fetcher(
            pool=self,
            cluster_map=lambda: self.map,
            cipher=self.cipher,
            threads=TrioThreads(),
            cache_bytes=0,
            disk=disk,
        )
        if path != "python":
            fetcher.use(self.reader())
        return fetcher

    def damage(self, index):
        disk = self.services[self.members[index]].committers()[0].disk
        _, entry = disk.find(self.segment, index)
        with open(disk.log_path(entry.log_file), "r+b") as volume:  # noqa: PTH123
            volume.seek(entry.payload_at)
            volume.write(bytes(entry.payload_length))

    @contextlib.asynccontextmanager
    async def connected(self, identity):
        """Yield a function that reads the first fragment through OpenSSL; b"" if disconnected."""
        context = identity.context(server=False)
        context.set_alpn_protocols([cfs_engine.FRAGMENTS_ALPN.decode()])
        tcp = await trio.open_tcp_stream("127.0.0.1", self.map.node(self.members[0]).port)
        stream = trio.SSLStream(tcp, context)

        async def get(offset=0, length=100):
            try:
                await stream.send_all(struct.pack(">16sHII", self.segment, 0, offset, length))
                return bytes(await stream.receive_some())
            except (trio.BrokenResourceError, ssl.SSLError):
                return b""

        async with tcp:
            yield get


def runner(tmp_path):
    """Return a function that runs a test on new nodes, which hold `DATA`."""

    async def main(test, path="engine", profile=(2, 1), level=0):
        numbers = tuple(range(1, sum(profile) + 1))
        with trio.fail_after(TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                storage, nodes = Storage(nursery), []
                for number in numbers:
                    directory = tmp_path / str(number)
                    directory.mkdir()
                    start = functools.partial(storage.run_node, number, directory, path == "engine")
                    nodes.append(await nursery.start(start))
                storage.map = ClusterMap(
                    epoch=1,
                    cluster_id=CLUSTER,
                    name="c",
                    site=0,
                    shard_count=1,
                    key_version=1,
                    profile=Profile(*profile),
                    nodes=tuple(nodes),
                    groups=(),
                    placement=tuple(numbers[n:] + numbers[:n] for n in range(3)),
                    level=level or levels.newest(),
                )
                await storage.write()
                await test(storage)
                nursery.cancel_scope.cancel()

    return functools.partial(trio.run, main)
