"""The background task that moves hidden S3 state from per-bucket to per-directory storage.

`relocation` moves it from `.s3` into annexes.

It passes over all buckets when the gateway starts, when the cluster reaches level 4, and from time
to time: restoring an old snapshot brings `.s3` back. Below level 4 a pass only closes `.s3` to
other users.
"""

from __future__ import annotations

import structlog
import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.objects.buckets import Buckets
from cfs.fs.gateway.s3.objects.relocation import Relocation
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket, Tree
from cfs.net import workers

POLL_S = 5.0
"""Interval for polling the cluster's feature level, which needs no request."""
REPEAT_S = 600.0

_LOG = structlog.get_logger()


class Migration:
    """The worker that migrates S3 gateway state from per-bucket to per-directory storage."""

    def __init__(self, tree: Tree, buckets: Buckets, access: AccessTable) -> None:
        self._tree = tree
        self._buckets = buckets
        self._access = access

    async def run(self) -> None:
        """Migrate buckets from the old layout of S3 gateway state, until cancelled.

        It runs periodically and when the feature level changes.
        """
        annexes, worker = self._tree.files.annexes, workers.Worker("s3-migration")
        with workers.listed(worker):
            while True:
                available, due = annexes.available, trio.current_time() + REPEAT_S
                try:
                    await self.run_once()
                    worker.last_error = ""
                except CfsError as error:
                    worker.last_error = str(error)
                    _LOG.warning("s3_migration_failed", error=str(error))
                while annexes.available == available and trio.current_time() < due:  # noqa: ASYNC110
                    await trio.sleep(POLL_S)

    async def run_once(self) -> None:
        """Run one pass that converts all buckets from the legacy layout. Raises CfsError."""
        for listed in await self._buckets.all(self._access.table):
            bucket = Bucket(listed.name, listed.ino, GATEWAY)
            try:
                has_legacy = await self._tree.areas.legacy(bucket) is not None
                if has_legacy and await Relocation(self._tree).migrate(bucket):
                    _LOG.info("s3_bucket_migrated", bucket=bucket.name)
            except CfsError as error:
                _LOG.warning("s3_migration_failed", bucket=bucket.name, error=str(error))
