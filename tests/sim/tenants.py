"""Scenarios of tenants on storage nodes and under limits: `python -m tests.sim.tenants [NAME...]`.

The volumes `red` and `blue` exist from the start. A *rogue* tenant runs a changed client.
"""

from __future__ import annotations

import errno
import itertools
import os
import random
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.loads import GetStanding, Standing
from cfs.core.api.store import FindChunks, GetFragment, PublishChunks, PutFragment
from cfs.core.api.tier import ReadTiered
from cfs.core.api.trees import CloneTree
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Scope
from cfs.core.errors import CfsError, FsError, Malformed, NotFound, Refused
from cfs.core.ids import (
    VOLUME_SHIFT,
    make_segment_id,
    session_of_segment,
    shard_of,
    volume_of_segment,
)
from cfs.core.meta import read
from cfs.core.meta.chunk_search import ref_of
from cfs.fs.data.uploader import Run
from cfs.fs.root.namespace.allowances import ALLOWANCE_S
from cfs.fs.root.namespace.volume_loads import OVERDRAWN_GRACE_S
from cfs.fs.root.storage.checks import losses
from cfs.fs.store import volume_space
from cfs.net import meter
from cfs.net.tasks import run_all
from tests.sim import checks
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import inside, simulate
from tests.sim.run import tracing
from tests.sim.tier_scene import until

RED, BLUE = Scope(1, tenant=True), Scope(2, tenant=True)
KIB, MIB = 1 << 10, 1 << 20
Work = Callable[[Any], Awaitable[Any]]


class Scene:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.command = cluster.operator.command
        self._numbers = itertools.count()

    async def start(self, nursery: trio.Nursery) -> None:
        await self.cluster.make(nursery)
        for name in ("red", "blue"):
            await self.command("volume_create", name=name)

    async def client(self, scope: Scope, work: Work) -> Any:
        """Run a function on a new client, which must lose nothing, and return its result."""
        machine, results = self.cluster.new_client(f"client{next(self._numbers)}"), []
        machine.scope = scope

        async def live(files: Any, life: Any) -> None:
            files.pool = life.node.process.pool
            results.append(await work(files))
            await files.close()

        await self.cluster.client(machine, live)
        assert not machine.failures, machine.failures
        self.cluster.remove(machine)
        return results[0]

    async def red(self) -> dict[str, Any]:
        return (await self.command("volume_list", name="red"))["volumes"][0]

    def load(self) -> Any:
        """Return the root leader's totals for `red`."""
        leader = next(m for m in self.cluster.metas() if m.node.root_server.replica.leads)
        with inside(leader):
            return leader.node.root_server.namespace.loads.of(RED.volume)

    async def rate(self, field: str, seconds: float) -> float:
        before = getattr(self.load(), field)
        await trio.sleep(seconds)
        return (getattr(self.load(), field) - before) / seconds

    def on_disks(self) -> int:
        return sum(
            m.node.service.space.stored().get(RED.volume, 0) for m in self.cluster.storages()
        )


def noise(size: int, seed: object = 0) -> bytes:
    return random.Random(str(seed)).randbytes(size)


async def timed(work: Awaitable[Any]) -> float:
    began = trio.current_time()
    await work
    return trio.current_time() - began


async def write(files: Any, path: str, data: bytes, piece: int = 64 * KIB) -> None:
    fh = await create(files, path)
    try:
        for at in range(0, len(data), piece):
            await files.write(fh, at, data[at : at + piece])
        await files.fsync(fh)
    finally:
        await files.release(fh)


async def create(files: Any, path: str) -> int:
    flags = os.O_RDWR | os.O_TRUNC
    return (await files.create_file(files.client.root, path[1:].encode(), 0o644, flags))[0]


