"""Storage nodes copy chunks for the root leader, and no single faulty node can lose them."""

import random

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from cfs.core.api.cluster import Profile
from cfs.core.api.repack import Repacked, Source, Unreadable
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import NoSpace, Unavailable
from cfs.core.segment.container import ROW_BYTES
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters, Segment
from cfs.fs.data.repacker import Repacker
from cfs.fs.root.storage.placement.throttle import Throttle
from cfs.fs.root.storage.segments.dispatcher import Dispatcher
from cfs.net.tasks import run_until_error
from tests.unit.fs.data.storage_twin import Cluster


class Rig:
    """A root leader's link to storage nodes that take a second for each segment."""

    def __init__(self, nodes=6, profile=(2, 1)):
        self.cluster = cluster = Cluster(nodes, Profile(*profile))
        self.client = cluster.uploader()
        self.dispatcher = Dispatcher(calls=self, uploader=cluster.uploader(2, pool=self))
        self.handler = Repacker(
            calls=cluster,
            cluster_map=lambda: cluster.map,
            refresh=cluster.refresh,
            threads=cluster.threads,
        ).handlers["store.repack"]
        self.locks = {node: trio.Lock() for node in cluster.nodes}
        self.fault = lambda _request, reply: reply
        self.blobs = {}
        self.rng = random.Random(1)

    async def call(self, node, method, request, **options):
        if method == "store.publish":
            return await self.cluster.call(node, method, request, **options)
        assert method == "store.repack", "the leader neither reads nor writes fragments"
        async with self.locks[node]:
            await trio.sleep(1)
        reply = await self.handler(None, request, b"")
        reply = reply if request.verify else self.fault(request, reply)
        return msgspec.msgpack.decode(msgspec.msgpack.encode(reply), type=Repacked), b""

    async def source(self, count=4, size=40_000, live=slice(None)):
        random_bytes = self.rng.randbytes
        chunks = [
            EncryptedChunk(random_bytes(32), 1, size, random_bytes(size)) for _ in range(count)
        ]
        refs = (await self.client.sender.send(chunks))[live]
        first = refs[0]
        self.blobs[first.segment] = [chunk.blob for chunk in chunks[live]]
        return Source(
            segment=first.segment,
            profile=Profile(first.data, first.parity),
            segment_length=first.segment_length,
            size=len(refs) * (size + ROW_BYTES),
            offsets=None if len(refs) == count else tuple(ref.at for ref in refs),
        )

    async def copy(self, *sources):
        """Copy some sources, delete them, and read their chunks at the new locations."""
        copied = await self.dispatcher.copy(sources, Throttle().receive)
        reader = Fragments(
            client=FragmentClient(self.cluster),
            nodes=self.client.nodes,
            refresh=None,
            counters=ReadCounters(),
        )
        for old, refs in copied.refs.items():
            self.delete(old)
            new = Segment(
                refs[0].segment, Profile(refs[0].data, refs[0].parity), refs[0].segment_length
            )
            whole = await reader.read(new, 0, new.length)
            assert [whole[ref.at : ref.at + ref.stored] for ref in refs] == self.blobs[old]
        assert len(copied.refs) + len(copied.unreadable) == len(sources)
        return copied

    def delete(self, segment):
        for node in self.cluster.nodes.values():
            node.fragments = {k: v for k, v in node.fragments.items() if k[0] != segment}


def run(scenario, *arguments):
    return trio.run(scenario, Rig(*arguments), clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("profile", [(1, 0), (2, 1), (4, 2)])
def test_the_live_chunks_of_readable_segments_are_merged_and_published(profile):
    async def scenario(rig):
        lost, miscounted = await rig.source(), replace(await rig.source(), size=5)
        rig.delete(lost.segment)
        copied = await rig.copy(
            await rig.source(), lost, miscounted, await rig.source(live=slice(0, 4, 2))
        )
        assert {source.segment for source in copied.unreadable} == {
            lost.segment,
            miscounted.segment,
        }
        refs = copied.all_refs()
        assert {(r.segment, r.data, r.parity) for r in refs} == {(refs[0].segment, *profile)}
        assert set((await rig.client.find([ref.chunk_id for ref in refs])).values()) == set(refs)

    run(scenario, 6, profile)


@pytest.mark.parametrize(
    ("sources", "chunks", "size"), [(2, 2100, 9), (2, 10, 250_000), (257, 1, 9)]
)
def test_what_exceeds_one_segment_is_split(sources, chunks, size):
    async def scenario(rig):
        copied = await rig.copy(*[await rig.source(chunks, size) for _ in range(sources)])
        assert not copied.unreadable
        assert len({ref.segment for ref in copied.all_refs()}) == 2

    run(scenario)


@pytest.mark.parametrize("fault", ["missing", "parity", "location", "unreadable", "empty", "death"])
def test_the_result_of_a_faulty_builder_is_never_used(fault):
    async def scenario(rig):
        spoiled = []

        def spoil(request, reply):
            if len(spoiled) == 5:
                return reply
            spoiled.append(request.segment)
            fragments, key = rig.cluster.nodes[request.nodes[2]].fragments, (request.segment, 2)
            match fault:
                case "missing":
                    del fragments[key]
                case "parity":
                    fragments[key] = fragments[key][0], fragments[key][1][::-1]
                case "location":
                    return Repacked(refs=(tuple(replace(r, at=0) for r in reply.refs[0]),))
                case "unreadable":
                    return Repacked(unreadable=(Unreadable(segment=source.segment, error="lost"),))
                case "empty":
                    return Repacked()
                case "death":
                    raise Unavailable("the connection was closed")
            return reply

        source, rig.fault = await rig.source(), spoil
        with pytest.raises(Unavailable, match=r"cannot be written now: n\d"):
            await rig.copy(source)
        assert not rig.cluster.calls["store.publish"]
        assert (await rig.copy(source)).all_refs()[0].segment not in spoiled

    run(scenario)


def test_full_nodes_are_avoided_until_too_few_are_left():
    async def scenario(rig):
        first, second = await rig.source(), await rig.source()
        rig.cluster.nodes[1].full = True
        assert (await rig.copy(first)).all_refs()[0].data == 1
        rig.cluster.nodes[2].full = True
        with pytest.raises(NoSpace):
            await rig.copy(second)

    run(scenario, 3)


def test_more_nodes_copy_faster():
    async def scenario(rig):
        sources = [await rig.source(2) for _ in range(96)]
        await run_until_error(rig.copy, sources, at_once=rig.dispatcher.width)
        return trio.current_time()

    assert run(scenario, 3) > 3 * run(scenario, 24)


def test_without_a_verifier_a_builder_still_cannot_name_another_segment():
    async def scenario(rig):
        rig.fault = lambda _request, reply: Repacked(
            refs=(tuple(replace(ref, segment=bytes(16)) for ref in reply.refs[0]),)
        )
        with pytest.raises(Unavailable, match="other segments than requested"):
            await rig.copy(await rig.source())

    run(scenario, 2, (1, 0))
