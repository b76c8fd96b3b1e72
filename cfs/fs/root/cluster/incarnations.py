"""Decides which process speaks for a node, and notices disks that have gone back in time.

Every heartbeat passes here before it counts. The leader remembers each node's *holder*: the
process whose heartbeats it accepts, with the marks of its disks.

* Another process replaces the holder if it answers at the node's address, or if the holder is gone.
  If a different process answers there, the sender is a copy, and is told to end.
* A disk whose history lacks its known mark has lost acknowledged changes. The node is marked as
  unverified before that heartbeat counts, so the status never sees it as complete.
* The known marks lag behind the writes, so a revert to a moment after them looks like a crash. From
  feature level 12, a disk that was not closed is therefore marked too, as a precaution.

The holders are replicated a second after they change. From that level, a new opening is replicated
at once, and the disk takes no write before. So no revert of a restarted node is missed.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import Node
from cfs.core.api.incarnations import (
    CheckNode,
    Incarnation,
    IncarnationReport,
    gone_back,
    left_open,
)
from cfs.core.api.methods import NODE_CHECK
from cfs.core.errors import CfsError, Malformed
from cfs.core.root import commands, incarnations, records
from cfs.core.root.event_texts import Event
from cfs.fs.root.cluster import event_texts, kinds
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls
from cfs.net.rpc import Peer
from cfs.net.workers import Worker

CHECK_S = 0.4
"""The timeout for asking which process runs at an address; a heartbeat waits for the answer."""
MARK_S = 10.0
"""How long the leader tries to record that a node has gone back in time."""
STORE_S = 1.0
STORED_AT_ONCE = 64
"""The most nodes in one log entry: 300 busy nodes are each stored every five seconds."""
DISKS_MAX = 1024
ADDRESS_MAX = 300
REPORTED_S = 600.0
"""How long a refused copy stays in the status."""


@dataclasses.dataclass
class _Holder:
    """The process that speaks for a node, as the leader knows it."""

    known: Incarnation | None
    stored: Incarnation | None
    number: int = 0
    peer: Peer | None = None
    """The connection of its last heartbeat; None if there was none in this term."""
    is_changing: bool = False
    rival: tuple[bytes, int] = (b"", 0)
    """The process and the heartbeat number of the last sender that seemed to be a copy."""


@dataclasses.dataclass(frozen=True)
class Verdict:
    """The leader's decision on one heartbeat."""

    counts: bool
    is_recorded: bool = False
    """Whether the reported openings are in the root group."""
    is_copy: bool = False
    address: tuple[str, int] | None = None
    """The address that the cluster map must get, because the former holder had another."""


