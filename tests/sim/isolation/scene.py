"""A simulated cluster with the volumes `red` and `blue`, their owners, and a rogue member.

Everything that an owner stores has `secret` in its name or contents. The owners stay connected and
keep their leases, locks and open files.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import random
from collections.abc import Iterable
from typing import Any

import msgspec
import trio

from cfs.core.api import meta, root
from cfs.core.api.methods import BY_NAME, CLIENT_RECALL
from cfs.core.api.quota import TREE, VOLUME
from cfs.core.api.trees import CloneTree
from cfs.core.api.volumes import DEFAULT_SCOPE, DIRECTORY, WHOLE_CLUSTER, Scope
from cfs.core.errors import CfsError, NotLeader, from_wire
from cfs.core.ids import ROOT_INO, first_key_version, shard_of
from cfs.core.lock_hosts import host_id
from cfs.core.meta import keys, read
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.net.counters import Counters
from cfs.net.handlers import Service, handles
from cfs.net.peer import Peer
from tests.sim.cluster import PORT, Cluster
from tests.sim.isolation import requests
from tests.sim.network import SimTransport

RED, BLUE = Scope(1, tenant=True), Scope(2, tenant=True)
SHARDS = (0, 1)
HOST = host_id("192.0.2.1", b"nfs-client")
SETTLE_S = 15.0
"""The time in which the clients' timers fire, and small files are packed."""
_BY_INODE = (b"i", b"d", b"x", b"w", b"k", b"o")


@dataclasses.dataclass
class Place:
    """A volume's objects in one shard."""

    directory: int
    file: int
    """It is open, locked by its owner, and held under a WRITE lease."""
    small: int
    """It has a lock of an NFS client."""
    trashed: int
    reserved: int
    """An inode number that the owner has reserved, but not used."""
    extent: meta.Extent


class Owner:
    """A well-behaved client and its files."""

    def __init__(self, files: Any, scope: Scope) -> None:
        self.files = files
        self.scope = scope
        self.places: dict[int, Place] = {}
        self.inos = {files.client.root}
        self.job = 0
        self.recalls: list[Any] = []
        self._handles: list[int] = []
        on_recall = files.on_recall

        async def count(context: Any, request: Any, payload: Any) -> Any:
            self.recalls.append(request)
            return await on_recall(context, request, payload)

        files.on_recall = count

    async def populate(self, word: bytes) -> None:
        files, top = self.files, self.files.client.root
        await files.attributes.setxattr(top, SPREAD_XATTR, b"1")
        for number in range(32):
            directory = (await files.mkdir(top, b"%s-%d" % (word, number), 0o777)).ino
            self.inos.add(directory)
            if shard_of(directory) not in self.places:
                self.places[shard_of(directory)] = await self._fill(directory, word)
            if len(self.places) == len(SHARDS):
                break
        empty = (await files.lookup(directory, b"empty")).ino
        values = {"source": empty, "parent": top, "name": word, "path": word.decode()}
        request = CloneTree(**values, restore=False, remove=False, caller=None)
        self.job = (await files.take_tree(request))["id"]

    async def _fill(self, directory: int, word: bytes) -> Place:
        files, inos = self.files, {}
        large = word + random.Random(directory).randbytes(100_000)
        for name, data in ((b"file", large), (word + b"-small", word), (word + b"-gone", word)):
            fh, attr = await files.create_file(directory, name, 0o666, os.O_RDWR)
            await files.write(fh, 0, data)
            await files.fsync(fh)
            await files.attributes.setxattr(attr.ino, b"user.note", word)
            await files.release(fh)
            inos[name] = attr.ino
        await files.unlink(directory, word + b"-gone")
        await files.link(inos[b"file"], directory, b"twin")
        self.inos |= {*inos.values(), (await files.mkdir(directory, b"empty", 0o777)).ino}
        await files.sync()
        shard = shard_of(directory)
        reserved = (await self._mutate(shard, meta.ReserveInos(count=1))).ino
        request = meta.Layout(shard=shard, session=0, ino=inos[b"file"], offset=0, length=1)
        layout = await files.client.session.read(
            shard, "meta.layout", request, deadline=files.client.deadline()
        )
        return Place(directory, *inos.values(), reserved, layout.extents[0])

    async def hold(self) -> None:
        """Change the files, so that they differ from the snapshot, and keep them in use."""
        for shard, place in self.places.items():
            fh = await self.files.open(place.file, os.O_RDWR)
            await self.files.write(fh, 0, b"later")
            await self.files.fsync(fh)
            await self._mutate(shard, meta.Lock(ino=place.file, owner=7, kind=meta.LockKind.WRITE))
            await self.files.getattr(place.small)
            await self.files.getattr(place.directory)
            self._handles.append(fh)

    async def close_files(self) -> None:
        while self._handles:
            await self.files.release(self._handles.pop())

    async def check_working(self) -> None:
        for fh in self._handles:
            assert bytes(await self.files.read(fh, 0, 5)) == b"later"
            await self.files.write(fh, 5, b"still")
            await self.files.fsync(fh)
        for place in self.places.values():
            await self.files.mkdir(place.directory, b"afterwards", 0o755)
        await self.files.sync()

    async def _mutate(self, shard: int, op: Any) -> meta.OpResult:
        client = self.files.client
        return (await client.session.mutate(shard, op, deadline=client.deadline()))[1]


