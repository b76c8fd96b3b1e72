"""A node that a placement group names several times keeps its fragments on distinct devices."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import Move
from cfs.core.errors import NoSpace, Unavailable
from cfs.fs.disk.media import Drives
from cfs.fs.store.locator import locate
from cfs.fs.store.separation import Stack
from cfs.fs.store.service import StorageService

from .rig import Rig, segment_of
from .test_service import World, fragment, memory_place, serve


def node(
    members: tuple[int, ...], drives: Sequence[str]
) -> tuple[World, StorageService, list[Rig]]:
    world, rigs = World(members=members), [Rig() for _ in drives]
    world.map = replace(world.map, level=levels.STACKS)
    for rig, drive in zip(rigs, drives, strict=True):
        rig.directory.drives = lambda drive=drive: Drives(frozenset(drive))
    return world, world.service(*(memory_place(r, f"m{n}") for n, r in enumerate(rigs))), rigs


def drives_of(service: StorageService, number: int) -> list[str]:
    disks = [committer.disk for committer in service.committers()]
    return sorted(d.drive for d in disks for _ in d.index.of_segment(segment_of(number)))


@pytest.mark.parametrize("data", [1, 2])
def test_concurrent_and_repeated_puts_take_one_device_each(data: int) -> None:
    _, service, _ = node((1, 1, 1), "aabc")

    async def body(call: Any) -> None:
        for number in range(20):
            async with trio.open_nursery() as nursery:
                for index in (0, 0, 1, 2, 1):
                    put = replace(fragment(number, index), data=data, parity=3 - data)
                    nursery.start_soon(call, "put", put, b"12345")
            assert drives_of(service, number) == ["a", "b", "c"]

    serve(service, body)


def test_disks_with_overlapping_drives_are_one_device() -> None:
    _, service, _ = node((1, 1, 1), ("ab", "bc", "d", "e"))

    async def body(call: Any) -> None:
        for number in range(10):
            for index in range(3):
                await call("put", fragment(number, index), b"12345")
            assert drives_of(service, number) == ["a+b+c", "d", "e"]
        reported = {(disk.drives, disk.hardware) for disk in service.stat().disks}
        assert reported > {(("a", "b"), "a+b+c"), (("b", "c"), "a+b+c")}

    serve(service, body)


def test_a_fragment_is_refused_if_no_device_is_left() -> None:
    _, service, _ = node((1, 1, 1), "aab")

    async def body(call: Any) -> None:
        with pytest.raises(Unavailable) as early:
            await call("put", fragment(1, epoch=9), b"12345")
        for index in (0, 1):
            await call("put", fragment(2, index, repair=True), b"12345")
        with pytest.raises(Unavailable) as late:
            await call("put", fragment(2, 2, repair=True), b"12345")
        assert early.value.detail == late.value.detail == {"fitting": 2}
        assert (drives_of(service, 1), drives_of(service, 2)) == ([], ["a", "b"])

    serve(service, body)


def test_a_full_device_is_reported_as_such() -> None:
    _, service, rigs = node((1, 1, 2), "ab")
    rigs[1].directory.capacity = 256 << 10

    async def body(call: Any) -> None:
        await call("put", fragment(1, 0), bytes(300_000))
        with pytest.raises(NoSpace) as full:
            await call("put", fragment(1, 1), bytes(300_000))
        assert full.value.detail == {"fitting": 1}

    serve(service, body)


def test_a_leftover_does_not_block_a_node_with_one_disk() -> None:
    _, service, _ = node((1, 2, 3), "a")

    async def body(call: Any) -> None:
        await call("put", fragment(1, 2, repair=True), b"12345")
        await call("put", fragment(1, 0), b"12345")
        assert drives_of(service, 1) == ["a", "a"]

    serve(service, body)


def test_a_rebuilt_fragment_is_read_instead_of_the_one_on_the_failed_disk() -> None:
    _, service, _ = node((1, 2, 3), "abc")

    async def body(call: Any) -> None:
        for _ in range(2):
            await call("put", fragment(1), b"12345")
            (found,) = await service.held(segment_of(1))
            assert (await locate(service.committers, segment_of(1), 0)) == found
            found.committer.disk.fenced = True
        assert await locate(service.committers, segment_of(1), 0), "it may still be readable"

    serve(service, body)


def test_only_what_the_map_assigns_elsewhere_may_be_dropped() -> None:
    world, _, _ = node((1, 1, 2, 2), "")
    moves = tuple(Move(group=g, position=3, source=2, target=1) for g in range(8))
    stack = Stack(replace(world.map, moves=moves), 1, segment_of(1))
    assert [stack.is_surplus(index, 2, ()) for index in range(4)] == [False, False, True, False]
    assert [stack.is_surplus(3, 1, range(kept)) for kept in (2, 3)] == [False, True]
