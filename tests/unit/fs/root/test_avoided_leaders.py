"""Raft leadership goes to neither a slow node nor one that stops, while another is left."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from cfs.core.raft.message import Config
from cfs.fs.root.cluster import members
from tests.unit.fs.root.promises.stage import staged


async def avoided(stage):
    await trio.sleep(5)
    reply = await stage.rpc("root.heartbeat", stage._heartbeat(stage.nodes["m1"]), "meta", "m1")
    return {name for name, node in stage.nodes.items() if node.node_id in reply.avoid_leaders}


@staged(workers=["slow-disks"])
async def test_a_slow_node_is_avoided_during_maintenance_unless_no_other_could_lead(stage):
    assert await avoided(stage) == set()
    stage.nodes["m1"].beat = {"slow_log_ms": 3000}
    assert await avoided(stage) == {"m1"}
    await stage.admin("maintenance_start", node="m3", duration_s=600)
    assert await avoided(stage) == {"m1", "m3"}
    stage.nodes["m2"].beat = {"slow_log_ms": 3000}
    assert await avoided(stage) == {"m3"}


@pytest.mark.parametrize(("slow", "successor"), [((), 1), ((1,), 3), ((1, 3), 1)])
def test_a_stopping_leader_prefers_a_successor_that_is_not_slow(monkeypatch, slow, successor):
    voters = (1, 2, 3)
    host = Mock(groups={0: Mock(config=Config(voters=voters))})
    view = Mock(avoid_leaders=frozenset(slow))
    node = members.Members(node_id=2, host=host, view=view, worker=Mock())
    node._up, node._apply_step = lambda: frozenset(voters), AsyncMock()
    monkeypatch.setattr(members, "caught_up_members", lambda _group: frozenset(voters))
    trio.run(node.hand_over)
    node._apply_step.assert_awaited_once_with(0, members.Step(transfer=successor))
