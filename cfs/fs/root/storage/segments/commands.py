"""Administrative commands for garbage collection."""

from __future__ import annotations

from collections.abc import Callable

from cfs.core.api import admin
from cfs.core.root import rounds
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica


class CollectionCommands:
    """Lists the open rounds of garbage collection, and starts a pass."""

    def __init__(self, replica: RootReplica, collect: Callable[[], None]) -> None:
        self._replica = replica
        self._collect_now = collect
        self.table: Table = {
            admin.RoundList: self._round_list,
            admin.Collect: self._collect,
        }

    async def _round_list(self, _request: admin.RoundList, _by: str) -> admin.Rounds:
        return admin.Rounds(
            rounds=tuple(
                admin.RoundRow(
                    round=r.number,
                    phase=r.phase.name.lower(),
                    segments=len(r.segments),
                    pending=r.pending,
                )
                for r in rounds.read_rounds(self._replica.state)
            )
        )

    async def _collect(self, _request: admin.Collect, _by: str) -> admin.Done:
        self._collect_now()
        return admin.Done()
