"""Tests for shared and exclusive client locks on the whole file system."""

from __future__ import annotations

import errno
import os

import pytest
import trio

from cfs.core.errors import FsError, Unavailable
from cfs.fs.client.claim import Claim
from tests.unit.fs.client.world import World, run


async def busy(claim: Claim) -> str:
    with pytest.raises(FsError) as refused:
        await claim.take()
    assert refused.value.errno == errno.EBUSY
    return str(refused.value)


def test_exclusive_claim_conflicts_with_shared_claims() -> None:
    async def scenario(world: World) -> None:
        a, b, c = [await world.client(name) for name in "abc"]
        for files in (a, b):
            await Claim(files.client, exclusive=False).take()
        exclusive = Claim(c.client, exclusive=True)
        message = await busy(exclusive)
        assert "a has it mounted" in message or "b has it mounted" in message
        await a.close()
        assert "b has it mounted" in await busy(exclusive)
        await b.close()
        await exclusive.take()
        await exclusive.take()  # as after a remount
        other = await world.client("d")
        assert "c has it mounted exclusively" in await busy(Claim(other.client, exclusive=False))

    run(scenario)


def test_only_a_shared_claim_is_retaken_after_session_expiry() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        shared = Claim(files.client, exclusive=False)
        await shared.take()
        world.nursery.start_soon(shared.keep)
        mutations = world.calls("meta.mutate", "a")
        files.client.expired(0)
        for _ in range(1000):
            if world.calls("meta.mutate", "a") > mutations:
                break
            await trio.sleep(0.001)
        else:
            pytest.fail("the claim is not taken again")
        exclusive = Claim(files.client, exclusive=True)
        files.client.expired(0)
        with pytest.raises(Unavailable):
            await exclusive.keep()

    run(scenario)


def test_delegated_root_does_not_block_claims() -> None:
    async def scenario(world: World) -> None:
        first = await world.client("first")
        await Claim(first.client, exclusive=False).take()
        await first.getattr(1)
        for number in range(4):
            await first.create_file(1, b"f%d" % number, 0o644, os.O_RDWR)
        assert first.client.delegations.local_directory(1) is not None
        second = await world.client("second")
        await Claim(second.client, exclusive=False).take()

    run(scenario)
