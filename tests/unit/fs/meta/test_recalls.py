"""Tests how long a hung client that ignores lease recalls may block other clients."""

from __future__ import annotations

import stat

import trio

from cfs.core.api import meta
from cfs.fs.client.limits import Limits
from cfs.fs.meta.leases.recalls import RECALL_S_MAX, SPECULATIVE_S_MAX
from tests.unit.fs.meta.test_service import create, run

ATTEMPT_S = Limits().attempt_s
OVER_S = RECALL_S_MAX + 10
"""Upper limit for a lease recall: its timeout, a lease term and a last attempt."""


async def hang(world, peer, session, nursery):
    """Make a client keep renewing its session but never answer a lease recall."""

    async def renew():
        while True:
            await world.call(peer, "meta.renew", meta.Renew(session=session, shards=(0,)))
            await trio.sleep(1)

    async def never(_request):
        await trio.sleep_forever()

    peer.on_recall = never
    nursery.start_soon(renew)


async def retry_like_a_client(request):
    """Retry a request with a per-attempt timeout; return the total time."""
    began = trio.current_time()
    while True:
        with trio.move_on_after(ATTEMPT_S):
            await request()
            return trio.current_time() - began


def test_a_client_that_renews_but_ignores_recalls_blocks_others_for_a_bounded_time():
    async def test(world, a, b):
        await world.lookup(b, 2, 1, b"f")
        async with trio.open_nursery() as nursery:
            await hang(world, b, 2, nursery)
            took = await retry_like_a_client(lambda: world.mutate(a, 1, 0, create(1, b"f"), seq=1))
            nursery.cancel_scope.cancel()
        assert RECALL_S_MAX <= took < OVER_S

    run(test)


def test_the_recall_timeout_counts_from_the_first_waiter():
    async def test(world, a, b):
        (created, _) = await world.mutate(b, 2, 0, create(1, b"f", stat.S_IFDIR | 0o755, lease=7))
        async with trio.open_nursery() as nursery:
            await hang(world, b, 2, nursery)
            with trio.move_on_after(RECALL_S_MAX - 1):  # another had been waiting, and gave up
                await world.lookup(a, 0, 1, b"f")
            got = []

            async def lookup():
                got.append(await world.lookup(a, 1, 1, b"f"))

            assert await retry_like_a_client(lookup) < OVER_S - RECALL_S_MAX
            nursery.cancel_scope.cancel()
        assert got[0].entry.ino == created.ino

    run(test)


def test_a_speculative_recall_does_not_expire_a_slow_client():
    async def test(world, a, b):
        (created, _) = await world.mutate(b, 2, 0, create(1, b"f", lease=7))
        leader = world.service.shard_leader(0)
        async with trio.open_nursery() as nursery:
            await hang(world, b, 2, nursery)
            await leader.recalls.recall_speculatively((created.ino,), but=1, readers=True)
            await trio.sleep(SPECULATIVE_S_MAX + RECALL_S_MAX)
            assert leader.owns(2, created.ino)
            nursery.cancel_scope.cancel()

    run(test)
