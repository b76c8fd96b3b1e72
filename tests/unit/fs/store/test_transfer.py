"""Tests a storage node's part in data migration: listing, fetching, fencing and dropping."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from cfs.core.api.cluster import ClusterMap, Move, Profile
from cfs.core.api.moving import (
    DropFragments,
    Encoding,
    FenceAt,
    Fetch,
    FetchFragments,
    ListHeld,
    Proof,
)
from cfs.core.api.store import GetFragment, PutFragment
from cfs.core.code import erasure
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.core.place.group import placement_group_of
from cfs.fs.store import transfer
from cfs.fs.store.committer import Committer
from cfs.fs.store.jobs import Put
from cfs.fs.store.transfer import Transfers
from tests.unit.fs.root.fakes import InlineThreads
from tests.unit.fs.store.rig import Rig, segment_of

PROFILE = Profile(2, 1)
CONTENT = bytes(range(250)) * 8


class Node:
    """One storage node with one disk in memory; `peers` answers its calls."""

    def __init__(self, node_id: int, world: World) -> None:
        self.node_id = node_id
        self.disk = Rig().open()
        self.committer = Committer(self.disk, InlineThreads())
        self.held_epoch = 0
        self.transfers = Transfers(
            node_id=node_id,
            committers=lambda: [self.committer],
            put=self.put,
            calls=world,
            threads=InlineThreads(),
            cluster_map=lambda: world.map,
            hold_epoch=self.hold,
        )

    async def hold(self, epoch: int) -> None:
        self.held_epoch = epoch

    async def put(self, _context: Any, request: PutFragment, payload: bytes) -> None:
        await self.committer.submit(
            Put(
                segment=segment_of(int.from_bytes(request.segment, "big")),
                index=request.index,
                data=request.data,
                parity=request.parity,
                segment_length=request.segment_length,
                raw_bytes=request.raw_bytes,
                sealed_bytes=request.sealed_bytes,
                repair=request.repair,
                payload=payload,
            )
        )

    async def call(self, method: str, request: Any) -> Any:
        return await self.transfers.handlers[method](None, request, b"")  # type: ignore[arg-type, misc]


class World:
    """A test cluster for data migration: three storage nodes with all data, and an empty fourth."""

    def __init__(self) -> None:
        self.map = ClusterMap(
            epoch=3,
            cluster_id=b"c",
            name="c",
            site=0,
            shard_count=1,
            profile=PROFILE,
            key_version=1,
            nodes=(),
            groups=(),
            placement=((1, 2, 3),) * 4,
        )
        self.nodes = {n: Node(n, self) for n in (1, 2, 3, 4)}
        self.down: set[int] = set()

    async def call(
        self, node: int, method: str, request: Any, payload: Any = b"", *, timeout_s: float
    ) -> tuple[Any, Any]:
        del payload, timeout_s
        assert method == "store.get"
        assert isinstance(request, GetFragment)
        if node in self.down:
            raise Unavailable("down")
        disk = self.nodes[node].disk
        located = disk.find(request.segment, request.index)
        if located is None:
            raise NotFound("not here")
        return None, disk.read(request.segment, request.index, 0, located[1].payload_length)[1]

    async def store(self, number: int, *, without: int = -1) -> None:
        for index, fragment in enumerate(erasure.encode(CONTENT, PROFILE)):
            if index != without:
                request = PutFragment(
                    segment=segment_of(number),
                    index=index,
                    data=2,
                    parity=1,
                    segment_length=len(CONTENT),
                    raw_bytes=7,
                    sealed_bytes=5,
                )
                await self.nodes[index + 1].put(None, request, bytes(fragment))


def wanted(number: int, index: int, *holders: tuple[int, int]) -> Fetch:
    return Fetch(
        segment=segment_of(number),
        index=index,
        data=2,
        parity=1,
        segment_length=len(CONTENT),
        raw_bytes=7,
        sealed_bytes=5,
        holders=holders,
    )


def play(story: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        world = World()
        async with trio.open_nursery() as nursery:
            for node in world.nodes.values():
                nursery.start_soon(node.committer.run)
            await story(world)
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_a_fragment_is_copied_from_its_holder_or_rebuilt_and_read_back() -> None:
    async def story(world: World) -> None:
        await world.store(1)
        new = world.nodes[4]
        for number, holders in ((1, ((1, 0), (2, 1))), (1, ((2, 1), (3, 2)))):
            request = FetchFragments(fragments=(wanted(number, 0, *holders),))
            (done,) = (await new.call("store.fetch", request)).fragments
            entry = world.nodes[1].disk.find(segment_of(number), 0)
            assert entry is not None
            assert done.digest == transfer.digest_of(entry[1])
        assert done.copied == 0, "it was there already the second time"
        await world.store(2, without=0)
        request = FetchFragments(fragments=(wanted(2, 0, (2, 1), (3, 2)),))
        (done,) = (await new.call("store.fetch", request)).fragments
        assert done.copied == len(CONTENT) // 2
        assert new.disk.read(segment_of(2), 0, 0, 1000)[1] == CONTENT[:1000]

    play(story)


def test_the_fragments_of_a_request_are_read_back_together_in_log_order(monkeypatch) -> None:
    async def story(world: World) -> None:
        for number in (5, 2, 8, 1, 9):
            await world.store(number)
        node, reads = world.nodes[1], []
        read = node.disk.log.read_uncached
        monkeypatch.setattr(
            node.disk.log, "read_uncached", lambda *at: reads.append(at) or read(*at)
        )
        request = FetchFragments(fragments=tuple(wanted(n, 0, (2, 1), (3, 2)) for n in range(10)))
        done = (await node.call("store.fetch", request)).fragments
        assert [number for number, each in enumerate(done) if each.digest] == [1, 2, 5, 8, 9]
        assert reads == [(1, 0, 5 * 4096)]
        entry = node.disk.find(segment_of(8), 0)[1]
        node.disk._directory.flip("00000001.volume", entry.payload_at)
        done = (await node.call("store.fetch", request)).fragments
        assert [(n, bool(each.digest)) for n, each in enumerate(done) if each.copied] == [(8, True)]

    play(story)


def test_a_transient_fetch_error_is_distinguished_from_data_loss() -> None:
    async def story(world: World) -> None:
        await world.store(1, without=0)
        world.down = {2}
        fetch = FetchFragments(fragments=(wanted(1, 0, (2, 1), (3, 2)),))
        (done,) = (await world.nodes[4].call("store.fetch", fetch)).fragments
        assert done.error
        assert not done.lost
        world.down = set()
        fetch = FetchFragments(fragments=(wanted(1, 0, (3, 2)),))
        (done,) = (await world.nodes[4].call("store.fetch", fetch)).fragments
        assert done.lost

    play(story)


def test_only_verified_fragments_of_other_groups_are_dropped() -> None:
    async def story(world: World) -> None:
        await world.store(1)
        old = world.nodes[1]
        located = old.disk.find(segment_of(1), 0)
        assert located is not None
        digest = transfer.digest_of(located[1])
        proof = Proof(segment=segment_of(1), index=0, digest=digest)
        with pytest.raises(Refused, match="member"):
            await old.call("store.drop", DropFragments(proofs=(proof,)))
        group = placement_group_of(segment_of(1), 4)
        coming = Move(group=group, position=0, source=4, target=1, switched=False)
        world.map = ClusterMap(
            epoch=4,
            cluster_id=b"c",
            name="c",
            site=0,
            shard_count=1,
            profile=PROFILE,
            key_version=1,
            nodes=(),
            groups=(),
            placement=((4, 2, 3),) * 4,
            moves=(coming,),
        )
        with pytest.raises(Refused, match="member"):
            await old.call("store.drop", DropFragments(proofs=(proof,)))
        world.map = ClusterMap(
            epoch=5,
            cluster_id=b"c",
            name="c",
            site=0,
            shard_count=1,
            profile=PROFILE,
            key_version=1,
            nodes=(),
            groups=(),
            placement=((4, 2, 3),) * 4,
        )
        wrong = Proof(segment=segment_of(1), index=0, digest=b"x" * 16)
        reply = await old.call("store.drop", DropFragments(proofs=(wrong,)))
        assert (reply.dropped, reply.kept) == (0, 1)
        assert old.disk.find(segment_of(1), 0) is not None
        reply = await old.call("store.drop", DropFragments(proofs=(proof,)))
        assert (reply.dropped, reply.kept) == (1, 0)
        assert old.disk.find(segment_of(1), 0) is None

    play(story)


def test_pages_go_through_every_fragment_of_a_group_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "PAGE_ROWS", 3)
    monkeypatch.setattr(transfer, "PAGE_SCANNED_MAX", 7)

    async def story(world: World) -> None:
        for number in range(1, 40):
            await world.store(number)
        for groups in ((0,), (1, 3), (0, 1, 2, 3)):
            seen: list[bytes] = []
            request = ListHeld(groups=groups, group_count=4)
            while True:
                reply = await world.nodes[2].call("store.held", request)
                seen += [row.segment for row in reply.fragments]
                if reply.end:
                    break
                request = ListHeld(
                    groups=groups, group_count=4, after=reply.after, after_index=reply.after_index
                )
            expected = [
                segment_of(n)
                for n in range(1, 40)
                if placement_group_of(segment_of(n), 4) in groups
            ]
            assert seen == expected

    play(story)


def test_a_fence_waits_for_earlier_puts() -> None:
    async def story(world: World) -> None:
        node = world.nodes[1]
        await world.store(1)
        await node.call("store.seal", FenceAt(epoch=9))
        assert node.held_epoch == 9
        assert node.disk.find(segment_of(1), 0) is not None

    play(story)


@pytest.mark.parametrize(
    ("profile", "replicated_bytes_max", "listed"),
    [(PROFILE, 0, 0), (PROFILE, len(CONTENT), 4), (Profile(2, 2), 0, 4), (Profile(3, 1), 0, 4)],
)
def test_a_listing_can_be_limited_to_a_few_segments_that_need_reencoding(
    profile: Profile, replicated_bytes_max: int, listed: int
) -> None:
    async def story(world: World) -> None:
        for number in range(1, 10):
            await world.store(number)
        omit = Encoding(profile=profile, replicated_bytes_max=replicated_bytes_max)
        request = ListHeld(groups=(0,), group_count=1, limit=3, omit=omit)
        reply = await world.nodes[2].call("store.held", request)
        assert (len(reply.fragments), reply.end) == (listed, not listed)

    play(story)


@pytest.mark.parametrize(("disks", "bytes_max", "lanes"), [(1, 1e9, 4), (3, 1e9, 12), (6, 5000, 5)])
def test_a_rebuild_reads_from_all_sources_at_once_and_more_with_more_disks(
    monkeypatch: pytest.MonkeyPatch, disks: int, bytes_max: int, lanes: int
) -> None:
    monkeypatch.setattr(transfer, "FETCHING_BYTES_MAX", int(bytes_max))
    world, began = World(), []
    target, answer = world.nodes[4], world.call
    target.transfers._committers = lambda: [target.committer] * disks

    async def slowly(*arguments: Any, **options: Any) -> Any:
        began.append(trio.current_time())
        await trio.sleep(1)
        return await answer(*arguments, **options)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for node in world.nodes.values():
                nursery.start_soon(node.committer.run)
            for number in range(1, 21):
                await world.store(number, without=0)
            monkeypatch.setattr(world, "call", slowly)
            fragments = tuple(wanted(number, 0, (2, 1), (3, 2)) for number in range(1, 21))
            reply = await target.call("store.fetch", FetchFragments(fragments=fragments))
            assert all(done.copied for done in reply.fragments)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert began.count(began[0]) == 2 * lanes
