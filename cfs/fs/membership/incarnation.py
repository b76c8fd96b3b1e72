"""This run of a node: how it describes itself, and how it ends when the cluster excludes it.

    excluded   in the node's directory: why the node must not start again, as text

The root leader's side is `cfs.fs.root.cluster.incarnations`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import trio

from cfs.core import levels
from cfs.core.api.incarnations import (
    CheckNode,
    DiskMark,
    Incarnation,
    IncarnationReport,
    NodeCheck,
    Stamp,
)
from cfs.core.api.methods import NODE_CHECK
from cfs.core.api.root import HeartbeatReply
from cfs.core.errors import Refused
from cfs.fs.disk.whole import StateFile
from cfs.fs.membership.directory import Membership
from cfs.fs.membership.view import ClusterView
from cfs.net.handlers import handles

EXCLUDED_NAME = "excluded"
COPY_S = 10.0
"""How long heartbeats mention a copy that has called this process; some may be lost."""


class Excluded(Refused):
    """This process must end, because it was removed or because another one has its identity."""


def require_not_excluded(note: StateFile, directory: object) -> None:
    """Raise Excluded if an earlier run of the node in a directory was excluded permanently."""
    if reason := note.read():
        raise Excluded(
            f"{reason.decode(errors='replace')}; to start it nevertheless, delete "
            f"{directory}/{EXCLUDED_NAME}"
        )


class ThisIncarnation:
    """The identity of this process among the runs and copies of its node.

    `histories` returns the marks of each open disk, the current one last. `committed` returns the
    commit indexes of the node's Raft groups.
    """

    def __init__(
        self,
        *,
        process: bytes,
        member: Membership,
        view: ClusterView,
        note: StateFile,
        histories: Callable[[], Sequence[Sequence[DiskMark]]] = tuple,
        committed: Callable[[], Mapping[int, int]] = dict,
    ) -> None:
        self.process = process
        self.member = member
        self.handlers = handles(NODE_CHECK, self._check)
        self._view = view
        self._note = note
        self._histories = histories
        self._committed = committed
        self._number = 0
        self._seen: Stamp | None = None
        self._reported: tuple[DiskMark, ...] = ()
        self._recorded: set[bytes] = set()
        self._writable: set[bytes] = set()
        """The openings that the root group has had at any time."""
        self._answered = trio.Event()
        self._was_idle = False
        self._copy_at, self._copy_until = "", 0.0
        self._written = trio.Event()

    def report(self) -> IncarnationReport | None:
        """Describe this process for the next heartbeat; None below the feature level."""
        if self._view.map.level < levels.INCARNATIONS:
            return None
        histories = self._histories()
        disks = tuple(marks[-1] for marks in histories)
        self._number += 1
        self._was_idle, self._reported = disks == self._reported, disks
        self._written = trio.Event()
        address = self.member.host, self.member.port
        new = [marks for marks in histories if marks[-1].opening not in self._recorded]
        return IncarnationReport(
            incarnation=Incarnation(process=self.process, address=address, disks=disks),
            number=self._number,
            earlier=tuple(mark for marks in new for mark in marks[:-1]),
            copy_at=self._copy_at if trio.current_time() < self._copy_until else "",
            seen=self._seen,
        )

    def answered(self, reply: HeartbeatReply | None) -> None:
        """Note the reply to the last report, or that there was none. Raises Excluded."""
        self._recorded = set()
        if reply is None:
            return
        if reply.runs_at:
            raise self.duplicate_error(reply.runs_at)
        self._seen = reply.stamp or self._seen
        if reply.is_recorded:
            self._recorded = {mark.opening for mark in self._reported}
            self._writable |= self._recorded
            self._answered.set()
            self._answered = trio.Event()

    async def until_recorded(self, opening: bytes) -> None:
        """Wait until the root group has an opening of a disk, which must precede its first write.

        Otherwise a revert to the disk's state before that opening would leave no trace.
        """
        while opening not in self._writable and self._view.map.level >= levels.UNCLEAN_STOPS:
            await self._answered.wait()

    def note_write(self) -> None:
        """Note that a disk has synced a change."""
        self._written.set()

    async def first_write(self) -> None:
        """Wait for the write that ends an idle period, which must be reported at once.

        Otherwise a revert to a snapshot of the idle node could hide a short burst of writes.
        """
        if not self._was_idle:
            await trio.sleep_forever()
        await self._written.wait()

    def duplicate_error(self, address: str) -> Excluded:
        """Return the error that ends this process because its node already runs at `address`.

        A copy with an address of its own stays excluded. Otherwise its service manager would
        restart it until the original is briefly down, and it would take over then.
        """
        return self.exclusion(
            f"{self.member.name} already runs at {address}, and this process is a copy of it: "
            "empty this copy's directory and disks, and join them as a new node (cfs node join)",
            is_lasting=self._view.own_move is not None,
        )

    def exclusion(self, reason: str, *, is_lasting: bool) -> Excluded:
        """Return the error that ends this process; if it `is_lasting`, later starts fail too."""
        if is_lasting:
            with suppress(OSError):  # the next run asks the cluster again
                self._note.write(reason.encode())
        return Excluded(reason)

    def _check(self, _context: object, request: CheckNode, _payload: object) -> NodeCheck:
        if request.caller == self.member.node_id and request.process not in (b"", self.process):
            self._copy_at, self._copy_until = request.moves_to, trio.current_time() + COPY_S
        return NodeCheck(
            node_id=self.member.node_id,
            process=self.process,
            epoch=self._view.epoch,
            knows_caller=self._view.node(request.caller) is not None,
            committed=dict(self._committed()),
        )