async def extents_of(files: Any, path: str) -> list[meta.Extent]:
    ino = (await files.lookup(files.client.root, path[1:].encode())).ino
    request = meta.Layout(shard=shard_of(ino), session=0, ino=ino, offset=0, length=64 * MIB)
    reply = await files.client.session.read(
        request.shard, "meta.layout", request, deadline=files.client.deadline()
    )
    return list(reply.extents)


async def commit(files: Any, path: str, *extents: meta.Extent) -> None:
    """Create a file with extents that a rogue tenant has made up."""
    client, fh = files.client, await create(files, path)
    file = files.handle(fh).file
    await client.ownership.acquire(file, client.deadline())
    op = meta.Commit(ino=file.ino, extents=extents)
    await client.session.mutate(file.inode.shard, op, deadline=client.deadline())
    await files.release(fh)


async def ask(files: Any, node: int, method: str, request: Any, payload: bytes = b"") -> Any:
    """Return a node's reply, or its error."""
    try:
        return (await files.pool.call(node, method, request, payload, timeout_s=5))[0]
    except CfsError as error:
        return error


async def stat_until(files: Any, stop: trio.Event, counts: list[int], pause_s: float = 0) -> None:
    client, slot = files.client, len(counts)
    request = meta.GetAttr(shard=shard_of(client.root), session=client.session.id, ino=client.root)
    counts.append(0)
    while not stop.is_set():
        await client.session.read(
            request.shard, "meta.getattr", request, deadline=client.deadline()
        )
        counts[slot] += 1
        await trio.sleep(pause_s)


# --- confinement


async def foreign_segments_and_entries_look_missing(scene: Scene) -> None:
    async def store(files: Any) -> meta.Extent:
        await write(files, "/secret", noise(100 * KIB))
        await trio.sleep(1)
        return (await extents_of(files, "/secret"))[0]

    secret = await scene.client(BLUE, store)
    absent = secret.segment[:-1] + b"\xff"
    query = FindChunks(chunk_ids=(secret.chunk_id,), volume=BLUE.volume)

    async def probe(files: Any) -> tuple[list[Any], list[Any]]:
        nodes = [n.node_id for n in files.client.router.cluster_map().nodes if n.role == "storage"]
        got = [
            await ask(files, node, "store.get", GetFragment(segment=secret.segment, index=-1))
            for node in nodes
        ]
        found = [(await ask(files, node, "store.find", query)).refs[0] for node in nodes]
        return [reply for reply in got if not isinstance(reply, NotFound)], [*filter(None, found)]

    async def intrude(files: Any) -> None:
        assert (seen := await probe(files)) == ([], []), seen
        assert (
            await files.client.router.call(
                0,
                "root.standing",
                GetStanding(volume=BLUE.volume),
                deadline=files.client.deadline(),
            )
            == Standing()
        )
        own = files.client.uploads.cipher.current
        for node in files.client.uploads.nodes.members(secret.segment):
            for method, make in (
                ("store.get", partial(GetFragment, index=0)),
                ("store.tier_read", partial(ReadTiered, at=0, length=1)),
            ):
                errors = [
                    await ask(files, node, method, make(segment=s))
                    for s in (secret.segment, absent)
                ]
                assert str(errors[0]).replace(secret.segment.hex(), absent.hex()) == str(errors[1])
            forged = replace(ref_of(secret), at=1)
            refs = forged, replace(forged, key_version=own), replace(forged, segment=own_id(files))
            await ask(files, node, "store.publish", PublishChunks(refs=refs))
            refs = (replace(forged, key_version=own, segment=own_id(files)),)
            await ask(files, node, "store.publish", PublishChunks(refs=refs))
            assert isinstance(await put(files, absent, node), Refused)

    for scope in (RED, DEFAULT_SCOPE, Scope(0, tenant=True)):
        await scene.client(scope, intrude)
    for scope in (BLUE, WHOLE_CLUSTER):
        fragments, refs = await scene.client(scope, probe)
        assert len(fragments) == 3
        assert [ref.at for ref in refs] == [secret.at]


