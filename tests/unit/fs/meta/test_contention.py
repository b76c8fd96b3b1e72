"""A shard leader reports the waiters of an inode and its handovers, within limits."""

from __future__ import annotations

import os

import trio

from cfs.core.api import meta
from cfs.core.api.insight import CONTENTION_WINDOW_S
from cfs.core.ids import ROOT_INO
from cfs.fs.meta.leases.contention import INODES_MAX, Contention
from cfs.fs.meta.leases.holders import contended, holders
from tests.unit.fs.client.test_locking import NONE, WRITE, two_clients
from tests.unit.fs.client.world import Peer, World, run


def test_requests_are_listed_while_a_recall_delays_them() -> None:
    async def scenario(world: World) -> None:
        a, b, c = [await world.client(name) for name in "abc"]
        _, attr = await a.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
        leader = world.services[1].shard_leader(0)
        world.hold_recall = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.getattr, attr.ino)
            await trio.sleep(0.5)
            acquire = meta.Acquire(ino=attr.ino)
            nursery.start_soon(lambda: c.client.session.mutate(0, acquire, deadline=60))
            await trio.sleep(1)
            (stuck,) = contended(leader, 5).inodes
            world.hold_recall.set()
        assert stuck.ino == attr.ino
        assert [(w.name, w.wants, round(w.waited_s, 1)) for w in stuck.held.waiters] == [
            ("b", "read access", 1.5),
            ("c", "WRITE lease", 1.0),
        ]
        assert holders(leader, attr.ino).waiters == ()

    run(scenario)


def test_handovers_are_counted_for_a_minute() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino = (await a.mknod(ROOT_INO, b"f", 0o644)).ino
        leader = world.services[1].shard_leader(0)
        for files in (b, a, b):
            await files.client.session.mutate(0, meta.Acquire(ino=ino), deadline=60)
        (busy,) = contended(leader, 5).inodes
        assert [(h.name, h.leases) for h in busy.held.handovers] == [("a", 2), ("b", 1)]
        await trio.sleep(CONTENTION_WINDOW_S)
        assert contended(leader, 5).inodes == ()

    run(scenario)


def test_a_lookup_of_committed_state_recalls_and_grants_nothing() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        ino = (await a.mknod(top, b"f", 0o644)).ino
        await a.sync()
        request = meta.Lookup(shard=0, session=0, parent=top, name=b"f", committed=True)
        reply = await world.serve(1, "meta.lookup", request, Peer(world, "root"))
        assert (reply.entry.ino, reply.lease, world.calls("client.recall")) == (ino, 0, 0)

    run(scenario)


def test_a_scan_does_not_displace_a_busy_inode_or_grow_the_table() -> None:
    async def scenario() -> None:
        contention = Contention()
        for ino in range(10, 10 + 3 * INODES_MAX):
            contention.recalled(7, [ino, 1] if ino % 1000 == 0 else [ino])
        assert contention.busiest(5) == [1]
        assert not contention.handovers(10)

    trio.run(scenario)


def test_a_lock_changes_hands_only_between_different_clients() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, on_a, on_b = await two_clients(world)
        for files, handle in ((a, on_a), (a, on_a), (b, on_b), (b, on_b), (a, on_a)):
            await files.setlk(ino, 1, 0, 0, WRITE, 1, wait=False, fh=handle)
            await trio.sleep(1)
            await files.setlk(ino, 1, 0, 0, NONE, 1, wait=False, fh=handle)
            await trio.sleep(1)
        counts = holders(world.services[1].shard_leader(0), ino).handovers
        assert {h.name: h.locks for h in counts} == {"a": 1, "b": 1}

    run(scenario)
