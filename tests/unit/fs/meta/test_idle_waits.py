"""Workers that wait for a change of their Raft replica rest while it is idle, and miss none."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from cfs.core.ids import ROOT_GROUP
from cfs.core.meta import read, secondary
from cfs.fs.meta import service
from cfs.fs.meta.shard import packer
from cfs.fs.meta.transactions.coordinator import RESOLVE_AFTER_S, Transactions
from cfs.fs.root.runtime import replica
from tests.unit.fs.meta.host_cluster import run_virtually, running

IDLE_S = 10


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Return a function that runs `scenario(cluster, leader, tasks)` on three real replicas."""

    def run(scenario):
        async def main():
            async with running(tmp_path, groups=(ROOT_GROUP,), inline_log=True) as (cluster, _):
                leader = await cluster.leader(ROOT_GROUP)
                with trio.fail_after(100):
                    async with trio.open_nursery() as tasks:
                        await scenario(cluster, leader, tasks)
                        tasks.cancel_scope.cancel()

        run_virtually(main, monkeypatch)

    return run


def replace_query(monkeypatch, module, name, *, answers):
    """Replace a query by a mock, whose second answer holds while the state has the key `k`."""
    query = Mock(side_effect=lambda kv: answers[kv.get(b"k") is not None])
    monkeypatch.setattr(module, name, query)
    return query


async def require_rest(query):
    await trio.sleep(IDLE_S)
    count = query.call_count
    await trio.sleep(IDLE_S)
    assert query.call_count == count > 0


def test_a_change_of_the_root_leader_is_noticed_without_a_poll(play, monkeypatch):
    monkeypatch.setattr(replica, "POLL_S", 1000)

    async def scenario(cluster, leader, tasks):
        roots = {
            n: replica.RootReplica(node.host, Mock(epoch=1 << 30))
            for n, node in cluster.nodes.items()
        }
        old, new = leader.leader, leader.leader % 3 + 1
        lost, term = trio.Event(), leader.term
        tasks.start_soon(roots[old].until_lost, term, lost.set)
        await leader.propose(b"k=1")
        await trio.sleep(1)
        assert not lost.is_set()
        tasks.start_soon(leader.transfer, new)
        assert await roots[new].until_leader() > term
        await lost.wait()

    play(scenario)


def test_a_follower_refreshes_its_map_after_each_change_without_a_poll(play, monkeypatch):
    monkeypatch.setattr(replica, "POLL_S", 1000)

    async def scenario(cluster, leader, tasks):
        view = Mock(epoch=1 << 30)
        await tasks.start(replica.RootReplica(cluster.nodes[leader.leader % 3 + 1].host, view).run)
        await require_rest(view.offer)
        for _ in range(3):
            view.offer.reset_mock()
            await leader.propose(b"k=1")
            await trio.sleep(replica.SYNC_S)
            assert view.offer.called

    play(scenario)


def test_a_worker_of_the_primary_site_stops_and_starts_with_the_role(play, monkeypatch):
    query = replace_query(monkeypatch, secondary, "is_secondary", answers=(False, True))
    events = []

    async def worker(_leader):
        events.append("start")
        try:
            await trio.sleep_forever()
        finally:
            events.append("stop")

    async def scenario(_cluster, group, tasks):
        tasks.start_soon(service._while_primary(worker), SimpleNamespace(group=group))
        for command, event in ((b"k=1", "stop"), (b"-k", "start")):
            await require_rest(query)
            events.clear()
            await group.propose(b"other=1")
            await group.propose(command)
            await trio.sleep(service.SECONDARY_POLL_S + 0.01)
            assert events == [event]

    play(scenario)


def test_the_packer_polls_only_while_there_is_inline_data(play, monkeypatch):
    query = replace_query(monkeypatch, read, "has_inline_chunks", answers=(False, True))
    passes = []

    async def pack(_self, _leader):
        passes.append(trio.current_time())

    monkeypatch.setattr(packer.Packer, "_pass", pack)

    async def scenario(_cluster, group, tasks):
        worker = packer.Packer.__new__(packer.Packer)
        tasks.start_soon(worker.run, SimpleNamespace(group=group, shard=0))
        await require_rest(query)
        assert not passes
        await group.propose(b"k=1")
        await trio.sleep(3 * packer.PAUSE_S)
        assert len(passes) >= 3, "a chunk comes of age without a change of the shard"
        await group.propose(b"-k")
        await require_rest(query)

    play(scenario)


def test_a_transaction_that_is_abandoned_on_an_idle_shard_is_resolved(play, monkeypatch):
    query = replace_query(
        monkeypatch, read, "open_transactions", answers=((), (SimpleNamespace(txid=b"t"),))
    )

    async def scenario(_cluster, group, tasks):
        async def resolve(_leader, _transaction):
            await group.propose(b"-k")

        leader = SimpleNamespace(group=group, driving=())
        tasks.start_soon(Transactions.recover, SimpleNamespace(_recover_one=resolve), leader)
        await require_rest(query)
        await group.propose(b"k=1")
        await trio.sleep(2 * RESOLVE_AFTER_S + 0.1)
        assert group.state.get(b"k") is None
        await require_rest(query)

    play(scenario)