def own_id(files: Any, counter: int = 1, session: int = 0) -> bytes:
    volume = files.client.uploads.cipher.current >> 16
    sequence = volume << VOLUME_SHIFT | 1 << 30 | counter
    return make_segment_id(session or files.client.session.id, sequence)


async def put(files: Any, segment: bytes, node: int = 0, size: int = KIB, **fields: Any) -> Any:
    nodes = files.client.uploads.nodes
    header = PutFragment(
        segment=segment, index=0, data=1, parity=1, segment_length=size, epoch=nodes.map.epoch
    )
    node = node or nodes.members(segment)[0]
    return await ask(files, node, "store.put", replace(header, **fields), bytes(size))


async def a_tenant_stores_only_sound_fragments_under_its_own_ids(scene: Scene) -> None:
    async def session_of(files: Any) -> int:
        await write(files, "/file", noise(100 * KIB))
        return session_of_segment((await extents_of(files, "/file"))[0].segment)

    other = await scene.client(RED, session_of)

    async def work(files: Any) -> None:
        assert (reply := await put(files, own_id(files))) == meta.Empty(), reply
        assert isinstance(await put(files, own_id(files, session=other)), Refused)
        for kind, fields in (
            (Refused, {"repair": True}),
            (Refused, {"replace": True}),
            (Refused, {"epoch": 0}),
            (Malformed, {"parity": 0}),
            (Malformed, {"data": 200, "parity": 50}),
            (Malformed, {"segment_length": 2 * KIB}),
            (Malformed, {"size": 20}),
            (Malformed, {"raw_bytes": (1 << 64) - 1}),
        ):
            assert isinstance(await put(files, own_id(files, 2), **fields), kind), fields

    await scene.client(RED, work)


async def a_reused_chunk_id_neither_reads_nor_poisons(scene: Scene) -> None:
    """The rogue encrypts its own data under the id of a chunk of `blue`, which is packed later."""
    secret, poison = noise(3000, "secret"), noise(3000, "poison")

    async def store(files: Any) -> meta.Extent:
        await write(files, "/file", secret)
        return (await extents_of(files, "/file"))[0]

    victim = await scene.client(BLUE, store)

    async def forge(files: Any) -> None:
        for path, data in (("/file", poison), ("/shorter", poison[:100])):
            chunk = files.client.uploads.cipher.encrypt(data, victim.chunk_id)
            fields = {"key_version": chunk.key_version, "raw": len(data), "length": len(data)}
            await commit(files, path, replace(victim, inline=chunk.blob, **fields))

    await scene.client(RED, forge)
    expected = {"red": poison, "blue": secret}

    async def read_both(order: list[str], files: Any) -> None:
        for name in order:
            assert await files.read_file(f"/.volumes/{name}/file") == expected[name]

    await until(lambda: not inline_bytes(scene), 90)
    for order in (["red", "blue"], ["blue", "red"]):
        await scene.client(WHOLE_CLUSTER, partial(read_both, order))
    assert await scene.client(RED, lambda files: files.read_file("/shorter")) == poison[:100]


def inline_bytes(scene: Scene) -> int:
    return sum(read.totals(g.state).inline_bytes for g in checks.leaders(scene.cluster).values())


