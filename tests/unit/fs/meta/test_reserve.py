"""Tests that Raft hosts keep running on reserved space when another program fills the disk."""

from __future__ import annotations

import functools

import pytest
import trio

from cfs.core.raft.message import HardState
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.disk.real import RealDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from tests.unit.fs.meta.host_cluster import run_virtually, running, until
from tests.unit.fs.meta.test_host import same_digests

RESERVE_BYTES = 256 << 10


@pytest.fixture
def play(tmp_path, monkeypatch):
    async def main(story, options):
        with trio.fail_after(120):
            hosts = running(tmp_path, inline_log=True, reserve_bytes=RESERVE_BYTES, **options)
            async with hosts as (cluster, nursery):
                await cluster.propose(b"first=1")
                await story(cluster, nursery)
                assert not any(node.failure for node in cluster.nodes.values())

    return lambda story, **options: run_virtually(
        functools.partial(main, story, options), monkeypatch
    )


async def fill(cluster, *nodes):
    for node in nodes:
        directory = cluster.nodes[node].directory
        directory.capacity = directory._used()
    await trio.sleep(1)


def is_full(group):
    return group._host.disk_space.is_full(group)


def test_a_shard_is_full_once_no_majority_has_space(play):
    async def story(cluster, _nursery):
        first = (await cluster.leader())._host.node
        await fill(cluster, first)
        leader = await cluster.leader()
        assert leader._host.node != first
        assert not is_full(leader)
        (other,) = set(cluster.nodes) - {first, leader._host.node}
        cluster.cut.add(other)
        await until(lambda: is_full(leader))
        cluster.cut.clear()
        await until(lambda: not is_full(leader))
        await fill(cluster, other)
        assert is_full(leader)
        cluster.nodes[first].directory.capacity = 1 << 30
        await until(lambda: not is_full(leader), 1)

    play(story)


def test_full_nodes_do_not_pass_the_lead_around(play):
    async def story(cluster, _nursery):
        await fill(cluster, *cluster.nodes)
        leader = await cluster.leader()
        term = leader.term
        for number in range(20):
            await leader.propose(b"-k%d" % number)
            await trio.sleep(0.2)
        assert is_full(leader)
        assert leader.term == term

    play(story)


@pytest.mark.parametrize("segment_bytes", [64 << 20, RESERVE_BYTES // 4])
def test_the_log_reuses_its_reserve_and_replays_afterwards(play, segment_bytes):
    async def story(cluster, nursery):
        await fill(cluster, *cluster.nodes)
        for number in range(600):  # five times the reserve
            await cluster.propose(b"k=%2000d" % number)
            await trio.sleep(0.03)
            assert not any(node.host.disk_space.blocked for node in cluster.nodes.values())
        for node in cluster.nodes.values():
            await node.stop()
            node.directory.crash()
        for node in cluster.nodes.values():
            await node.start(nursery)
        assert int((await cluster.leader()).state.get(b"k")) == 599
        await same_digests(cluster)

    play(story, segment_bytes=segment_bytes)


def test_a_log_that_was_renewed_replays_whatever_is_compacted_next(play):
    async def story(cluster, _nursery):
        node = cluster.nodes[1]
        for number in range(40):
            await cluster.propose(b"k=%4000d" % number)
            await trio.sleep(0.1)
            if number % 8 == 0:
                assert await node.host.renew_log()
            copy = MemoryDirectory()
            for name in node.directory.names():
                copy.write_whole(name, node.directory.open(name).pread(0, 1 << 30))
            assert 1 in Wal(copy).replayed

    play(story, count=1)


def test_a_log_that_is_renewed_and_gains_replicas_under_load_replays(play):
    async def story(cluster, nursery):
        node = cluster.nodes[1]

        async def maintain():
            for group in range(2, 12):
                await node.host.add(group, ())
                await node.host.renew_log()

        await cluster.leader()
        async with trio.open_nursery() as tasks:
            tasks.start_soon(maintain)
            for number in range(60):
                await cluster.propose(b"k%d=v" % number)
        await node.stop()
        node.directory.crash()
        await node.start(nursery)
        assert sorted(node.host.groups) == list(range(1, 12))
        assert len(list((await cluster.leader()).state.scan(b"k", b"l"))) == 60

    play(story, count=1)


def test_only_the_last_segment_has_a_reserve_and_sizes_do_not_count_it(tmp_path):
    directory = RealDirectory(tmp_path / "wal")
    log = Wal(directory, segment_bytes=200, reserve_bytes=RESERVE_BYTES)
    for term in range(20):
        log.write([Record(Kind.STATE, 1, HardState(term=term))])
    *older, last = (p.stat().st_blocks * 512 for p in sorted(directory.path.iterdir()))
    assert older
    assert max(older) < RESERVE_BYTES // 4
    assert last >= RESERVE_BYTES > log.bytes_used()
    log.close()
    assert Wal(directory).replayed[1].state.term == 19
    directory.close()


def test_the_state_keeps_its_reserve_as_it_grows(tmp_path):
    store = LmdbStore(tmp_path, sync=False, reserve_bytes=RESERVE_BYTES)
    for number in range(5):
        store.write([(b"%d" % number, bytes(RESERVE_BYTES // 2))], sync=False)
        info = (tmp_path / "data.mdb").stat()
        assert info.st_blocks * 512 - info.st_size >= RESERVE_BYTES * 3 // 4
        assert store.bytes_used() == info.st_size
    store.close()
