"""Assembles diagnostics, the file index, cost reports, the forecast and the webhook."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import trio

from cfs.fs.display import kept_space
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.reports import kinds, space
from cfs.fs.root.reports.alerting import Alerter
from cfs.fs.root.reports.contention import ContentionReports
from cfs.fs.root.reports.cost import Costs
from cfs.fs.root.reports.explain import Explainer
from cfs.fs.root.reports.files import FileCommands
from cfs.fs.root.reports.forecast import Forecaster
from cfs.fs.root.reports.insight import Insight
from cfs.fs.root.reports.sessions import SessionReports
from cfs.fs.root.reports.stored import CLASS_HISTORY, HISTORY, NOTIFIED, SETTINGS
from cfs.fs.root.reports.usage import ClusterUsage
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.problems import Kind, Problem
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.tables import Stored
from cfs.net.periodic import run_periodically, until_due
from cfs.net.workers import Worker

INDEX_DIRECTORY = "file-index"
SESSIONS_SHOWN = 5
LEADER_POLL_S = 1.0


class Reports:
    """The reporting services of one metadata node."""

    def __init__(
        self, runtime: Runtime, status: StatusBuilder, census: Census, *, background: bool
    ) -> None:
        """Without `background` nothing runs, as that needs real processes and sockets."""
        node, replica, vault = runtime.member.name, runtime.replica, runtime.vault
        view, calls, shards, paths = runtime.view, runtime.calls, runtime.shards, runtime.paths
        self._replica = replica
        self._status = status
        self._settings = settings = Stored(SETTINGS, replica, vault)
        files = FileCommands(
            node=node,
            directory=runtime.node_directory.path / INDEX_DIRECTORY,
            replica=replica,
            shards=shards,
            nodes=status.nodes,
            settings=settings,
        )
        self.index = files.index
        self.costs = Costs(self.index, settings, status.build)
        self.forecaster = Forecaster(
            replica,
            Stored(HISTORY, replica, vault),
            lambda: space.with_disk_classes(status.nodes(), runtime.view.map),
            Stored(CLASS_HISTORY, replica, vault),
        )
        self._alerter = Alerter(
            node=node,
            replica=replica,
            settings=settings,
            problems=self._all_problems,
            notified=Stored(NOTIFIED, replica, vault),
            undecided=self._undecided,
        )
        insight = Insight(
            replica=replica,
            paths=paths,
            census=census,
            explainer=Explainer(view=view, calls=calls, shards=shards, paths=paths, census=census),
            usage=ClusterUsage(view=view, calls=calls, paths=paths, replica=replica),
            contention=ContentionReports(view=view, shards=shards),
            sessions=SessionReports(view=view, shards=shards),
            shards=runtime.all_shards,
            nodes=status.nodes,
        )
        workers = [
            Duty(self._alerter.worker, self._alerter.run, Scope.NODE),
            Duty(Worker("reports"), self._run, Scope.NODE),
        ]
        self.features = (
            Feature(commands=insight.table, notes=self._kept_space),
            Feature(
                tables=[SETTINGS, HISTORY, CLASS_HISTORY, NOTIFIED],
                commands={
                    **files.table,
                    **self.costs.table,
                    **self.forecaster.table,
                    **self._alerter.table,
                },
                workers=workers if background else (),
                notes=self._problems,
            ),
        )

    async def _run(self) -> None:
        await self.index.discard()  # left by a crash
        await run_periodically(self._lead, LEADER_POLL_S, rests=True)

    async def _lead(self) -> None:
        """Run the leader's services. They survive a re-election, which saves a rebuild."""
        if not self._replica.leads:
            return
        async with trio.open_nursery() as nursery:
            await nursery.start(self.index.run)
            nursery.start_soon(self.costs.run)
            nursery.start_soon(self.forecaster.run)
            while (group := self._replica.group) and (group.is_leader or group.leader is None):
                await until_due(LEADER_POLL_S)
            nursery.cancel_scope.cancel()

    def _kept_space(self) -> Iterator[Problem]:
        usages = kept_space.by_session(p for shard in self._status.totals for p in shard.kept)
        for usage in usages[:SESSIONS_SHOWN]:
            yield Problem(kinds.SILENT_SESSION_SPACE, kept_space.describe(usage))
        if others := len(usages[SESSIONS_SHOWN:]):
            message = f"other silent sessions keep space too ({others}): see `cfs quota check`"
            yield Problem(kinds.SILENT_SESSION_SPACE, message)

    def _problems(self) -> Iterator[Problem]:
        if error := self.index.worker.last_error:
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