async def garbage_does_not_stop_the_workers(scene: Scene) -> None:
    """The rogue's extents lie about their segments, and one table names the key of `blue`."""

    async def litter(files: Any) -> None:
        uploads = files.client.uploads
        [[sound, *_]] = await uploads.write([Run(0, noise(MIB))], volume=RED.volume)
        [[other, *_]] = await uploads.write([Run(0, noise(MIB, 1))], volume=RED.volume)
        await commit(
            files, "/longer", replace(sound, segment_length=3 * MIB, at=3 * MIB // 2 - sound.stored)
        )
        await commit(files, "/wider", replace(other, parity=250))
        await commit(files, "/nowhere", replace(sound, segment=own_id(files)))
        chunks = [uploads.cipher.encrypt(noise(100 * KIB, n)) for n in range(8)]
        chunks[1] = type(chunks[1])(chunks[1].chunk_id, BLUE.volume << 16 | 1, 1, b"x")
        ref, *_ = await uploads.sender.send(chunks)
        fields = {name: getattr(ref, name) for name in ref.__struct_fields__ if name != "proof"}
        await commit(files, "/foreign", replace(sound, length=ref.raw, **fields))

    async def leave_little(files: Any) -> bytes:
        await write(files, "/file", noise(2 * MIB))
        [first, *_] = await extents_of(files, "/file")
        await files.setattr((await files.lookup(files.client.root, b"file")).ino, size=first.length)
        return first.segment

    async def until_stored(is_moved: Callable[[meta.Extent], bool]) -> None:
        with trio.fail_after(150):
            while True:
                extents = await scene.client(BLUE, partial(extents_of, path="/file"))
                assert volume_of_segment(extents[0].segment) == BLUE.volume
                if is_moved(extents[0]):
                    return
                await trio.sleep(5)

    await scene.client(RED, litter)
    old = await scene.client(BLUE, leave_little)
    await until_stored(lambda extent: extent.segment != old)
    assert await scene.cluster.operator.job("scrub", deep=True) == "done"
    await scene.command("class_create", name="safe", disks="any", profile=[1, 2])
    for name in ("red", "blue"):
        await scene.command("class_assign", path=f"/.volumes/{name}", name="safe")
    await until_stored(lambda extent: extent.parity == 2)
    await scene.command("class_set", name="safe", profile=[2, 1])
    await until_stored(lambda extent: extent.parity == 1)
    await scene.command("tier_add", target={"url": "s3://bucket/a"}, policy={"after_s": 5})
    last = (await scene.client(BLUE, partial(extents_of, path="/file")))[0].segment
    await until(
        lambda: any(key.endswith(last.hex()) for key in scene.cluster.network.s3.objects), 200
    )
    assert noise(2 * MIB).startswith(await scene.client(BLUE, lambda f: f.read_file("/file")))


# --- rates


async def one_client_gets_the_bandwidth_and_no_more(scene: Scene) -> None:
    await scene.command("volume_set", name="red", bytes_per_s=256 * KIB)
    data = noise(3 * MIB)

    async def read_back(files: Any) -> None:
        fh = await files.open((await files.lookup(files.client.root, b"file")).ino, os.O_RDONLY)
        for at in range(0, len(data), 128 * KIB):
            assert await files.read(fh, at, 128 * KIB) == data[at : at + 128 * KIB]
        await files.release(fh)

    for work in (partial(write, path="/file", data=data), read_back):
        seconds = await timed(scene.client(RED, work))
        assert 9 < seconds < 14, seconds
    assert await timed(scene.client(BLUE, partial(write, path="/file", data=data))) < 2
    assert not scene.load().throttled


async def operations_under_a_delegation_count(scene: Scene) -> None:
    await scene.command("volume_set", name="red", operations_per_s=50)

    async def work(files: Any) -> None:
        await files.getattr(files.client.root)
        top, queued = await files.mkdir(files.client.root, b"top", 0o755), 0
        for number in range(400):
            await files.symlink(top.ino, b"%d" % number, b"target")
            queued += bool(files.client.queue.length)
        assert queued > 390, queued

    seconds = await timed(scene.client(RED, work))
    assert 7.5 < seconds < 10, seconds


async def clients_share_a_limit_and_follow_its_changes(scene: Scene) -> None:
    await scene.command("volume_set", name="red", operations_per_s=60)
    stop, busy, light = trio.Event(), [], []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.client, RED, lambda f: stat_until(f, stop, light, 0.25))
        for _ in range(3):
            nursery.start_soon(scene.client, RED, lambda f: stat_until(f, stop, busy))
        await trio.sleep(6)
        light[0], busy[:] = 0, [0] * 3
        assert 54 < (rate := await scene.rate("operations", 10)) < 66, rate
        assert min(busy) > 150, busy
        assert light[0] > 35, light
        await scene.command("volume_set", name="red", operations_per_s=20)
        await trio.sleep(7)
        assert 16 < (rate := await scene.rate("operations", 6)) < 24, rate
        stop.set()
    assert not scene.load().throttled


