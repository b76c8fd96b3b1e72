"""Tests that the lease transitions match the state table."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

import pytest
import trio

from cfs.core.api.meta import Lease
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases import states
from cfs.fs.client.leases.states import NEXT, Leases, State, Step, state_of
from tests.unit.fs.client.world import World, run

INO = 1 << 20


async def prepared(client: Leases, inode: Inode, state: State) -> None:
    if state in {State.READ, State.WRITE}:
        client.granted(inode, Lease.READ if state is State.READ else Lease.WRITE)


async def granted_read(client: Leases, inode: Inode) -> None:
    client.granted(inode, Lease.READ)


async def granted_write(client: Leases, inode: Inode) -> None:
    client.granted(inode, Lease.WRITE)


async def lost(client: Leases, inode: Inode) -> None:
    client.lost(inode)


STEPS: dict[Step, Callable[[Leases, Inode], Awaitable[None]]] = {
    Step.GRANTED_READ: granted_read,
    Step.GRANTED_WRITE: granted_write,
    Step.LOST: lost,
}


@pytest.mark.parametrize("state", State)
def test_transitions_match_the_table(state: State) -> None:
    async def scenario(world: World) -> None:
        client = (await world.client("a")).client
        for number, (step, take) in enumerate(STEPS.items()):
            inode = client.inodes[INO + number]
            if state is State.RECALLED:
                async with client.leases.recalled(inode.ino):
                    assert state_of(inode) is state
                    await take(client.leases, inode)
                    assert state_of(inode) is NEXT[state][step]
                    client.leases.lost(inode)
                assert state_of(inode) is NEXT[state][Step.ANSWERED]
                continue
            await prepared(client.leases, inode, state)
            assert state_of(inode) is state
            await take(client.leases, inode)
            assert state_of(inode) is NEXT[state][step]
            async with client.leases.recalled(inode.ino):
                assert state_of(inode) is NEXT[state][Step.RECALLED]

    run(scenario, seeds=1)


def test_recalls_of_an_inode_are_serialized() -> None:
    async def scenario(world: World) -> None:
        client = (await world.client("a")).client
        order: list[str] = []

        async def recall(name: str) -> None:
            async with client.leases.recalled(INO):
                order.append(name)
                await trio.sleep(1)
                order.append(name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(recall, "a")
            nursery.start_soon(recall, "b")
        assert order in (["a", "a", "b", "b"], ["b", "b", "a", "a"])
        assert not client.inodes[INO].refs

    run(scenario, seeds=1)


def test_documented_table_matches_the_code() -> None:
    assert states.__doc__ is not None
    rows = re.findall(
        r"^    (NONE|READ|WRITE|RECALLED) .*?  (\S+ +\S+ +\S+ +\S+ +\S+)$",
        states.__doc__,
        re.MULTILINE,
    )
    documented = {
        State[name]: {
            step: State[word] for step, word in zip(Step, words.split(), strict=True) if word != "-"
        }
        for name, words in rows
    }
    assert documented == NEXT
