"""Keeps the root group from acknowledging what a restore of the mirror would lack unknowingly.

While changes wait for the disks of the metadata mirror, so do settings, keys, rights and every
other command that is not listed here. The listed ones keep the cluster readable, report it, and let
the operator replace disks and add machines. A restored leader derives most of them again, and the
storage nodes show it a placement that it has forgotten.
"""

from __future__ import annotations

import trio

from cfs.core.errors import Unavailable
from cfs.core.root import commands
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.ports import Host, Mirror
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.retry import retry

WAIT_S = 8.0
"""How long a command waits for the mirror, before and after its proposal; `cfs` waits for 20 s."""
POLL_S = 0.25
_MEMBERS = (
    commands.CreateCluster,
    commands.IssueSessions,
    commands.MintToken,
    commands.Admit,
    commands.AdmitInPlace,
    commands.IssueCertificate,
    commands.SetNode,
    commands.SetStates,
    commands.RaiseTerm,
)
_DISKS = (
    commands.SetDisks,
    commands.SetWeights,
    commands.NoteSoleDisk,
    commands.NoteIncarnations,
    commands.NoteRollback,
    commands.MarkUnverified,
    commands.MarkDegraded,
    commands.MarkNodeCleaned,
    commands.MarkFullyEncoded,
)
_PLACEMENT = (
    commands.Place,
    commands.PlaceGroups,
    commands.BeginMoves,
    commands.SwitchMoves,
    commands.TurnMoves,
    commands.EndMoves,
    commands.CutLists,
)
_REPORTS = (
    commands.StartJob,
    commands.ReportJob,
    commands.ControlJob,
    commands.NoteFindings,
    commands.CloseFindings,
    commands.ResetOverflow,
    commands.NoteEvent,
    commands.Audit,
    commands.AuditWithExpiry,
)
_WITHOUT_MIRROR = frozenset((*_MEMBERS, *_DISKS, *_PLACEMENT, *_REPORTS))


class NotMirrored(Unavailable):
    """The error of a command that has waited in vain for the mirror."""


class MirroredReplica(RootReplica):
    """The replica of a node that may have a metadata mirror."""

    def __init__(self, host: Host, view: ClusterView, mirror: Mirror) -> None:
        time = view.time
        super().__init__(
            host, view, now_ms=time.now_ms, earliest_ms=time.earliest_ms, latest_ms=time.latest_ms
        )
        self._mirror = mirror

    def may_be_behind(self) -> bool:
        """Return whether this node's metadata mirror may have changes that the state lacks."""
        return self._mirror.may_be_behind()

    async def propose(self, command: commands.AnyCommand) -> int:
        """Do what `RootReplica.propose` does. Raises NotMirrored too."""
        if type(command) in _WITHOUT_MIRROR:
            return await super().propose(command)
        await self._await_copy("it was not made")
        result = await super().propose(command)
        await self._await_copy("it is made, but not durable")  # its write has lost the last copy
        return result

    async def _await_copy(self, outcome: str) -> None:
        async def check() -> None:
            self._mirror.require_copy()

        try:
            await retry(check, pause_s=POLL_S, deadline=trio.current_time() + WAIT_S)
        except Unavailable as error:
            raise NotMirrored(
                f"no data disk can hold the metadata mirror, which this change needs, so "
                f"{outcome}: mount or replace the disks that cfs status names"
            ) from error
