"""The orphan search over real shard queries and fragment indexes, in virtual time."""

import random
from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.garbage import SCANNED_MAX, FindOrphans, Orphans
from cfs.core.api.methods import InternalReply
from cfs.core.errors import Unavailable
from cfs.core.ids import make_segment_id
from cfs.core.kv import MemoryStore
from cfs.core.meta import keys, queries, referenced
from cfs.fs.root.storage.segments import orphan_search
from cfs.fs.store import orphans
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.index import FragmentIndex
from cfs.net.workers import Worker

NOW_NS = 10**18
OLD = FragmentEntry(
    log_file=1,
    offset=0,
    payload_length=1,
    data=2,
    parity=1,
    segment_length=1,
    raw_bytes=1,
    sealed_bytes=1,
    written_ns=0,
    block_crcs=b"",
)
YOUNG = msgspec.structs.replace(OLD, written_ns=NOW_NS)


class Cluster:
    """Three shards, and storage nodes with two disks each."""

    def __init__(self, nodes, seed=0):
        self.rng = random.Random(seed)
        self.shards = [MemoryStore() for _ in range(3)]
        self.disks = [[FragmentIndex(MemoryStore()) for _ in range(2)] for _ in range(nodes)]
        self.silent, self.shard_failures = set(), 0.0
        members = [
            SimpleNamespace(node_id=n, role=Role.STORAGE, state=NodeState.IN) for n in range(nodes)
        ]
        self.worker = Worker("orphans")
        self.search = orphan_search.OrphanSearch(
            view=SimpleNamespace(map=SimpleNamespace(nodes=members, shard_count=3)),
            shards=SimpleNamespace(call=self._query),
            calls=self,
            worker=self.worker,
        )

    def write(self, segment, *, files, copies=1, entry=OLD):
        for index, disks in enumerate(self.rng.sample(self.disks, copies)):
            self.rng.choice(disks).insert(segment, index, entry)
        for ino in range(files):
            self.rng.choice(self.shards).put(keys.reference(segment, ino, 0), b"")

    async def _query(self, group, _method, request, **_):
        if self.rng.random() < self.shard_failures:
            raise Unavailable("no leader")
        return InternalReply(result=queries.answer(self.shards[group - 1], request.command))

    async def call(self, node, _method, request, **_):
        await trio.lowlevel.checkpoint()
        assert len(request.referenced) <= orphan_search.WINDOW_BLOCKS
        if node in self.silent:
            raise Unavailable("silent")
        share = orphans.SCANNED_MAX // len(self.disks[node])
        pages = [orphans.page_of(index, request, share) for index in self.disks[node]]
        return orphans.find_orphans(pages, request, NOW_NS), b""

    async def find(self):
        await self.search.search()
        return set(self.search.take(10**6))


def run(function):
    return trio.run(function, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("seed", range(12))
def test_exactly_the_old_unreferenced_segments_are_found(seed, monkeypatch):
    cluster, expected = Cluster(4, seed), set()
    rng, cluster.shard_failures = cluster.rng, 0.2
    monkeypatch.setattr(orphan_search, "WINDOW_BLOCKS", rng.choice((1, 3, 1024)))
    monkeypatch.setattr(referenced, "KEYS_MAX", rng.choice((1, 50, 4096)))
    monkeypatch.setattr(orphans, "SCANNED_MAX", rng.choice((2, 7, 4096)))
    for session in (0, 1, 2, 255, 256, 2**64 - 1):
        choices = rng.choice(((0,), (1,), (0, 1, 2, 60)))
        for sequence in {0, 255, 256, 2**64 - 1, *rng.sample(range(1500), 40)}:
            segment, files = make_segment_id(session, sequence), rng.choice(choices)
            entry = rng.choice((OLD, OLD, YOUNG))
            cluster.write(segment, files=files, entry=entry)
            if not files and entry is OLD:
                expected.add(segment)
    assert run(cluster.find) == expected
    assert not cluster.worker.last_error


def test_a_silent_node_is_reported_and_covered_by_the_next_search():
    cluster = Cluster(2)
    segments = [make_segment_id(1, n) for n in range(2)]
    for disks, segment in zip(cluster.disks, segments, strict=True):
        disks[0].insert(segment, 0, OLD)
    cluster.silent = {0}
    assert run(cluster.find) == {segments[1]}
    assert cluster.worker.progress == "1 fragments checked; nodes that did not answer: 1"
    cluster.silent = set()
    assert run(cluster.find) == set(segments)


def test_the_search_waits_for_the_collector(monkeypatch):
    monkeypatch.setattr(orphan_search, "FOUND_MAX", 20)
    monkeypatch.setattr(orphans, "SCANNED_MAX", 5)
    cluster, left = Cluster(2), {make_segment_id(1, n) for n in range(200)}
    for segment in sorted(left):
        cluster.write(segment, files=0)

    async def scenario():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.search.search)
            while left:
                await trio.sleep(5)
                taken = cluster.search.take(200)
                assert 0 < len(taken) < 20 + 2 * 5
                left.difference_update(taken)

    run(scenario)


@pytest.mark.parametrize("nodes", [6, 60])
def test_the_rate_grows_with_the_nodes(nodes):
    cluster = Cluster(nodes)
    for sequence in range(5000):
        cluster.write(make_segment_id(1, sequence), files=1, copies=6)

    async def scenario():
        assert not await cluster.find()
        return 30_000 / trio.current_time()

    # With so little data, the limit of calls takes most of a large cluster's time.
    rate, limit = run(scenario), nodes * orphan_search.NODE_FRAGMENTS_PER_S
    assert {6: 25_000, 60: 60_000}[nodes] < rate <= limit


def test_routine_searches_pause_in_proportion_to_the_references(monkeypatch):
    monkeypatch.setattr(orphan_search, "ROUTINE_REFERENCES_PER_S", 1)
    cluster = Cluster(1)
    for sequence in range(10):
        cluster.write(make_segment_id(1, sequence), files=10)
    cluster.write(make_segment_id(2, 0), files=0)

    async def scenario():
        searches = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.search.run)
            for at in range(0, 200, 15):
                cluster.search.request(urgent=at == 150)
                await trio.sleep(15)
                searches += [at for _ in cluster.search.take(1)]
            nursery.cancel_scope.cancel()
        return searches

    assert run(scenario) == [0, 105, 150]


def test_a_widely_shared_segment_costs_a_shard_few_reads():
    kv = MemoryStore()
    for ino in range(1000):
        kv.put(keys.reference(make_segment_id(1, 1), ino, 0), b"")
    page = referenced.page(kv, referenced.ListReferenced(start=b""))
    assert page.keys_read == referenced.REPEATS_MAX


def test_a_page_that_ends_inside_a_segment_fits_into_its_reply():
    index = FragmentIndex(MemoryStore())
    segments = [make_segment_id(1, n) for n in range(SCANNED_MAX // 3 + 2)]
    for segment in segments:
        for number in range(3):
            index.insert(segment, number, OLD)
    request = FindOrphans(start=b"", end=b"", referenced={}, age_min_s=60)
    page = orphans.page_of(index, request, SCANNED_MAX)
    assert len(page[0]) > SCANNED_MAX
    sent = msgspec.msgpack.encode(orphans.find_orphans([page], request, NOW_NS))
    reply = msgspec.msgpack.decode(sent, type=Orphans)
    assert [*reply.segments, reply.resume] == segments
