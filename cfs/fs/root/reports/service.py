"""Assembles the file index, cost reports, the forecast and the webhook of one metadata node."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import trio

from cfs.core.api.root import WorkerStatus
from cfs.core.errors import CfsError
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.kinds import Kind, Problem
from cfs.fs.root.cluster.health.status import Shards, StatusBuilder
from cfs.fs.root.reports import space
from cfs.fs.root.reports.alerting import Alerter
from cfs.fs.root.reports.cost import Costs
from cfs.fs.root.reports.files import FileCommands
from cfs.fs.root.reports.forecast import Forecaster
from cfs.fs.root.reports.stored import HISTORY, NOTIFIED, SETTINGS
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored
from cfs.fs.root.runtime.vault import Vault
from cfs.net.periodic import run_periodically

INDEX_DIRECTORY = "file-index"
LEADER_POLL_S = 1.0


class Reports:
    """The reporting services of one metadata node."""

    def __init__(
        self,
        *,
        node: str,
        directory: Path,
        replica: RootReplica,
        vault: Vault,
        shards: Shards,
        status: StatusBuilder,
    ) -> None:
        self._node = node
        self._replica = replica
        self._status = status
        self._settings = settings = Stored(SETTINGS, replica, vault)
        files = FileCommands(
            node=node,
            directory=directory / INDEX_DIRECTORY,
            replica=replica,
            shards=shards,
            nodes=status.nodes,
            settings=settings,
        )
        self.index = files.index
        self.costs = Costs(self.index, settings, status.build)
        self.forecaster = Forecaster(
            replica, Stored(HISTORY, replica, vault), lambda: space.measure(status.nodes())
        )
        self._alerter = Alerter(
            node=node,
            replica=replica,
            settings=settings,
            problems=self._all_problems,
            notified=Stored(NOTIFIED, replica, vault),
            undecided=self._undecided,
        )
        self.table: Table = {
            **files.table,
            **self.costs.table,
            **self.forecaster.table,
            **self._alerter.table,
        }
        status.note_sources.append(self._problems)

    async def run(self) -> None:
        """Run the webhook, and the other services while this node is the root leader.

        They need real processes and sockets, so the simulator does not call this.
        """
        await self.index.discard()  # left by a crash
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._alerter.run)
            await run_periodically(self._lead, LEADER_POLL_S)

    def workers(self) -> Iterator[WorkerStatus]:
        """Yield the status of the index, if it is in use."""
        with contextlib.suppress(CfsError):  # unreadable settings are reported as a problem
            index = self.index.state(self._node)
            if index.state != "stopped" or index.error:
                yield WorkerStatus(
                    name="index",
                    node=self._node,
                    state=index.state,
                    last_error=index.error,
                    progress=f"{index.scanned_records + index.changed_records:,} records read",
                )

    async def _lead(self) -> None:
        """Run the leader's services. They survive a re-election, which saves a rebuild."""
        if not self._replica.leads:
            return
        async with trio.open_nursery() as nursery:
            await nursery.start(self.index.run)
            nursery.start_soon(self.costs.run)
            nursery.start_soon(self.forecaster.run)
            while (group := self._replica.group) and (group.is_leader or group.leader is None):  # noqa: ASYNC110 - Raft state
                await trio.sleep(LEADER_POLL_S)
            nursery.cancel_scope.cancel()

    def _problems(self) -> Iterator[Problem]:
        if error := self.index.last_error:
            yield Problem(kinds.INDEX_FAILING, f"the file index is not being updated: {error}")
        for source in (self.costs, self.forecaster, self._alerter):
            yield from source.problems()

    async def _all_problems(self) -> Sequence[Problem]:
        await self._replica.read()
        await self._status.build()
        return self._status.problems

    def _undecided(self) -> list[Kind]:
        undecided = [] if self.forecaster.latest else [kinds.FULL_SOON]
        if self.costs.latest is None and self._settings.get().prices:
            undecided += [kinds.BUDGET_EXCEEDED, kinds.BUDGETS_UNCHECKED]
        return undecided
