"""When `cfs node recover-meta` refuses, given the answers of the other nodes."""

from types import SimpleNamespace

import pytest

from cfs.cli.survivor_check import judge
from cfs.core.api.cluster import Node, NodeState, Role, ShardPlacement
from cfs.core.errors import Refused
from cfs.fs.node.roll_call import Answers


def node(number, role=Role.META):
    address = {"host": "h", "port": number, "domain": "d"}
    return Node(node_id=number, name=f"n{number}", role=role, state=NodeState.IN, **address)


def check(voters, answers):
    groups = (ShardPlacement(group=0, voters=tuple(range(1, voters + 1))),)
    judge(SimpleNamespace(groups=groups), 1, "n1", answers)


@pytest.mark.parametrize(("voters", "running"), [(3, (2, 3)), (3, (3,)), (5, (2, 4))])
def test_it_refuses_if_starting_the_node_gives_a_quorum(voters, running):
    with pytest.raises(Refused, match=r"the quorum is not lost, because n\d"):
        check(voters, Answers(accepting=[node(number) for number in running]))


@pytest.mark.parametrize(("voters", "running"), [(1, ()), (3, ()), (5, (2,)), (5, (2, 6))])
def test_it_goes_on_if_the_quorum_is_lost(voters, running):
    check(voters, Answers(accepting=[node(9, Role.STORAGE), *map(node, running)]))


def test_it_refuses_a_node_that_another_recovery_has_removed():
    with pytest.raises(Refused, match="n1 was removed from the cluster, according to n9"):
        check(3, Answers(refusing=[node(9, Role.STORAGE)]))