class Incarnations:
    """The holders of all nodes, on the root leader."""

    def __init__(
        self, *, node_id: int, replica: RootReplica, detector: Detector, calls: Calls
    ) -> None:
        self._node_id = node_id
        self._replica = replica
        self._detector = detector
        self._calls = calls
        self._term = 0
        self._holders: dict[int, _Holder] = {}
        self._unstored: dict[int, None] = {}
        """The nodes whose holders have changed, in the order of their first change."""
        self._changed = trio.Event()
        self._copies: dict[int, tuple[float, Problem]] = {}
        self._events: dict[int, Event] = {}
        self._worker = Worker("incarnations")
        self.feature = Feature(workers=[Duty(self._worker, self._run)], notes=self._problems)

    def judge_now(self, node: Node, peer: Peer, report: IncarnationReport) -> Verdict | None:
        """Accept a heartbeat that continues the previous one; None if it needs `judge`.

        Raises NotLeader, Unavailable, Malformed.
        """
        if self._replica.require().level < levels.INCARNATIONS:
            return Verdict(counts=True)
        if len(report.incarnation.disks) > DISKS_MAX:
            raise Malformed(f"{node.name} reports more than {DISKS_MAX} disks")
        if report.copy_at:
            self._report_copy(node, report.copy_at[:ADDRESS_MAX])
        holder = self._holder(node.node_id)
        if holder.is_changing:
            return Verdict(counts=False)
        known = holder.known
        if known is None or known.process != report.incarnation.process:
            return None
        if report.number < holder.number or gone_back(known, report):
            return None
        if self._checks_stops and not _openings(known) >= _openings(report.incarnation):
            return None
        return self._accept(node, holder, peer, report)

    async def judge(self, node: Node, peer: Peer, report: IncarnationReport) -> Verdict:
        """Decide on a heartbeat with a new process or opening, or one that has gone back in time.

        Raises NotLeader, Unavailable.
        """
        holder = self._holder(node.node_id)
        if holder.is_changing:
            return Verdict(counts=False)
        holder.is_changing = True
        try:
            known, new = holder.known, report.incarnation
            is_same = known is not None and known.process == new.process
            is_repeated = is_same and report.number < holder.number
            if is_same:  # delayed, unless the machine was reverted together with its memory
                if is_repeated and not self._detector.is_silent(node.node_id):
                    return Verdict(counts=False)
            elif (running := await self._process_at(node)) != new.process:
                if running:
                    return self._refuse(node, holder, report)
                if self._may_be_running(node, holder, new):
                    return Verdict(counts=False)
            with trio.move_on_after(MARK_S, shield=True):  # a heartbeat's timeout is short
                if known is not None and new.disks:
                    await self._check_disks(node, known, report, is_repeated=is_repeated)
                verdict = self._accept(node, holder, peer, report)
                if verdict.is_recorded or not self._checks_stops:
                    return verdict
                await self._replicate([node.node_id])
                return dataclasses.replace(verdict, is_recorded=True)
            return Verdict(counts=False)
        finally:
            holder.is_changing = False

    @property
    def _checks_stops(self) -> bool:
        return self._replica.require().level >= levels.UNCLEAN_STOPS

    def _holder(self, node_id: int) -> _Holder:
        if self._term != (term := self._replica.require().term):
            self._term = term
            self._holders.clear()
            self._unstored.clear()
        if node_id not in self._holders:
            stored = incarnations.read(self._replica.state, node_id)
            self._holders[node_id] = _Holder(known=stored, stored=stored)
        return self._holders[node_id]

    async def _process_at(self, node: Node) -> bytes:
        """Return the id of the node's process that answers at its address, if any does."""
        request = CheckNode(caller=self._node_id)
        try:
            reply, _ = await self._calls.call(node.node_id, NODE_CHECK, request, timeout_s=CHECK_S)
        except CfsError:
            return b""
        return reply.process if reply.node_id == node.node_id else b""

    def _may_be_running(self, node: Node, holder: _Holder, new: Incarnation) -> bool:
        """Return whether a holder that did not answer at its address may still be alive."""
        if self._detector.is_silent(node.node_id):
            return False
        if holder.peer is not None and holder.peer.alive:
            return True
        is_moving = holder.known is not None and holder.known.address != new.address
        return is_moving and new.address != (node.host, node.port)

    def _refuse(self, node: Node, holder: _Holder, report: IncarnationReport) -> Verdict:
        """Refuse a copy. One heartbeat proves nothing: it may be the last of a dead process."""
        new = report.incarnation
        process, number = holder.rival
        holder.rival = new.process, report.number
        if process != new.process or number >= report.number:
            return Verdict(counts=False)
        self._report_copy(node, f"{new.address[0]}:{new.address[1]}")
        return Verdict(counts=False, is_copy=True)

    def _report_copy(self, node: Node, address: str) -> None:
        event = event_texts.COPY_REFUSED(node.name, address)
        now, (last_at, _) = trio.current_time(), self._copies.get(node.node_id, (-math.inf, None))
        advice = "find that copy of the machine, and empty its directory and disks"
        self._copies[node.node_id] = now, Problem(kinds.NODE_COPIED, f"{event.text}: {advice}")
        if now - last_at >= REPORTED_S:
            LOG.warning("node_copy_refused", node=node.name, address=address)
            self._events[node.node_id] = event
            self._changed.set()

    async def _check_disks(
        self, node: Node, known: Incarnation, report: IncarnationReport, *, is_repeated: bool
    ) -> None:
        """Mark a node as unverified unless its disks are known to be current."""
        ids, reverted = (node.node_id,), gone_back(known, report)
        if is_repeated or reverted:
            disks = len(reverted) if self._checks_stops and not is_repeated else 0
            await self._replica.propose(commands.MarkUnverified(node_ids=ids, disks=disks))
            LOG.warning("node_gone_back", node=node.name)
            await self._replica.note(event_texts.GONE_BACK(node.name))
        elif self._checks_stops and left_open(known, report):
            await self._replica.propose(commands.MarkUnverified(node_ids=ids, is_precaution=True))
            LOG.info("node_stopped_uncleanly", node=node.name)

    def _accept(
        self, node: Node, holder: _Holder, peer: Peer, report: IncarnationReport
    ) -> Verdict:
        """Make the sender of a heartbeat the node's holder."""
        known, new = holder.known, report.incarnation
        address = None
        if known is not None and known != new:
            new = self._with_absent_disks(node, known, new)
            if new.address not in (known.address, (node.host, node.port)) and not node.parent:
                address, new = new.address, replace(new, address=known.address)  # until it is moved
        holder.known, holder.number, holder.peer = new, report.number, peer
        if new != holder.stored:
            self._unstored.setdefault(node.node_id)
            self._changed.set()
        is_recorded = _openings(holder.stored) >= _openings(new)
        return Verdict(counts=True, is_recorded=is_recorded, address=address)

    def _with_absent_disks(self, node: Node, known: Incarnation, new: Incarnation) -> Incarnation:
        """Keep the marks of the node's missing disks, which may return in an older state."""
        present = {mark.disk_id for mark in new.disks}
        absent = [mark for mark in known.disks if mark.disk_id not in present]
        if not absent:
            return new
        key = records.number_key(records.NODE_PREFIX, node.node_id)
        record = records.get(self._replica.state, records.NodeRecord, key)
        kept = [mark for mark in absent if record is not None and mark.disk_id in record.disks]
        return replace(new, disks=(*new.disks, *kept))

    async def _run(self) -> None:
        await run_periodically(
            self._store, STORE_S, worker=self._worker, failure_event="root_worker_failed"
        )

    async def _store(self) -> None:
        """Wait for changes, and replicate the new events and some of the changed holders."""
        while not (self._unstored or self._events):
            self._changed = trio.Event()
            await self._changed.wait()
        for node_id, event in list(self._events.items()):
            await self._replica.note(event)
            del self._events[node_id]
        await self._replicate(list(self._unstored)[:STORED_AT_ONCE])

    async def _replicate(self, node_ids: list[int]) -> None:
        holders = {n: self._holder(n) for n in node_ids}
        batch = {n: holder.known for n, holder in holders.items() if holder.known is not None}
        if batch:
            await self._replica.propose(commands.NoteIncarnations(nodes=tuple(batch.items())))
        for node_id, holder in holders.items():
            holder.stored = batch.get(node_id)
            self._unstored.pop(node_id, None)
            if holder.known != holder.stored:
                self._unstored[node_id] = None

    def _problems(self) -> Iterator[Problem]:
        since = trio.current_time() - REPORTED_S
        return (problem for at, problem in self._copies.values() if at > since)


def _openings(incarnation: Incarnation | None) -> set[tuple[bytes, bytes]]:
    return {(mark.disk_id, mark.opening) for mark in incarnation.disks} if incarnation else set()
