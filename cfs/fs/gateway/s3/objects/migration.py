"""The background task that moves hidden S3 state from each bucket's `.s3` into annexes.

It passes over all buckets when the gateway starts, when the cluster reaches level 4, and from time
to time: restoring an old snapshot brings `.s3` back. Below level 4 a pass only closes `.s3` to
other users.
"""

from __future__ import annotations

import errno
from dataclasses import replace

import trio

from cfs.core.api.meta import Caller
from cfs.core.errors import CfsError, suppress_errno
from cfs.core.meta.access import may_add
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.buckets import Buckets
from cfs.fs.gateway.s3.objects.relocation import RACED, Relocation
from cfs.fs.gateway.s3.objects.routes import Area, DirEntry, Principal
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket, Tree
from cfs.net import workers
from cfs.net.log import LOG
from cfs.net.periodic import until_next_poll
from cfs.net.tasks import run_all

POLL_S = 5.0
"""Interval for polling the cluster's feature level, which needs no request."""
REPEAT_S = 600.0
CONCURRENCY = 16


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
                    LOG.warning("s3_migration_failed", error=str(error))
                while annexes.available == available and trio.current_time() < due:
                    await until_next_poll(POLL_S)

    async def run_once(self) -> None:
        """Run one pass that converts all buckets from the legacy layout. Raises CfsError."""
        for listed in await self._buckets.all(self._access.table):
            bucket = Bucket(listed.name, listed.ino, GATEWAY)
            try:
                has_legacy = await self._tree.areas.legacy.find(bucket) is not None
                if has_legacy and await _BucketMigration(self._tree).migrate(bucket):
                    LOG.info("s3_bucket_migrated", bucket=bucket.name)
            except CfsError as error:
                LOG.warning("s3_migration_failed", bucket=bucket.name, error=str(error))


class _BucketMigration:
    """One pass over a bucket's `.s3`, with its own cache of directory listings."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._files = tree.files
        self._areas = tree.areas
        self._relocation = Relocation(tree)

    async def migrate(self, bucket: Bucket) -> bool:
        """Migrate a bucket's S3 gateway state from one `.s3` directory to per-directory storage.

        Returns True if `.s3` is gone.

        `bucket` is open to root. A `.s3` that a user owns is moved with that user's credentials.
        """
        legacy = await self._areas.legacy.find(bucket)
        if legacy is None:
            return True
        await self._areas.legacy.close(legacy)
        if not self._files.annexes.available:
            return False
        if uid := legacy.attr.uid:
            owner = Principal(uid, legacy.attr.gid, Caller(uid, legacy.attr.gid))
            bucket, legacy = replace(bucket, principal=owner), legacy._replace(principal=owner)
        await self._migrate_uploads(bucket, legacy)
        for section in (keys.NONCURRENT, keys.KEYS):
            batch: list[bytes] = []
            async for key in self._relocation.relative_keys(legacy, section, b""):
                batch.append(key)
                if len(batch) == CONCURRENCY:
                    await self._migrate_keys(bucket, legacy, section, batch)
            await self._migrate_keys(bucket, legacy, section, batch)
            await self._areas.clear(legacy, [section])
        await self._files.sync_names()
        return await self._areas.legacy.find(bucket) is None

    async def _migrate_keys(
        self, bucket: Bucket, legacy: Area, section: bytes, batch: list[bytes]
    ) -> None:
        async def move(key: bytes) -> None:
            try:
                route = await self._tree.check_writable(bucket, key)
                await self._relocation.move(legacy, section, key, bucket, route)
            except CfsError as error:  # the key stays readable, and the next pass tries again
                LOG.warning("s3_key_not_migrated", bucket=bucket.name, error=str(error))

        await run_all(move, batch, at_once=CONCURRENCY)
        batch.clear()

    async def _migrate_uploads(self, bucket: Bucket, legacy: Area) -> None:
        source = await self._areas.directory(legacy, [keys.UPLOADS])
        with suppress_errno(errno.ENOENT):
            for name, ino, is_directory in await self._tree.entries(source) if source else ():
                if source and is_directory:
                    may_add(await self._files.getattr(bucket.ino), bucket.principal.caller)
                    annex = await self._areas.make(bucket, bucket.ino)
                    target = await self._areas.enter(annex, [keys.UPLOADS])
                    with suppress_errno(*RACED):
                        attr = await self._files.getattr(ino)
                        await self._relocation.rename(
                            legacy, DirEntry(source, name), attr, DirEntry(target, name)
                        )
        await self._areas.clear(legacy, [keys.UPLOADS])
