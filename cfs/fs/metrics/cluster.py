"""The whole cluster in figures, while this metadata node leads the root group.

They are kept beside the service, a few seconds old: whoever scrapes waits for no shard. Every kind
of problem is shown, most of them as 0, so that an alert ends when its problem does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import structlog
import trio

from cfs.core.api.cluster import Role
from cfs.core.api.root import Status
from cfs.core.errors import CfsError
from cfs.core.root.jobs import read_jobs
from cfs.core.root.records import JobState
from cfs.core.root.sites import SiteRole
from cfs.fs.metrics import table
from cfs.fs.metrics.page import Page
from cfs.fs.root.health.exposure import Replication
from cfs.fs.root.health.kinds import KINDS, Problem
from cfs.fs.root.office import RootOffice

_LOG = structlog.get_logger()

LOOK_S = 5.0
HEALTH = ("ok", "degraded", "down")


class ClusterFigures:
    """What `cfs status` says, for `/metrics`."""

    def __init__(self, office: RootOffice) -> None:
        self._office = office
        self._status: Status | None = None
        self._problems: tuple[Problem, ...] = ()

    async def run(self) -> None:
        """Look at the cluster every `LOOK_S` while this node leads, until cancelled."""
        while True:
            self._status = None if not self._office.replica.leads else await self._look()
            await trio.sleep(LOOK_S)

    async def _look(self) -> Status | None:
        office = self._office
        try:
            await office.replica.read()
            status = await office.status.build()
        except CfsError as error:  # another one leads by now, or nobody does
            _LOG.debug("cluster_not_looked_at", error=str(error))
            return None
        self._problems = office.status.problems
        return status

    def show(self, page: Page) -> None:
        """Put them on a page, if this node leads."""
        office = self._office
        if self._status is None or not office.replica.leads:
            return
        show_status(page, self._status, self._problems)
        states = Counter(job.state for job in read_jobs(office.replica.state))
        for state in (JobState.RUNNING, JobState.PAUSED, JobState.FAILED):
            page.put(table.JOBS, states[state], state)
        for worker in office.workers.values():
            page.put(table.WORKERS, int(bool(worker.last_error)), worker.name)
        if (replication := office.status.replication()) is not None:
            show_replication(page, replication, office.status.observed.received_bytes)


def show_replication(page: Page, state: Replication, received_bytes: int) -> None:
    """Put the state of replication on a page."""
    for role in SiteRole:
        page.put(table.SITE_ROLE, int(state.site.role == role), role)
    page.put(table.SITE_TERM, state.site.term)
    if state.lag_s is not None:
        page.put(table.SITE_LAG, state.lag_s)
    page.put(table.SITE_RECEIVED, received_bytes)


def show_status(page: Page, status: Status, problems: Iterable[Problem]) -> None:
    """Put a status on a page."""
    for health in HEALTH:
        page.put(table.HEALTH, int(status.health == health), health)
    counts = Counter(problem.kind.name for problem in problems)
    for kind in KINDS:
        page.put(table.PROBLEMS, counts[kind.name], kind.name)
    for node in status.nodes:
        page.put(table.NODES, 1, node.name, node.role, node.state)
    for role, losses in ((Role.STORAGE, status.survives), (Role.META, status.meta_survives)):
        if losses is not None:
            page.put(table.SURVIVES, losses, role)
    page.put(table.LOGICAL, status.logical_bytes)
    page.put(table.INODES, status.inodes)
