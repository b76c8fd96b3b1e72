"""Tests moving placement groups between storage nodes, and removing nodes.

The steps of a move are start, switch, reverse and end.
"""

from __future__ import annotations

import pytest

from cfs.core import levels
from cfs.core.api.cluster import NodeState, Profile
from cfs.core.errors import Malformed, NotFound, Refused, Retryable
from cfs.core.root import commands as c
from cfs.core.root import records
from cfs.core.root.map import read_map
from cfs.core.root.nodes import degraded_since
from cfs.core.root.settings import read_settings
from tests.unit.core.root.test_root_machine import Root, new_cluster


def admit(root: Root, name: str, *, domain: str = "") -> int:
    number = root.do(
        c.MintToken(
            token_id=name.encode(), role="storage", expires_ms=9, serial=len(name), now_ms=1
        )
    )
    number = root.do(
        c.Admit(
            token_id=name.encode(),
            key_digest=b"k",
            now_ms=2,
            role="storage",
            name=name,
            host="h",
            port=1,
            domain=domain,
            weight=1.0,
            serial=100 + sum(name.encode()),
            expires_ms=99,
        )
    )
    root.do(c.SetStates(changes=(c.StateChange(number, NodeState.JOINING, NodeState.IN),)))
    return number


def placed(count: int, level: int = levels.newest()) -> tuple[Root, list[int]]:
    """Return a cluster of `count` storage nodes, with four placement groups on the first three.

    The cluster holds data.
    """
    root = new_cluster(level)
    nodes = [admit(root, f"s{n}") for n in range(1, count + 1)]
    epoch = records.get_counters(root.kv).placement_epoch
    lists = tuple((g, tuple(nodes[:3])) for g in range(4))
    root.do(c.Place(placement_epoch=epoch, lists=lists))
    root.do(c.IssueSessions())
    return root, nodes


def test_a_move_goes_through_its_states_and_the_map_shows_them() -> None:
    root, nodes = placed(4)
    root.do(c.BeginMoves(moves=(c.Replacement(1, nodes[0], nodes[3]),)))
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.placement[1] == tuple(nodes[:3])
    assert [(m.group, m.source, m.target, m.switched) for m in cluster_map.moves] == [
        (1, nodes[0], nodes[3], False)
    ]
    epoch = root.do(c.SwitchMoves(groups=(1,)))
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.epoch == epoch
    assert cluster_map.placement[1] == (nodes[3], nodes[1], nodes[2])
    assert cluster_map.moves[0].switched
    assert cluster_map.list_epochs[1] == epoch > cluster_map.list_epochs[0]
    assert root.do(c.SwitchMoves(groups=(1,))) == epoch, "again changes nothing"
    assert root.do(c.EndMoves(groups=(1,))) == 1
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.moves == ()
    assert cluster_map.list_epochs[1] == epoch


def test_one_move_per_group_and_only_to_an_eligible_node() -> None:
    root, nodes = placed(4)
    twin = admit(root, "twin", domain="s2")
    root.do(c.BeginMoves(moves=(c.Replacement(0, nodes[0], nodes[3]),)))
    root.refuses(c.BeginMoves(moves=(c.Replacement(0, nodes[1], nodes[3]),)), Retryable)
    root.refuses(c.BeginMoves(moves=(c.Replacement(1, nodes[0], twin),)), Retryable)
    root.refuses(c.BeginMoves(moves=(c.Replacement(1, nodes[3], nodes[3]),)), Retryable)
    root.refuses(c.BeginMoves(moves=(c.Replacement(1, nodes[0], 1),)), NotFound)
    root.do(c.BeginMoves(moves=(c.Replacement(1, nodes[1], twin),)))
    root.do(c.SetStates(changes=(c.StateChange(nodes[3], NodeState.IN, NodeState.DOWN, False),)))
    root.refuses(c.BeginMoves(moves=(c.Replacement(2, nodes[0], nodes[3]),)), Retryable)


def test_a_move_whose_target_is_lost_is_reversed() -> None:
    root, nodes = placed(4)
    root.do(c.BeginMoves(moves=(c.Replacement(2, nodes[0], nodes[3]),)))
    root.refuses(c.TurnMoves(groups=(2,)), Refused)
    root.do(c.SwitchMoves(groups=(2,)))
    root.do(c.TurnMoves(groups=(2,)))
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    move = cluster_map.moves[0]
    assert (move.source, move.target, move.switched) == (nodes[3], nodes[0], False)
    root.do(c.SwitchMoves(groups=(2,)))
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.placement[2] == tuple(nodes[:3])


def test_a_list_too_long_for_the_profile_loses_its_last_member() -> None:
    root, nodes = placed(4)
    root.refuses(c.CutLists(groups=(0,)), Retryable)
    root.do(c.SetProfile(profile=Profile(1, 1)))
    root.do(c.CutLists(groups=(0, 1)))
    root.refuses(c.CutLists(groups=(0,)), Retryable)
    root.refuses(c.BeginMoves(moves=(c.Replacement(0, nodes[0], nodes[3]),)), Retryable)
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.placement[0] == tuple(nodes[:2])
    assert cluster_map.list_epochs[0] == cluster_map.epoch, "writers by the longer list are refused"
    assert [(m.source, m.target, m.switched) for m in cluster_map.moves] == [
        (nodes[2], 0, True)
    ] * 2
    root.refuses(c.RemoveNode(node_id=nodes[2]), Refused)
    root.do(c.TurnMoves(groups=(1,)))
    root.do(c.EndMoves(groups=(0,)))
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.moves == ()
    assert [len(members) for members in cluster_map.placement] == [2, 3, 3, 3]
    assert cluster_map.list_epochs[1] == cluster_map.epoch - 1


