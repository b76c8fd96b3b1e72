"""Whether nodes can reach each other, and not only the root leader that hears them.

A node whose address leads nowhere (it listens on loopback, a firewall, a wrong name) goes on
sending heartbeats. So each node is called by `PROBERS` others, on other machines where there are
any, and those say in their own heartbeats whom they cannot reach. Who calls whom follows from the
map alone.

A node counts as out of reach after `TRIES` failures in a row: one slow answer says nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cfs.core.api import meta, root
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks

PERIOD_S = 1.0
ANSWER_S = 1.5
TRIES = 3
PROBERS = 3
ERROR_MAX = 200
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Reach:
    """Calls some other nodes again and again, and remembers who does not answer."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._failures: dict[int, tuple[int, str]] = {}

    @property
    def unreached(self) -> dict[int, str]:
        """Give the nodes that this one cannot reach, and why."""
        return {n: said for n, (tries, said) in self._failures.items() if tries >= TRIES}

    async def look(self, nodes: Sequence[Node], calls: Calls, epoch: int) -> None:
        """Call those that are this node's to call, once."""
        chosen = called_by(self._node_id, nodes)
        self._failures = {
            n: f for n, f in self._failures.items() if any(n == c.node_id for c in chosen)
        }
        async with open_tasks() as tasks:
            for node in chosen:
                tasks.start_soon(self._call, node, calls, epoch)

    async def _call(self, node: Node, calls: Calls, epoch: int) -> None:
        request = (
            ("root.map", root.GetMap(have_epoch=epoch))
            if node.role == Role.META
            else ("store.stat", meta.Empty())
        )
        try:
            await calls.call(node.node_id, *request, timeout_s=ANSWER_S)
        except (Unavailable, DeadlineExceeded) as error:
            tries, _ = self._failures.get(node.node_id, (0, ""))
            self._failures[node.node_id] = (tries + 1, str(error)[:ERROR_MAX])
        except CfsError:  # it answered
            self._failures.pop(node.node_id, None)
        else:
            self._failures.pop(node.node_id, None)


def called_by(node_id: int, nodes: Iterable[Node]) -> list[Node]:
    """Give the nodes that `node_id` has to call: each is called by the `PROBERS` before it.

    "Before" is in the ring of ids; those on the same machine are passed over if there are others.
    """
    ring = sorted((n for n in nodes if n.state in _SERVING), key=lambda n: n.node_id)
    several = len({n.host for n in ring}) > 1
    chosen = []
    for at, node in enumerate(ring):
        left = PROBERS
        for step in range(1, len(ring)):
            before = ring[at - step]
            if several and before.host == node.host:
                continue
            if before.node_id == node_id:
                chosen.append(node)
            left -= 1
            if not left:
                break
    return chosen
