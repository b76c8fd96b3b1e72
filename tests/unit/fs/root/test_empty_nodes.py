"""The status advises the removal of a node only when that would succeed."""

from types import SimpleNamespace

import pytest

from cfs.core.api.cluster import Move, Node, NodeState, Role
from cfs.fs.root.cluster.health import conditions

VERIFYING = Move(group=0, position=0, source=1, target=2, switched=True)


@pytest.mark.parametrize("state", [NodeState.OUT, NodeState.DRAINING])
@pytest.mark.parametrize(("moves", "count"), [((VERIFYING,), 0), ((), 1)])
def test_a_node_is_not_empty_until_its_last_move_has_ended(state, moves, count):
    nodes = [
        Node(node_id=n, name=f"s{n}", role=Role.STORAGE, host="h", port=n, domain=f"d{n}", state=s)
        for n, s in ((1, state), (2, NodeState.IN))
    ]
    cluster_map = SimpleNamespace(nodes=nodes, placement=((2,),), moves=moves)
    lines = conditions.empty_nodes(cluster_map, (), {})
    assert sum("cfs node remove" in str(line) for line in lines) == count
