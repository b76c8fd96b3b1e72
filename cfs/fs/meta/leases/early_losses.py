"""Remembers the WRITE leases that were revoked before the feature level could protect their client.

A mount can sleep through the end of an upgrade. The first log entry at the new level then begins
with `RecordEarlyLosses`, which gives the mount the histories and the quota credit that a later
revocation would have given it. Only the leader's memory has the inodes. Another leader does not
know a silent client's software, and so only `--shut-out` finishes the upgrade without that client.
The session's count of revocations then earns it the credit, but no histories.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Any

from cfs.core import levels
from cfs.core.meta import commands, read
from cfs.fs.meta.replicas.host import Group

LOSSES_MAX = 16_384
"""The most leases that are remembered, the latest ones. They make an entry of about 300 KB."""

_Proposal = tuple[int, list[Any]]


class EarlyLosses:
    """Passes on a shard leader's proposals, and notes or records the early losses."""

    def __init__(
        self, group: Group, level: Callable[[], int], propose: Callable[..., Awaitable[_Proposal]]
    ) -> None:
        self._group = group
        self._level = level
        self._propose = propose
        self._losses: dict[tuple[int, int], commands.EarlyLoss] = {}
        """By session and inode, oldest first."""
        self._is_early = level() < levels.RETURNING_CLIENTS
        """Whether the sessions' records may have revocations that earned no credit."""

    @property
    def is_due(self) -> bool:
        """Whether there are losses that the next entry will record."""
        if not (self._losses or self._is_early) or self._level() < levels.RETURNING_CLIENTS:
            return False
        self._is_early = self._is_early and bool(self._without_credit())
        return bool(self._losses) or self._is_early

    async def propose(self, *batch: commands.Command) -> _Proposal:
        """Replicate commands as one entry; return its index and their results."""
        session, inos = self._unprotected(batch)
        index, results = await (self._record(batch) if self.is_due else self._propose(*batch))
        for ino in inos:  # no other entry can have changed them yet
            if (inode := read.inode(self._group.state, ino)) is not None:
                self._losses.pop((session, ino), None)
                self._losses[session, ino] = commands.EarlyLoss(ino, inode.version)
        if (excess := len(self._losses) - LOSSES_MAX) > 0:
            self._losses = dict(islice(self._losses.items(), excess, None))
        return index, results

    def _unprotected(self, batch: Sequence[commands.Command]) -> tuple[int, list[int]]:
        """Return the session that loses leases without credit, and their inodes."""
        if not batch or type(batch[0]) is commands.GrantCredit:
            return 0, []
        match command := batch[-1]:
            case commands.RevokeLeases():
                inos = command.inos
            case commands.RevokeLocks():
                inos = (command.ino,)
            case _:
                return 0, []
        state, session = self._group.state, command.session
        return session, [
            ino
            for ino in inos
            if read.write_lease(state, ino) == session
            and not read.is_suspended(state, session, ino)
        ]

    def _without_credit(self) -> list[int]:
        """Return the sessions that may have lost WRITE leases, also under an earlier leader."""
        return [
            session
            for session, record in read.sessions(self._group.state).items()
            if record.open and record.revocations and not (record.first_loss or record.no_grace)
        ]

    async def _record(self, batch: Sequence[commands.Command]) -> _Proposal:
        losses, self._losses = self._losses, {}
        by_session: dict[int, list[commands.EarlyLoss]] = {s: [] for s in self._without_credit()}
        for (session, _), loss in losses.items():
            by_session.setdefault(session, []).append(loss)
        ahead = [
            commands.RecordEarlyLosses(session=session, losses=tuple(own))
            for session, own in by_session.items()
        ]
        try:
            index, results = await self._propose(*ahead, *batch)
        except BaseException:
            self._losses = losses | self._losses
            raise
        return index, results[len(ahead) :]