async def servers_hold_a_rogue_to_the_limit_and_it_keeps_its_session(scene: Scene) -> None:
    await scene.command("volume_set", name="red", operations_per_s=20)
    stop = trio.Event()

    async def flood(files: Any) -> None:
        files.pool.pacer.adopt = lambda _standing: None
        files.pool.pacer.is_limited = False
        files.client.on_expired.append(pytest.fail)
        nodes = [n.node_id for n in files.client.router.cluster_map().nodes if n.role == "storage"]

        async def get(node: int) -> None:
            while not stop.is_set():
                reply = await ask(
                    files, node, "store.get", GetFragment(segment=own_id(files), index=0)
                )
                assert isinstance(reply, NotFound), reply
                await trio.sleep(0.02)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stat_until, files, stop, [], 0.02)
            await run_all(get, nodes)
        assert files.client.session.trusted(shard_of(files.client.root))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.client, RED, flood)
        await trio.sleep(5)
        assert await timed(scene.client(BLUE, partial(write, path="/f", data=noise(MIB)))) < 2
        assert 12 < (rate := await scene.rate("operations", 20)) < 28, rate
        assert scene.load().throttled
        assert scene.load().operations < 20 * (27 + 2 * meter.DEBT_S_MAX)
        stop.set()


async def a_limit_delays_no_recall_and_fails_no_call(scene: Scene) -> None:
    """Four writers and their readers need longer than any timeout."""
    await scene.command("volume_set", name="red", bytes_per_s=16 * KIB, operations_per_s=20)
    size = 256 * KIB

    async def writer(number: int) -> None:
        async def work(files: Any) -> None:
            await write(files, f"/{number}", noise(size, number), size // 2)
            other = (number + 1) % 4
            with suppress(FsError):
                assert noise(size, other).startswith(await files.read_file(f"/{other}"))

        await scene.client(RED, work)

    async def watch(files: Any) -> None:
        for number in range(24):
            await trio.sleep(1)
            with suppress(FsError):
                assert await timed(files.read_file(f"/.volumes/red/{number % 4}")) < 2

    async def verify(files: Any) -> None:
        for number in range(4):
            assert await files.read_file(f"/.volumes/red/{number}") == noise(size, number)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.client, WHOLE_CLUSTER, watch)
        assert await timed(run_all(writer, range(4))) > 60
    await scene.client(WHOLE_CLUSTER, verify)


# --- stored bytes


