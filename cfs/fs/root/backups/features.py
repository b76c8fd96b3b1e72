"""Declares the feature of full backups and their restores."""

from __future__ import annotations

from cfs.fs.root.access.review import Reviews
from cfs.fs.root.backups.catalog import CATALOG, Catalog, backup_problems
from cfs.fs.root.backups.checks import CHECKS, Checks
from cfs.fs.root.backups.restores import ATTEMPT, Restores
from cfs.fs.root.backups.scheduler import BackupScheduler
from cfs.fs.root.backups.service import BackupService
from cfs.fs.root.namespace.features import Namespace
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.runtime import Runtime


class Backups:
    """Full backups on one metadata node."""

    def __init__(self, runtime: Runtime, namespace: Namespace, reviews: Reviews) -> None:
        replica, vault, jobs = runtime.replica, runtime.vault, runtime.jobs
        self.catalog = catalog = Catalog(replica, vault)
        checks = Checks(replica, vault)
        self.restores = Restores(
            replica=replica,
            vault=vault,
            catalog=catalog,
            limits=namespace.quotas,
            jobs=jobs,
            shards=runtime.all_shards,
            reviews=reviews,
        )
        service = BackupService(
            replica=replica,
            vault=vault,
            catalog=catalog,
            checks=checks,
            worker=namespace.snapshots,
            restores=self.restores,
        )
        scheduler = BackupScheduler(
            replica=replica,
            catalog=catalog,
            service=service,
            jobs=jobs,
            shards=runtime.shards,
            view=runtime.view,
            calls=runtime.calls,
            checks=checks,
        )
        self.feature = Feature(
            tables=[CATALOG, CHECKS, ATTEMPT],
            commands={**service.table, **scheduler.table},
            handlers=service.handlers,
            jobs=scheduler.kinds,
            workers=[Duty(scheduler.worker, scheduler.run)],
            notes=lambda: (*backup_problems(catalog, replica.now_ms()), *checks.problems()),
        )
