"""Splitting placement groups in the state machine, and its effect on maps and backups."""

import msgspec
import pytest

from cfs.core import levels
from cfs.core.api.cluster import NodeState
from cfs.core.errors import Refused
from cfs.core.ids import make_segment_id
from cfs.core.place.group import placement_group_of
from cfs.core.root import commands as c
from cfs.core.root import records, splits
from cfs.core.root.map import read_map
from cfs.fs.membership.map_delta import MapHistory, apply_delta
from cfs.fs.recovery.newer_map import adopt_map
from tests.unit.core.root.test_moves import admit, placed


def move(root, group, source, target):
    root.do(c.BeginMoves(moves=(c.Replacement(group, source, target),)))
    root.do(c.SwitchMoves(groups=(group,)))
    root.do(c.EndMoves(groups=(group,)))


def locations(root):
    current = read_map(root.kv)
    groups = [placement_group_of(make_segment_id(1, n), len(current.placement)) for n in range(500)]
    return [(current.placement[g], current.list_epochs[g]) for g in groups]


def test_every_segment_keeps_its_nodes_and_its_fence():
    root, nodes = placed(4)
    for group in range(3):
        move(root, group, nodes[group], nodes[3])
    before = locations(root)
    assert len(set(before)) == 4
    for count, added in ((12, 8), (12, 0), (24, 12)):
        assert root.do(c.SplitGroups(count=count)) == added
        assert len(read_map(root.kv).placement) == count
        assert locations(root) == before


def test_the_command_has_fixed_bytes_and_needs_level_five():
    command = c.SplitGroups(count=8, now_ms=1)
    assert c.encode(command) == b"\x01\x93\xa5split\x08\x01"
    assert levels.needed(command) == 5


@pytest.mark.parametrize(
    ("count", "reason"), [(0, "merged"), (2, "merged"), (6, "equal parts"), (1 << 40, "16384")]
)
def test_an_invalid_count_is_refused_by_name(count, reason):
    root, _ = placed(3)
    with pytest.raises(Refused, match=reason):
        root.do(c.SplitGroups(count=count))


def test_no_split_happens_while_a_move_or_a_job_holds_group_numbers():
    root, nodes = placed(4)
    root.do(c.BeginMoves(moves=(c.Replacement(0, nodes[0], nodes[3]),)))
    root.refuses(c.SplitGroups(count=8), Refused)
    root.do(c.EndMoves(groups=(0,)))
    for kind in sorted(splits.GROUP_JOBS):
        start = c.StartJob(kind=kind, spec={}, key="", rate=0, unit="", started_by="", now_ms=1)
        number = root.do(start)
        root.refuses(c.SplitGroups(count=8), Refused)
        root.do(c.ControlJob(number=number, now_ms=2, state="paused"))
    assert root.do(c.SplitGroups(count=8)) == 4


@pytest.mark.parametrize(
    ("count", "nodes", "per_node", "target"),
    [
        (16, 12, 20, 16),
        (16, 13, 20, 512),
        (1024, 51, 20, 1024),
        (1024, 52, 20, 2048),
        (1024, 300, 20, 8192),
        (1024, 300, 0, 1024),
        (1000, 1000, 200, 16_000),
        (65_536, 1000, 200, 65_536),
    ],
)
def test_the_automatic_target(count, nodes, per_node, target):
    assert splits.target_count(count, nodes, per_node) == target


def test_a_map_from_before_a_split_is_replaced_whole():
    root, nodes = placed(4)
    history = MapHistory(old := read_map(root.kv))
    root.do(c.SplitGroups(count=8))
    history.record(split := read_map(root.kv))
    move(root, 1, nodes[0], nodes[3])
    history.record(new := read_map(root.kv))
    assert history.since(old.epoch) is None
    assert apply_delta(old, history.since(split.epoch)) is None
    assert apply_delta(split, history.since(split.epoch)) == new


def test_a_backup_adopts_the_nodes_groups_and_moves_of_a_later_map():
    (backup, _), (root, nodes) = placed(4), placed(4)
    old = read_map(root.kv)
    joined = admit(root, "s5")
    root.do(c.SetStates(changes=(c.StateChange(nodes[3], NodeState.IN, NodeState.DRAINING),)))
    root.do(c.RemoveNode(node_id=nodes[3]))
    root.do(c.SplitGroups(count=8))
    move(root, 5, nodes[0], joined)
    root.do(c.BeginMoves(moves=(c.Replacement(6, nodes[1], joined),)))
    new = read_map(root.kv)
    new = msgspec.structs.replace(new, revoked=(*new.revoked, 1 << 60))
    usurper = msgspec.structs.replace(new.node(joined), node_id=1)
    for damage in (
        {"placement": new.placement[:7]},
        {"placement": ((99,),) * 8},
        {"nodes": (usurper, *new.nodes[1:])},
    ):
        with pytest.raises(Refused, match="inconsistent"):
            adopt_map(backup.kv, msgspec.structs.replace(new, **damage), 1)
    adopt_map(backup.kv, new, 1)
    assert read_map(backup.kv) == msgspec.structs.replace(new, list_epochs=(new.epoch,) * 8)
    assert backup.kv.get(records.CLUSTER_KEY) == root.kv.get(records.CLUSTER_KEY)
    assert backup.do(c.RevokeCertificates(serials=(new.node(joined).serial,))) == 1
    with pytest.raises(Refused, match="older than the backup"):
        adopt_map(backup.kv, old, 1)
    with pytest.raises(Refused, match="another cluster"):
        adopt_map(backup.kv, msgspec.structs.replace(new, cluster_id=b"x"), 1)