async def a_full_volume_refuses_writes_until_space_is_freed(scene: Scene) -> None:
    await scene.command("volume_set", name="red", stored_bytes=3 * MIB)

    async def fill(files: Any) -> None:
        fh, began = await create(files, "/file"), trio.current_time()
        with pytest.raises(FsError) as error:
            await run_all(
                lambda n: files.write(fh, n * 64 * KIB, noise(64 * KIB, n)), range(64), at_once=1
            )
        assert (error.value.errno, trio.current_time() - began < 5) == (errno.EDQUOT, True)
        await files.fsync(fh)
        await files.release(fh)

    async def gateway(files: Any) -> None:
        with pytest.raises(FsError) as error:
            await files.write_file("/.volumes/red/more", noise(256 * KIB), sync=True)
        assert error.value.errno == errno.EDQUOT
        await files.write_file("/.volumes/blue/file", noise(256 * KIB), sync=True)

    async def rogue(files: Any) -> None:
        for counter in range(1, 100):
            if isinstance(
                reply := await put(files, own_id(files, counter), size=128 * KIB), FsError
            ):
                break
            await trio.sleep(0.3)
        assert reply.errno == errno.EDQUOT
        files.client.volume_space.enabled = False
        with pytest.raises(FsError) as error:
            await write(files, "/late", noise(MIB, "late"))
        assert error.value.errno == errno.EDQUOT
        files.client.ledger.inode_count = 0

    await scene.client(RED, fill)
    assert 2.8 * MIB < scene.on_disks() < 3.1 * MIB, scene.on_disks()
    await scene.client(WHOLE_CLUSTER, gateway)
    with mock.patch.object(volume_space, "SLACK_BYTES_MIN", MIB // 2):
        await scene.client(RED, rogue)
    assert 3.2 * MIB < (full := scene.on_disks()) < 4 * MIB, full
    for machine in (scene.cluster.storages()[0], *scene.cluster.metas()):
        machine.kill()
    await trio.sleep(15)
    assert (await scene.red())["stored_bytes"] == scene.on_disks()
    await scene.client(RED, lambda files: files.unlink(files.client.root, b"file"))
    await until(lambda: scene.on_disks() < 1.5 * MIB, 200)
    await trio.sleep(2)
    await scene.client(RED, partial(write, path="/again", data=noise(512 * KIB, "again")))


async def a_quota_implies_a_limit_of_stored_bytes(scene: Scene) -> None:
    assert (await scene.red())["stored_bytes_allowed"] is None
    await scene.command("volume_set", name="red", bytes=10 << 30)
    assert (await scene.red())["stored_bytes_allowed"] == 68 << 30


async def free_space_follows_the_nearer_limit(scene: Scene) -> None:
    async def space(files: Any) -> tuple[int, int]:
        totals = await files.statfs(files.client.root)
        return totals.capacity, totals.available

    await scene.command("volume_set", name="red", bytes=8 * MIB, stored_bytes=3 * MIB)
    assert await scene.client(RED, space) == (2 * MIB, 2 * MIB)
    await scene.client(RED, partial(write, path="/file", data=noise(MIB)))
    await trio.sleep(5)
    assert 0.9 * MIB < (await scene.client(RED, space))[1] <= MIB
    await scene.command("volume_set", name="red", stored_bytes=300 * MIB)
    assert (await scene.client(RED, space))[0] == 8 * MIB


async def fits(scene: Scene, size: int) -> bool:
    """Return whether the quota of `red` admits one more file of a size."""

    async def grow(files: Any) -> bool:
        try:
            attr, _ = await files.create(files.client.root, b"%f" % trio.current_time(), 0o100644)
            await files.setattr(attr.ino, size=size)
        except FsError as error:
            if error.errno != errno.EDQUOT:
                raise
            return False
        return True

    return await scene.client(RED, grow)


async def a_restore_that_fits_succeeds_whatever_the_trash_holds(scene: Scene) -> None:
    await scene.command("volume_set", name="red", bytes=100 * KIB, inodes=9)
    await scene.command("trash_keep", keep_s=3600)
    paths = [f"/work/{number}" for number in range(3)]

    async def make(files: Any) -> tuple[int, int]:
        work = await files.mkdir(files.client.root, b"work", 0o755)
        for path in paths:
            await files.write_file(path, noise(20 * KIB, path), sync=True)
        return files.client.root, work.ino

    async def ruin(files: Any) -> None:
        await files.write_file("/earlier", noise(35 * KIB), sync=True)
        await files.unlink(root, b"earlier")
        for name in b"0", b"1", b"2":
            await files.rename(work, name, work, name + b".locked")

    async def restore(files: Any) -> None:
        source = (await files.walk("/.snapshots/monday/work")).ino
        where = {"source": source, "parent": root, "name": b"work", "path": "/work"}
        job = await files.take_tree(CloneTree(**where, restore=True, remove=True, caller=None))
        assert await scene.cluster.operator.follow(job["id"]) == "done"
        for path in paths:
            assert await files.read_file(path) == noise(20 * KIB, path)
        assert len(await files.trash_of(root).listing(0, 99)) >= 4

    root, work = await scene.client(RED, make)
    await scene.command("snapshot_create", name="monday", scope=root, path="/.volumes/red")
    await scene.client(RED, ruin)
    await scene.client(RED, restore)
    assert not await fits(scene, 10 * KIB)


async def ask_for_allowance(files: Any) -> None:
    await files.trash_of(files.client.root).set_allowance(is_wanted=True)


async def a_mount_gets_no_allowance_for_deleted_files(scene: Scene) -> None:
    await scene.command("volume_set", name="red", bytes=100 * KIB)
    await scene.command("trash_keep", keep_s=3600)
    await scene.client(RED, partial(write, path="/file", data=noise(90 * KIB)))
    await scene.client(RED, lambda files: files.unlink(files.client.root, b"file"))
    await scene.client(RED, ask_for_allowance)
    assert not await fits(scene, 11 * KIB)


async def an_allowance_is_bounded_and_ends_also_with_its_leader(scene: Scene) -> None:
    await scene.command("volume_set", name="red", inodes=4)
    await scene.command("trash_keep", keep_s=3600)

    async def discard(files: Any) -> None:
        for name in b"a", b"b", b"c":
            await files.mkdir(files.client.root, name, 0o755)
            await files.rmdir(files.client.root, name)

    await scene.client(RED, discard)
    await scene.client(RED, ask_for_allowance)
    assert await fits(scene, 0)
    await trio.sleep(ALLOWANCE_S + 5)
    assert not await fits(scene, 0)
    await scene.client(RED, ask_for_allowance)
    scene.cluster.metas()[0].kill()
    await trio.sleep(10)
    assert not await fits(scene, 0)
    await scene.client(RED, ask_for_allowance)
    assert [await fits(scene, 0) for _ in range(3)] == [True, True, False]


async def an_overdrawn_volume_accepts_no_data(scene: Scene) -> None:
    await scene.command("volume_set", name="red", bytes=100 * KIB)
    await scene.command("trash_keep", keep_s=3600)

    async def restore(files: Any) -> None:
        await write(files, "/file", noise(90 * KIB))
        root = files.client.root
        await scene.command("snapshot_create", name="monday", scope=root, path="/.volumes/red")
        await files.unlink(root, b"file")
        source = (await files.walk("/.snapshots/monday/file")).ino
        where = {"source": source, "parent": root, "name": b"file", "path": "/file"}
        job = await files.take_tree(CloneTree(**where, restore=True, remove=True, caller=None))
        assert await scene.cluster.operator.follow(job["id"]) == "done"

    async def overwrite(files: Any) -> int:
        fh = await files.open((await files.walk("/file")).ino, os.O_WRONLY)
        try:
            await files.write(fh, 0, noise(90 * KIB, "new"))
        except FsError as error:
            return error.errno
        finally:
            await files.release(fh)
        return 0

    async def upload(files: Any) -> Any:
        """Return the first refusal. An idle node learns of a limit after one fragment."""
        for number in range(len(scene.cluster.storages()) + 1):
            if isinstance(reply := await put(files, own_id(files, number + 1), size=KIB), CfsError):
                return reply
            await trio.sleep(2)
        return None

    async def empty_trash(files: Any) -> None:
        trash = await files.walk("/.snapshots/.trash")
        for entry in await files.list_directory("/.snapshots/.trash"):
            await files.unlink(trash.ino, entry.name)

    await scene.client(RED, restore)
    scene.cluster.metas()[0].kill()
    await trio.sleep(10)
    assert await scene.client(RED, overwrite) == errno.EDQUOT
    with mock.patch.object(volume_space, "SLACK_BYTES_MIN", 0):
        assert not isinstance(await scene.client(RED, upload), CfsError)
        await trio.sleep(OVERDRAWN_GRACE_S)
        assert (await scene.client(RED, upload)).errno == errno.EDQUOT
    await scene.client(RED, empty_trash)
    await trio.sleep(10)
    assert not await scene.client(RED, overwrite)
    await scene.command("volume_set", name="red", bytes=10 * KIB)  # which is no overdraft
    await trio.sleep(3)
    assert not await scene.client(RED, overwrite)


async def invalid_extents_block_no_maintenance(scene: Scene) -> None:
    async def make_up(files: Any) -> None:
        await write(files, "/real", noise(100 * KIB))
        real = (await extents_of(files, "/real"))[0]
        for counter in range(1000, 1006):
            if counter % 2:
                await put(files, own_id(files, counter), size=KIB)
            await commit(files, f"/{counter}", replace(real, segment=own_id(files, counter)))

    async def read_invalid(files: Any) -> None:
        with pytest.raises(CfsError):
            await files.read_file("/1000")

    async def scrub() -> list[Any]:
        job = await scene.command("job_start", kind="scrub", spec={"deep": True})
        await scene.cluster.operator.follow(job["id"])
        return (await scene.command("findings"))["findings"]

    async def replace_disks(count: int) -> None:
        for machine in scene.cluster.storages()[:count]:
            machine.cut_power(None)
            machine.lose_disk()
            machine.replace_disk()
        await trio.sleep(3)
        await scene.cluster.wait_healthy(120)

    await scene.client(BLUE, partial(write, path="/file", data=noise(100 * KIB)))
    await scene.client(RED, make_up)
    await scene.client(RED, read_invalid)
    with mock.patch.object(losses, "VOLUME_LISTED_MAX", 3):
        assert len(await scrub()) == 3 + 1
        await replace_disks(1)
        status = await scene.cluster.operator.status()
        assert (status.health, status.survives) == ("degraded", -1)
        await scene.command("maintenance_start", node="storage1", duration_s=1)
        await trio.sleep(5)
        await replace_disks(len(scene.cluster.storages()))
        await scrub()
        with pytest.raises(Refused, match="data is lost"):
            await scene.command("maintenance_start", node="storage1", duration_s=1)


QUICK = (
    free_space_follows_the_nearer_limit,
    a_restore_that_fits_succeeds_whatever_the_trash_holds,
    a_mount_gets_no_allowance_for_deleted_files,
    an_allowance_is_bounded_and_ends_also_with_its_leader,
    an_overdrawn_volume_accepts_no_data,
    invalid_extents_block_no_maintenance,
    foreign_segments_and_entries_look_missing,
    a_tenant_stores_only_sound_fragments_under_its_own_ids,
    a_reused_chunk_id_neither_reads_nor_poisons,
    one_client_gets_the_bandwidth_and_no_more,
    operations_under_a_delegation_count,
    a_quota_implies_a_limit_of_stored_bytes,
)
LONG = (
    clients_share_a_limit_and_follow_its_changes,
    servers_hold_a_rogue_to_the_limit_and_it_keeps_its_session,
    a_limit_delays_no_recall_and_fails_no_call,
    a_full_volume_refuses_writes_until_space_is_freed,
    garbage_does_not_stop_the_workers,
)


def run_scenario(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    """Run a scenario on a new cluster; raises if it fails."""

    async def main(clock: Any) -> None:
        trace = tracing(clock, show=False)
        cluster = Cluster(seed="tenants", shape=Shape(metas=1), clock=clock, trace=trace)
        async with trio.open_nursery() as nursery:
            scene = Scene(cluster)
            await scene.start(nursery)
            with trio.fail_after(600):
                await scenario(scene)
            nursery.cancel_scope.cancel()

    simulate(main, 1)


if __name__ == "__main__":
    for case in (*QUICK, *LONG):
        if case.__name__ in sys.argv[1:] or not sys.argv[1:]:
            run_scenario(case)
            print("held:", case.__name__, flush=True)
