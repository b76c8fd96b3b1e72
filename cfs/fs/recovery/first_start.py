"""The first start of a restored metadata node, which takes the newer state from the storage nodes.

The node asks the storage nodes of its backup, and those that their maps name. It needs answers from
half of the nodes that are in service in the newest map, so that a node which was long offline does
not decide alone. It then rewrites its root group, whose log is still empty, and starts as usual.

The file `awaits-map` has the backup's map epoch and log index in decimal, and is emptied last. An
interrupted start therefore asks again, and the storage nodes have not changed meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing

import trio
from msgspec.structs import replace

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Role
from cfs.core.api.last_state import Position
from cfs.core.api.meta import Empty
from cfs.core.api.methods import STORE_LAST_STATE
from cfs.core.errors import CfsError, Refused
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import Writer
from cfs.core.root import records
from cfs.core.root.map import read_map
from cfs.core.root.rollback import COUNTER_SKIP
from cfs.fs.gateway import supervisor
from cfs.fs.membership.directory import AWAITS_MAP
from cfs.fs.meta.state.state import State
from cfs.fs.node.process import Process
from cfs.fs.recovery.newer_map import adopt_map
from cfs.fs.recovery.newer_state import Source, adopt_access
from cfs.fs.recovery.restore import edit_group
from cfs.fs.root.runtime.vault import Vault
from cfs.net.log import LOG
from cfs.net.pool import Pool
from cfs.net.tasks import open_tasks, run_all

WAIT_S = 60.0
"""How long the node waits for enough storage nodes before it refuses to start."""
STRAGGLERS_S = 10.0
"""How long it then waits for the remaining ones."""
CALL_TIMEOUT_S = 5.0
PAUSE_S = 0.5
AT_ONCE = 64
NAMES_MAX = 5


async def take_newer_state(process: Process) -> None:
    """Complete a restore before the node opens its state; durable on return. Raises Refused."""
    note = process.ports.note(AWAITS_MAP)
    if not (text := note.read()):
        return
    epoch, index = map(int, text.split())
    with closing(process.ports.state_store()) as store:
        group = State(store).groups[ROOT_GROUP]
        if group.applied == index:  # otherwise an older release has run the node already
            supervisor.notify_status("asking the storage nodes for the newest cluster map")
            sources = await _Survey(process).run()
            with edit_group(store, group) as state:
                _adopt(process, state, sources, (epoch, index))
            cluster_map = read_map(state)
            assert cluster_map is not None
            process.node_directory.save_map(cluster_map)
    note.write(b"")


def _adopt(process: Process, state: Writer, sources: list[Source], backup: Position) -> None:
    now_ms, restored = process.clock.time_ns() // 1_000_000, records.get_counters(state).epoch
    newest = max((source.map for source in sources), key=lambda each: each.epoch, default=None)
    if newest is not None and newest.epoch > backup[0]:
        adopt_map(state, newest, now_ms, since=backup[0])
        epoch = max(restored + 1, newest.epoch + COUNTER_SKIP)
        counters = replace(records.get_counters(state), epoch=epoch, placement_epoch=epoch)
        records.put_counters(state, counters)
    vault = Vault(process.node_directory.master_key(), process.entropy)
    review = adopt_access(state, vault, sources, backup, now_ms)
    LOG.info("newer_state_taken", nodes=len(sources), epoch=newest and newest.epoch)
    if review is not None:
        LOG.warning("credentials_restored", count=review.count, reason=review.reason)


class _Survey:
    """Asks the storage nodes until enough have answered."""

    def __init__(self, process: Process) -> None:
        self._view = process.view
        self._nodes = _storage_nodes(process.view.map)
        self._sources: dict[int, Source] = {}
        self._errors: dict[int, CfsError] = {}
        # The epoch 0 keeps the storage nodes from asking for the restored map.
        self._pool = Pool(
            transport=process.transport,
            resolve=self._address,
            name_of=lambda node: self._nodes[node].member_name,
            epoch=lambda: 0,
            on_epoch=lambda _epoch: None,
            refused=process.view.refused,
        )

    async def run(self) -> list[Source]:
        """Return the answers of the nodes that are still members. Raises Refused."""
        until, had_enough = trio.current_time() + WAIT_S, False
        async with open_tasks() as tasks:
            await tasks.start(self._pool.run)
            while True:
                await run_all(self._ask, self._nodes.keys() - self._sources.keys(), at_once=AT_ONCE)
                trusted = members_among(self._sources, self._view.map)
                missing, is_enough = self._missing(trusted)
                if is_enough and not had_enough:
                    until, had_enough = trio.current_time() + STRAGGLERS_S, True
                if not missing or trio.current_time() >= until:
                    break
                await trio.sleep(PAUSE_S)
            tasks.cancel_scope.cancel()
        if not is_enough:
            raise _refusal(missing, self._errors.get)
        return list(trusted.values())

    async def _ask(self, node: int) -> None:
        try:
            reply, data = await self._pool.call(
                node, STORE_LAST_STATE, Empty(), timeout_s=CALL_TIMEOUT_S
            )
        except CfsError as error:
            self._errors[node] = error
        else:
            self._sources[node] = Source(reply.map, bytes(data), reply.has_stayed_up)

    def _missing(self, trusted: Mapping[int, Source]) -> tuple[list[Node], bool]:
        """Return the expected nodes without an answer, and whether enough have answered."""
        maps = (source.map for source in trusted.values())
        nodes = _storage_nodes(max(maps, key=lambda each: each.epoch, default=self._view.map))
        self._nodes |= nodes
        serving = [n for n in nodes.values() if n.state not in (NodeState.DOWN, NodeState.OUT)]
        expected = serving or list(nodes.values())
        missing = [node for node in expected if node.node_id not in trusted]
        return missing, 2 * len(missing) <= len(expected)

    def _address(self, node_id: int) -> tuple[str, int] | None:
        """Return a node's address in the newest map, unless `cfs node readdress` has given one."""
        node, saved = self._nodes[node_id], self._view.map.node(node_id)
        given = self._view.resolve(node_id)
        return given if saved and given != (saved.host, saved.port) else (node.host, node.port)


def members_among(sources: Mapping[int, Source], backup: ClusterMap) -> dict[int, Source]:
    """Leave out the nodes that another node knows to be revoked, whose maps could be forged."""

    def is_revoked(node_id: int, other: ClusterMap) -> bool:
        node = other.node(node_id) or backup.node(node_id)
        return node is not None and node.serial in other.revoked

    maps = {(s.map.epoch, s.map.revoked): s.map for s in sources.values()}.values()
    return {n: each for n, each in sources.items() if not any(is_revoked(n, m) for m in maps)}


def _storage_nodes(cluster_map: ClusterMap) -> dict[int, Node]:
    return {node.node_id: node for node in cluster_map.nodes if node.role == Role.STORAGE}


def _refusal(missing: list[Node], error_of: Callable[[int], CfsError | None]) -> Refused:
    names = ", ".join(node.name for node in missing[:NAMES_MAX])
    more = f" and {len(missing) - NAMES_MAX} more" if len(missing) > NAMES_MAX else ""
    cause = error_of(missing[0].node_id) or "another node's map has revoked it"
    return Refused(
        f"the restored node needs the newest cluster map from half of the storage nodes, but has "
        f"none from {names}{more} ({cause}): start them with this release, and then this node; if "
        "they are lost, abort the restore and repeat it with --map-from or --no-newer-map"
    )
