"""Cluster-wide metrics, exported while this metadata node is the cluster leader.

They are refreshed in the background every few seconds, so a scrape never waits for a shard. Every
kind of problem is exported, usually as 0, so that an alert resolves when its problem does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

import structlog

from cfs.core.api.cluster import Role
from cfs.core.api.root import Status
from cfs.core.errors import CfsError
from cfs.core.root.jobs import read_jobs
from cfs.core.root.records import JobState
from cfs.core.root.sites import SiteRole
from cfs.fs.metrics import reports, table, volumes
from cfs.fs.metrics.page import Page
from cfs.fs.root.cluster.health.replication_lag import Replication
from cfs.fs.root.reports.declarations import PROBLEM_KINDS
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.server import RootServer
from cfs.net.periodic import run_periodically

_LOG = structlog.get_logger()

POLL_S = 5.0
HEALTH = ("ok", "degraded", "down")


class ClusterMetrics:
    """A periodically refreshed copy of the cluster status, for `/metrics`."""

    def __init__(self, root_server: RootServer) -> None:
        self._root_server = root_server
        self._status: Status | None = None
        self._problems: tuple[Problem, ...] = ()

    async def run(self) -> None:
        """Refresh the cluster status periodically while this node is leader, until cancelled."""

        async def step() -> None:
            self._status = (
                None if not self._root_server.replica.leads else await self._fetch_status()
            )

        await run_periodically(step, POLL_S)

    async def _fetch_status(self) -> Status | None:
        root_server = self._root_server
        try:
            await root_server.replica.read()
            status = await root_server.status.build()
        except CfsError as error:  # this node has lost the leadership
            _LOG.debug("cluster_not_looked_at", error=str(error))
            return None
        self._problems = root_server.status.problems
        return status

    def show(self, page: Page) -> None:
        """Add the cluster-wide metrics to a scrape if this node is the cluster leader."""
        root_server = self._root_server
        if self._status is None or not root_server.replica.leads:
            return
        show_status(page, self._status, self._problems)
        reports.show(page, root_server.reports)
        volumes.show(page, root_server.namespace)
        states = Counter(job.state for job in read_jobs(root_server.replica.state))
        for state in (JobState.RUNNING, JobState.PAUSED, JobState.FAILED):
            page.put(table.JOBS, states[state], state)
        for worker in root_server.workers.statuses():
            page.put(table.WORKERS, int(bool(worker.last_error)), worker.name)
        with suppress(CfsError):  # the status reports it
            for backup in root_server.backups.catalog.read().destinations:
                target = backup.target
                page.put(
                    table.BACKUP_TIME, backup.taken_ms // 1000, target.location, target.endpoint
                )
        if (replication := root_server.status.replication()) is not None:
            show_replication(page, replication, root_server.status.observed.received_bytes)


def show_replication(page: Page, state: Replication, received_bytes: int) -> None:
    """Add the site replication metrics to the Prometheus output."""
    for role in SiteRole:
        page.put(table.SITE_ROLE, int(state.site.role == role), role)
    page.put(table.SITE_TERM, state.site.term)
    if state.lag_s is not None:
        page.put(table.SITE_LAG, state.lag_s)
    page.put(table.SITE_RECEIVED, received_bytes)


def show_status(page: Page, status: Status, problems: Iterable[Problem]) -> None:
    """Add the health, problem, node and usage metrics of a cluster status to a scrape."""
    for health in HEALTH:
        page.put(table.HEALTH, int(status.health == health), health)
    counts = Counter(problem.kind.name for problem in problems)
    for kind in PROBLEM_KINDS:
        page.put(table.PROBLEMS, counts[kind.name], kind.name)
    for node in status.nodes:
        page.put(table.NODES, 1, node.name, node.role, node.state)
    for role, losses in ((Role.STORAGE, status.survives), (Role.META, status.meta_survives)):
        if losses is not None:
            page.put(table.SURVIVES, losses, role)
    served = Counter(address.gateway for address in status.addresses)
    for gateway in status.gateways:
        page.put(table.GATEWAY_UP, int(gateway.state != "down"), gateway.name)
        page.put(table.GATEWAY_ADDRESSES, served[gateway.name], gateway.name)
        for service in gateway.services:
            page.put(table.GATEWAY_CLIENTS, len(service.clients), gateway.name, service.protocol)
    page.put(table.TIER_EVICTED, status.tier.tiered_bytes if status.tier else 0)
    page.put(table.TIER_BUCKET, status.tier.bucket_bytes if status.tier else 0)
    page.put(table.LOGICAL, status.logical_bytes)
    page.put(table.INODES, status.inodes)
