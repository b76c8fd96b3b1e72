"""This process's copy of the cluster map, which only ever moves to newer epochs.

A newer map arrives in three ways. A peer's epoch in any frame (`on_epoch`), or a caller that needs
a newer map (`refresh`), makes the view fetch it from the metadata nodes. A metadata node with a
root replica passes in the map that it has applied (`offer`). The last map is stored in the node's
directory, so that a process can find the metadata nodes without a root leader. On a node, the view
also probes whether the other nodes are reachable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import trio
from msgspec.structs import replace

from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, Node
from cfs.core.api.locking import LOCK_GRACE_S, SILENT_SESSION_S
from cfs.core.api.methods import ROOT_MAP
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.fs.membership import moves, reach
from cfs.fs.membership.map_delta import apply_delta
from cfs.fs.membership.trusted_clock import TrustedClock
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls, Threads, WallClock
from cfs.net.supervision import keep_running
from cfs.net.system import SystemClock
from cfs.net.tasks import run_all

CALL_TIMEOUT_S = 2.0
"""Timeout for fetching the map from one metadata node."""
PAUSE_S = 0.1
HOLD_TRIES = 10
PAUSE_S_MAX = 2.0
WARN_S = 60.0
"""How long no metadata node must have answered before that is logged, and logged again."""


class ClusterView:
    """Holds the newest known cluster map; `run` keeps it up to date."""

    def __init__(
        self,
        cluster_map: ClusterMap,
        *,
        node_id: int = 0,
        save: Callable[[ClusterMap], None] | None = None,
        threads: Threads | None = None,
        clock: WallClock | None = None,
        load_moves: Callable[[], tuple[moves.Move, ...]] = tuple,
        load_map: Callable[[], ClusterMap | None] = lambda: None,
        advice: str = "",
    ) -> None:
        self.advice = f"; {advice}" if advice else ""
        """The end of a message that says that no metadata node can be reached."""
        self._load_map = load_map
        self._warn_at = math.inf
        self._map = cluster_map
        self._load_moves = load_moves
        self._moves = load_moves()
        self._nodes: dict[int, Node] = {}
        self._revoked: frozenset[int] = frozenset()
        self._node_id = node_id
        self._save = save
        self._threads = threads
        self._calls: Calls | None = None
        self._wanted = 0
        self._saved_epoch = cluster_map.epoch
        self.kept_level = cluster_map.level
        """Feature level of the cluster map stored on disk."""
        self._wake = trio.Event()
        self._fetching: trio.Event | None = None
        self._next_index = node_id
        self._save_lock = trio.Lock()
        self._watchers: list[Callable[[ClusterMap], None]] = []
        self._reach = reach.ReachabilityProbe(node_id)
        self.time = TrustedClock(clock or SystemClock())
        """The cluster's time, as last reported."""
        self.lock_grace_s, self.silent_session_s = LOCK_GRACE_S, SILENT_SESSION_S
        """The cluster settings, as last reported."""
        self.avoid_leaders: frozenset[int] = frozenset()
        """The nodes that should not lead a Raft group, as last reported."""
        self.root_leader: int | None = None
        """The last known leader of the cluster-control Raft group; only a hint."""
        self._index()

    # --- reading

    @property
    def map(self) -> ClusterMap:
        """The newest cluster map seen."""
        return self._map

    @property
    def epoch(self) -> int:
        """The epoch of the current cluster map."""
        return self._map.epoch

    @property
    def is_node(self) -> bool:
        """Whether this process is a metadata or storage node, and not a client."""
        return bool(self._node_id)

    @property
    def own_move(self) -> moves.Address | None:
        """This node's new address, while the cluster map has its old one."""
        return next((move.new for move in self._moves if move.node_id == self._node_id), None)

    def node(self, node_id: int) -> Node | None:
        """Return the node with this id, or None."""
        return self._nodes.get(node_id)

    def resolve(self, node_id: int) -> tuple[str, int] | None:
        """Return a node's address, for the connection pool."""
        node = self._nodes.get(node_id)
        return None if node is None else (node.host, node.port)

    def name_of(self, node_id: int) -> str | None:
        """Return the name that a node's certificate must contain."""
        node = self._nodes.get(node_id)
        return None if node is None else node.member_name

    def refused(self, serial: int) -> bool:
        """Return whether a certificate is revoked."""
        return serial in self._revoked

    @property
    def unreached(self) -> dict[int, str]:
        """Other nodes that this node cannot reach, and why."""
        return self._reach.unreached

    def meta_nodes(self) -> list[int]:
        """Return the ids of the metadata nodes, with the root Raft group's voters first."""
        voters = [g.voters for g in self._map.groups if g.group == 0]
        first = list(voters[0]) if voters else []
        rest = [n.node_id for n in self._map.nodes if n.is_meta_node]
        return first + [n for n in rest if n not in first]

    def watch(self, callback: Callable[[ClusterMap], None]) -> None:
        """Call `callback` immediately after each newer map is adopted. It must not block."""
        self._watchers.append(callback)

    @contextmanager
    def watching(self, callback: Callable[[ClusterMap], None]) -> Iterator[None]:
        """Call `callback` with the current map and each newer one, until the block ends.

        Objects that end before the process must use this, because `watch` keeps them alive.
        """
        callback(self.map)
        self._watchers.append(callback)
        try:
            yield
        finally:
            self._watchers.remove(callback)

    # --- updating

    def attach(self, calls: Calls) -> None:
        """Set the connection pool through which cluster maps are fetched.

        The pool is created after this object.
        """
        self._calls = calls

    def note_reached(self, node_id: int | None) -> None:
        """Note that a node has answered a call, which saves its next probe."""
        self._reach.note_reached(node_id)

    def on_epoch(self, epoch: int) -> None:
        """Note a peer's map epoch. A newer one makes `run` refresh the map."""
        if epoch > self._map.epoch and epoch > self._wanted:
            self._wanted = epoch
            self._wake.set()

    def offer(self, cluster_map: ClusterMap | None, leader: int | None = None) -> bool:
        """Adopt a cluster map if it is newer, and return whether it was."""
        if leader is not None:
            self.root_leader = leader
        if cluster_map is None or cluster_map.epoch <= self._map.epoch:
            return False
        if cluster_map.cluster_id != self._map.cluster_id:
            LOG.error("map_foreign", cluster=cluster_map.name)
            return False
        self._map = cluster_map
        self._index()
        self._wake.set()
        for callback in self._watchers:
            callback(cluster_map)
        return True

    async def refresh(self) -> None:
        """Fetch the cluster map from the metadata nodes, trying each in turn.

        Concurrent calls share one request. Raises Unavailable if no node responds. A newer map may
        arrive by another route during the wait.
        """
        if self._fetching is not None:
            await self._fetching.wait()
            return
        self._fetching = trio.Event()
        try:
            await self._fetch()
        finally:
            self._fetching.set()
            self._fetching = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Fetch newer cluster maps and store them on disk, until cancelled.

        A node also probes whether it can reach other nodes.
        """
        async with trio.open_nursery() as nursery:
            if self._node_id:
                nursery.start_soon(keep_running, self._probe_peers)
            task_status.started()
            await self._follow()

    async def _probe_peers(self) -> None:
        async def step() -> None:
            if self._calls is not None:
                await self._reach.poll(self._map.nodes, self._calls, self._map.epoch)

        await run_periodically(step, reach.PERIOD_S, wait_first=True)

    async def _follow(self) -> None:
        self._saved_epoch = 0  # rewrite the initial map, because the file may be corrupt or missing
        pause_s = PAUSE_S
        while True:
            self._wake = trio.Event()
            if self._wanted > self._map.epoch:
                try:
                    await self.refresh()
                except CfsError as error:
                    LOG.debug("map_refresh_failed", error=str(error))
            await self._persist()
            if self._wanted > self._map.epoch:
                with trio.move_on_after(pause_s):
                    await self._wake.wait()
                pause_s = min(2 * pause_s, PAUSE_S_MAX)
            else:
                pause_s = PAUSE_S
                await self._wake.wait()

    async def settle(self) -> None:
        """Fetch the cluster map if a newer epoch has been seen, and store it on disk.

        This is for short commands that do not `run` the view, which would otherwise know only the
        nodes that existed when they enrolled. After a failure, the next command tries again.
        """
        with trio.move_on_after(CALL_TIMEOUT_S):
            try:
                if self._wanted > self._map.epoch:
                    await self.refresh()
                await self._persist()
            except CfsError as error:
                LOG.debug("map_refresh_failed", error=str(error))

    async def ask_all(self) -> None:
        """Ask every metadata node for its map once, in case some of them were removed.

        Removed nodes that reach no member of the cluster still serve their own old map.
        """

        async def ask(node: int) -> None:
            if self._calls is not None:
                with suppress(CfsError):
                    await self._fetch_from(self._calls, node)

        await run_all(ask, self.meta_nodes())

    async def hold(self, epoch: int) -> None:
        """Ensure that a cluster map of at least this epoch is on disk. Raises Unavailable."""
        self.on_epoch(epoch)
        for _ in range(HOLD_TRIES):
            if self._map.epoch >= epoch:
                break
            await self.refresh()
            if self._map.epoch < epoch:  # the responding node has not applied it yet
                await trio.sleep(PAUSE_S)
        await self._persist()
        if self._map.epoch < epoch or (self._save is not None and self._saved_epoch < epoch):
            raise Unavailable(f"the cluster map of epoch {epoch} has not arrived yet: try again")

    async def _persist(self) -> None:
        async with self._save_lock:
            newest = self._map
            if self._save is None or self._saved_epoch >= newest.epoch:
                return
            try:
                if self._threads is None:
                    self._save(newest)
                else:
                    await self._threads.run(self._save, newest)
            except OSError as error:
                LOG.warning("map_not_saved", error=str(error))
            else:
                self._saved_epoch = newest.epoch
                self.kept_level = newest.level

    async def _fetch(self) -> None:
        if self._calls is None:
            raise Unavailable("this process has no connections yet")
        nodes = [n for n in self.meta_nodes() if n != self._node_id]
        if not nodes:
            return
        self._next_index += 1
        failure: CfsError | None = None
        answered = False
        for offset in range(len(nodes)):
            node = nodes[(self._next_index + offset) % len(nodes)]
            try:
                await self._fetch_from(self._calls, node)
            except (Unavailable, DeadlineExceeded) as error:
                failure = error
                continue
            answered, self._warn_at = True, math.inf
            if self._wanted <= self._map.epoch:
                return
        if failure is None:
            return
        threads = self._threads
        added, stored = self._read() if threads is None else await threads.run(self._read)
        if added:
            self._moves = added
            self._index()
        if not self.offer(stored) and not answered:
            raise self._unreachable(failure)

    def _read(self) -> tuple[tuple[moves.Move, ...], ClusterMap | None]:
        """Read what `cfs node readdress` and `cfs node rediscover` may have stored. Blocks."""
        stored = None
        with suppress(CfsError, OSError):
            stored = self._load_map()
        return self._load_moves(), stored

    def _unreachable(self, failure: CfsError) -> CfsError:
        if failure.is_at_limit:
            return failure
        refused = failure.is_turned_away
        advice = (
            "join the cluster again with an empty directory"
            if refused
            else f"check that the metadata nodes are running{self.advice}"
        )
        message = f"no metadata node returned the cluster map: {failure}; {advice}"
        if (now := trio.current_time()) >= self._warn_at:  # a mount waits, and shows no error
            LOG.warning("metadata_unreachable", error=message)
            self._warn_at = math.inf
        self._warn_at = min(self._warn_at, now + WARN_S)
        return Unavailable(message, refused=refused, outdated=failure.is_outdated)

    async def _fetch_from(self, calls: Calls, node: int) -> None:
        """Fetch the changes to the cluster map from one node, or else its entire map."""
        old = self._map
        for accepts_delta in (True, False):
            request = root.GetMap(have_epoch=old.epoch, accepts_delta=accepts_delta)
            sent_at = trio.current_time()
            reply, _ = await calls.call(node, ROOT_MAP, request, timeout_s=CALL_TIMEOUT_S)
            if reply.time is not None and not self.is_node and not self.time.is_confirmed:
                self.time.adopt(reply.time, trio.current_time() - sent_at)  # before any file's date
            new = reply.map if reply.delta is None else apply_delta(old, reply.delta)
            self.offer(new, reply.root_leader)
            if reply.delta is None or new is not None:
                return

    def _index(self) -> None:
        self._nodes = {n.node_id: n for n in self._map.nodes}
        self._moves = moves.pending(self._moves, self._map)
        for move in self._moves:
            host, port = move.new
            self._nodes[move.node_id] = replace(self._nodes[move.node_id], host=host, port=port)
        self._revoked = frozenset(self._map.revoked)
