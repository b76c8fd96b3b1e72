"""Notices that the root group itself has gone back in time, as when all its nodes were reverted.

No replica is left to contradict such a group, but the other nodes remember more than it does. Each
heartbeat repeats the `Stamp` of the last reply, and carries the node's epoch. An earlier leader's
index beyond the start of this leadership, or an epoch beyond the map's, proves lost entries. So
does another term at that index: the entries of several elections can replace a few lost ones.

The cluster then continues as after a restore (`cfs.core.root.rollback`): otherwise it would issue
the same session numbers again, and collect the newer data as garbage. Where there are two other
nodes, two must agree, so that a single one cannot put the cluster on hold.

One machine may have no such witness. There the evidence is a newer copy of the metadata mirror that
the operator has given up, or a recovery point at the other site (`cfs.fs.root.sites.source`).
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.incarnations import ID_BYTES, Stamp
from cfs.core.api.root import Heartbeat
from cfs.core.errors import CfsError
from cfs.core.root import commands, records, restore_hold
from cfs.core.root.rollback import COUNTER_SKIP, next_epoch
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster import event_texts
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.ports import Mirror
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Entropy
from cfs.net.workers import Worker

PAUSE_S = 0.2
WITNESSES = 2


class RollbackWatch:
    """Compares the nodes' memories with the root group's state, on its leader."""

    def __init__(
        self, replica: RootReplica, view: ClusterView, entropy: Entropy, mirror: Mirror
    ) -> None:
        self._mirror = mirror
        self._replica = replica
        self._view = view
        self._entropy = entropy
        self._term = self._first_index = 0
        self._leadership = b""
        self._witnesses: dict[int, tuple[int, bool]] = {}
        """For each node that knows too much, its epoch and whether its index is the evidence."""
        self._heard = trio.Event()
        self._worker = Worker("rollback-watch")
        self.feature = Feature(on_elected=[self._begin], workers=[Duty(self._worker, self._run)])

    def exchange(self, heartbeat: Heartbeat) -> Stamp | None:
        """Examine a heartbeat, and return the stamp for its reply. Raises as `require` does."""
        group = self._replica.require()
        if heartbeat.incarnation is None or group.level < levels.INCARNATIONS:
            return None
        self._follow_term()
        seen = heartbeat.incarnation.seen
        if seen and seen.leadership != self._leadership and self._is_lost(seen):
            self._witnesses[heartbeat.node_id] = seen.epoch, True
            self._heard.set()
        elif heartbeat.epoch > self._view.epoch:
            self._witnesses.setdefault(heartbeat.node_id, (heartbeat.epoch, False))
            self._heard.set()
        return Stamp(
            leadership=self._leadership,
            epoch=self._view.epoch,
            index=group.applied,
            term=group.term,
        )

    def _is_lost(self, seen: Stamp) -> bool:
        """Return whether the log lacks an entry that an earlier leader has applied."""
        term = self._replica.require().machine.term_at(seen.index) if seen.term else None
        return seen.index >= self._first_index or term not in (None, seen.term)

    async def _begin(self) -> None:
        self._follow_term()

    def _follow_term(self) -> None:
        group = self._replica.require(made=False)
        if group.term != self._term:
            self._term, self._first_index = group.term, group.applied
            self._leadership = self._entropy.random_bytes(ID_BYTES)
            self._witnesses.clear()

    async def _run(self) -> None:
        await run_periodically(
            self._judge,
            PAUSE_S,
            tolerate=(CfsError, OSError),
            worker=self._worker,
            failure_event="root_worker_failed",
        )

    async def _judge(self) -> None:
        if self._mirror.has_gone_back():
            await note_rollback(self._replica, witnesses=["mirror"])
            await self._mirror.forget_going_back()
        if not self._witnesses:
            self._heard = trio.Event()
        await self._heard.wait()
        state = await self._replica.read()  # a deposed leader hears of its successor's entries
        self._follow_term()
        epoch = records.get_counters(state).epoch
        self._witnesses = {
            node: (seen, by_index)
            for node, (seen, by_index) in self._witnesses.items()
            # A restore skips epochs, and deliberately continues from an earlier index.
            if (seen + COUNTER_SKIP // 2 > epoch if by_index else seen > epoch)
        }
        serving = (NodeState.IN, NodeState.DRAINING)
        others = sum(n.role == Role.STORAGE and n.state in serving for n in self._view.map.nodes)
        if len(self._witnesses) < max(1, min(WITNESSES, others)) or restore_hold.is_held(state):
            self._heard = trio.Event()
            return
        await note_rollback(self._replica, witnesses=sorted(self._witnesses))


async def note_rollback(replica: RootReplica, *, witnesses: Sequence[int | str]) -> None:
    """Make the cluster continue as after a restore. Raises as `RootReplica.propose` does."""
    epoch, now_ms = records.get_counters(replica.state).epoch, replica.now_ms()
    LOG.error("metadata_gone_back", witnesses=witnesses)
    await replica.propose(
        commands.NoteRollback(epoch=next_epoch(epoch, now_ms * 1000), now_ms=now_ms)
    )
    await replica.note(event_texts.METADATA_GONE_BACK())