class Scene:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.command = cluster.operator.command
        self.owners: dict[int, Owner] = {}
        self.snapshot = self.directory_of_volumes = 0
        self.errors: list[str] = []
        """The unexpected exceptions that the nodes have logged."""
        self._numbers = itertools.count()
        cluster.trace.listener = self._note

    def _note(self, event: str, fields: str) -> None:
        if event in ("handler_failed", "background_failed", "state_contradicts_itself"):
            self.errors.append(f"{event} {fields}")

    async def start(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        await self.cluster.make(nursery)
        gateway = await self.rogue("gateway", WHOLE_CLUSTER)
        for shard in SHARDS:  # so that no inode number looks like a size or a count
            await gateway.mutate(shard, *[meta.ReserveInos(count=54_321)] * 23)
        for name in ("red", "blue"):
            await self.command("volume_create", name=name)
        await self.command("trash_keep", keep_s=86_400)
        for scope in (RED, BLUE, DEFAULT_SCOPE):
            owner = self.owners[scope.volume] = Owner(await self._connect(scope), scope)
            await owner.populate(b"own" if scope == RED else b"secret%d" % scope.volume)
            tree = owner.places[0].directory
            job = (await self.command("quota_set", kind=TREE, id=tree, bytes=1 << 40))["job"]
            assert await self.cluster.operator.follow(job) == "done"
        job = (await self.command("volume_set", name="blue", bytes=1 << 40))["job"]
        assert await self.cluster.operator.follow(job) == "done"
        blue_root = self.owners[BLUE.volume].files.client.root
        await self.command(
            "snapshot_create", name="secret2", scope=blue_root, path="/.volumes/blue"
        )
        self.snapshot = (await self.command("snapshot_create", name="whole"))["epoch"]
        for owner in self.owners.values():
            for shard, place in owner.places.items():
                lock = meta.Lock(ino=place.small, owner=1, kind=meta.LockKind.READ, host=HOST)
                assert not isinstance(await gateway.mutate(shard, lock), CfsError)
            await owner.hold()
        self.directory_of_volumes = read.lookup(self.state(0), ROOT_INO, DIRECTORY).ino
        await gateway.leave()
        await trio.sleep(SETTLE_S)

    async def _connect(self, scope: Scope) -> Any:
        machine = self.cluster.new_client(f"secret{scope.volume}-owner" if scope != RED else "own")
        machine.scope, started = scope, trio.Event()

        async def live(_files: Any, _life: Any) -> None:
            started.set()
            await trio.sleep_forever()

        self.nursery.start_soon(self.cluster.client, machine, live)
        await started.wait()
        return machine.node.files

    async def rogue(self, role: str, scope: Scope) -> Rogue:
        machine = self.cluster.machine(role, f"rogue{next(self._numbers)}")
        machine.scope = scope
        del self.cluster.machines[machine.name]
        rogue = Rogue(self, SimTransport(self.cluster.network, machine))
        await rogue.new_session()
        return rogue

    def leader(self, shard: int) -> Any:
        services = (machine.node.service for machine in self.cluster.metas() if machine.node)
        return next(x for service in services for x in service.shard_leaders() if x.shard == shard)

    def state(self, shard: int) -> Any:
        return self.leader(shard).group.state

    def records(self, owners: Iterable[Owner]) -> dict[Any, Any]:
        """Return all that the shards store or remember about some volumes."""
        found: dict[Any, Any] = {}
        for owner, shard in itertools.product(owners, SHARDS):
            state, table = self.state(shard), self.leader(shard).table
            place = owner.places[shard]
            for ino in {*owner.inos, place.reserved, self.directory_of_volumes}:
                found[shard, ino] = list(table.of(ino).readers), table.openers(ino)
                for kind in _BY_INODE:
                    start = kind + keys.u64(ino)
                    found |= state.scan(start, kind + keys.u64(ino + 1))
            for domain in ((TREE, owner.places[0].directory), (VOLUME, owner.scope.volume)):
                found[shard, domain] = state.get(keys.usage(*domain))
            for ino in (place.file, place.small, place.trashed):  # compaction moves their chunks
                extents, _ = read.layout(state, ino, 0, 1 << 30, 1 << 20)
                found["data", ino] = [(e.offset, e.length, e.chunk_id, e.skip) for e in extents]
        return found

    def check_nodes(self) -> None:
        assert not self.errors, self.errors
        assert not self.cluster.trace.alarms, self.cluster.trace.alarms
        failures = {m.name: m.failures for m in self.cluster.machines.values() if m.failures}
        assert not failures, failures


class Rogue:
    """A member that sends any request, on connections and in a session of its own."""

    def __init__(self, scene: Scene, transport: SimTransport) -> None:
        self.role, self.scope = transport.role, transport.scope
        self.session = 0
        self.recalls: list[Any] = []
        self.sequence = dict.fromkeys(SHARDS, 1)
        self._scene = scene
        self._transport = transport
        self._peers: dict[str, Peer] = {}
        self._service = Service(
            handlers=handles(CLIENT_RECALL, self._recall),
            epoch=self._epoch,
            on_epoch=lambda _epoch: None,
        )

    def _epoch(self) -> int:
        server = self._scene.cluster.root_server()  # None while the power is cut
        return 0 if server is None else int(server.status.map.epoch)

    def _recall(self, _context: Any, request: meta.Recall, _payload: Any) -> meta.Empty:
        self.recalls.append(request)
        return meta.Empty()

    def values(self, shard: int) -> dict[str, Any]:
        """Return the values with which requests concern the member's own volume."""
        place = self._scene.owners[self.scope.volume].places[shard]
        return requests.values_of(
            shard=shard,
            session=self.session,
            directory=place.directory,
            file=place.file,
            snapshot=self._scene.snapshot,
            volume=self.scope.volume,
            key_version=first_key_version(self.scope.volume),
            segment=place.extent.segment,
            chunk_ids=place.extent.chunk_id,
        )

    async def new_session(self) -> None:
        self.session = (await self.call("root.session", root.NewSession(client="rogue"))).session
        self.sequence = dict.fromkeys(SHARDS, 1)
        await self.open_session()

    async def open_session(self) -> None:
        for shard in SHARDS:
            request = meta.OpenSession(shard=shard, session=self.session)
            reply = await self.call("meta.session", request)
            if getattr(reply, "revocations", 0):
                informed = msgspec.structs.replace(request, revocations=reply.revocations)
                reply = await self.call("meta.session", informed)
            assert not isinstance(reply, CfsError), reply

    async def leave(self) -> None:
        for machine in self._scene.cluster.metas():
            request = meta.Renew(session=self.session, shards=SHARDS, end=True)
            await self.ask(machine.name, "meta.renew", request)

    def numbered(self, shard: int, *ops: Any) -> meta.Mutate:
        first = self.sequence[shard]
        self.sequence[shard] += len(ops)
        return meta.Mutate(shard=shard, session=self.session, first_seq=first, acked=first, ops=ops)

    async def mutate(self, shard: int, *ops: Any) -> Any:
        """Return the result of the last operation, or an error."""
        reply = await self.call("meta.mutate", self.numbered(shard, *ops))
        if isinstance(reply, CfsError):
            return reply
        return from_wire(reply.results[-1].error) if reply.results[-1].error else reply.results[-1]

    async def call(self, method: str, request: Any, timeout_s: float = 5.0) -> Any:
        """Return the reply or error of the leader, or the list of those of all storage nodes."""
        cluster = self._scene.cluster
        if method.startswith("store."):
            return [await self.ask(m.name, method, request, timeout_s) for m in cluster.storages()]
        for machine in cluster.metas():
            reply = await self.ask(machine.name, method, request, timeout_s)
            if not isinstance(reply, NotLeader):
                break
        return reply

    async def ask(self, node: str, method: str, request: Any, timeout_s: float = 5.0) -> Any:
        try:
            peer = self._peers.get(node)
            if peer is None or not peer.alive:
                peer = Peer(await self._transport.connect(node, PORT), self._service, Counters())
                await peer.greet()
                self._scene.nursery.start_soon(peer.run)
                self._peers[node] = peer
            payload = b"x" if method == "store.put" else b""
            return (await peer.call(BY_NAME[method], request, payload, timeout_s=timeout_s))[0]
        except CfsError as error:
            return error