def test_nodes_with_possibly_misplaced_fragments_are_recorded() -> None:
    root, nodes = placed(4)
    root.do(c.BeginMoves(moves=(c.Replacement(0, nodes[0], nodes[3]),)))
    root.do(c.SwitchMoves(groups=(0,)))
    root.do(c.EndMoves(groups=(0,), unproven=(0,)))

    def stray(node: int) -> bool:
        record = records.get(
            root.kv, records.NodeRecord, records.number_key(records.NODE_PREFIX, node)
        )
        assert record is not None
        return record.stray

    assert stray(nodes[0])
    root.do(c.MarkNodeCleaned(node_id=nodes[0]))
    assert not stray(nodes[0])
    root.do(c.SetStates(changes=(c.StateChange(nodes[1], NodeState.IN, NodeState.OUT, False),)))
    assert stray(nodes[1]), "a node that was out may return with misplaced fragments"


def test_a_node_leaves_only_when_it_holds_nothing() -> None:
    root, nodes = placed(4)
    root.refuses(c.RemoveNode(node_id=nodes[3]), Refused)
    root.do(c.SetStates(changes=(c.StateChange(nodes[0], NodeState.IN, NodeState.DRAINING),)))
    root.refuses(c.RemoveNode(node_id=nodes[0]), Refused)
    for group in range(4):
        root.do(c.BeginMoves(moves=(c.Replacement(group, nodes[0], nodes[3]),)))
    root.do(c.SwitchMoves(groups=(0, 1, 2, 3)))
    root.refuses(c.RemoveNode(node_id=nodes[0]), Refused)
    root.do(c.EndMoves(groups=(0, 1, 2, 3)))
    for node in nodes[:2]:
        was = NodeState.DRAINING if node == nodes[0] else NodeState.IN
        root.do(c.SetStates(changes=(c.StateChange(node, was, NodeState.DOWN, False),)))
    root.refuses(c.RemoveNode(node_id=nodes[1]), Refused)
    root.do(c.RemoveNode(node_id=nodes[0]))  # drained, then switched off
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert cluster_map.node(nodes[0]) is None
    assert cluster_map.revoked


def test_a_profile_change_needs_enough_domains_and_marks_existing_data_degraded() -> None:
    root, nodes = placed(4)
    root.refuses(c.SetProfile(profile=Profile(4, 2)), Refused)
    root.do(c.SetProfile(profile=Profile(3, 1)))
    cluster_map = read_map(root.kv)
    assert cluster_map is not None
    assert set(cluster_map.list_epochs) == {cluster_map.epoch}, (
        "writes under the old profile are fenced"
    )
    since = degraded_since(root.kv)
    assert since
    root.do(c.SetStates(changes=(c.StateChange(nodes[3], NodeState.IN, NodeState.DOWN, False),)))
    root.do(c.MarkFullyEncoded(epoch=since))
    assert degraded_since(root.kv) > since, "the cluster degraded again meanwhile"
    root.do(c.MarkFullyEncoded(epoch=degraded_since(root.kv)))
    assert degraded_since(root.kv) == 0


def test_settings_have_bounds() -> None:
    root, _ = placed(3)
    root.do(c.Set(name="grace_s", value=30))
    root.do(c.Set(name="repair_rate", value=1e6))
    assert read_settings(root.kv).grace_s == 30
    assert read_settings(root.kv).repair_rate == 1_000_000
    root.refuses(c.Set(name="grace_s", value=0), Refused)
    with pytest.raises(NotFound, match="grace_s"):
        root.do(c.Set(name="nonsense", value=1))


@pytest.mark.old_level
def test_a_list_names_a_node_only_once_below_the_level_of_stacks() -> None:
    root, nodes = placed(4, levels.STACKS - 1)
    root.refuses(c.BeginMoves(moves=(c.Replacement(1, nodes[0], nodes[1]),)), Retryable)
    root.do(c.SetProfile(profile=Profile(3, 1)))
    twice = ((1, (*nodes[:3], nodes[0])),)
    root.refuses(c.Place(placement_epoch=root.placement_epoch, lists=twice), Malformed)


def test_members_that_share_a_domain_since_it_was_set_may_grow_and_move_apart() -> None:
    root, nodes = placed(5)
    root.do(c.SetNode(node_id=nodes[0], domain="s2"))
    root.do(c.SetProfile(profile=Profile(3, 1)))
    epoch = records.get_counters(root.kv).placement_epoch
    root.do(c.Place(placement_epoch=epoch, lists=((1, tuple(nodes[:4])),)))
    root.do(c.BeginMoves(moves=(c.Replacement(1, nodes[0], nodes[4]),)))
