"""Applies bucket lifecycle rules: deletes expired objects, versions and uploads.

Every gateway polls all buckets. A gateway that finds a bucket unswept for a day records the current
time and sweeps it. Concurrent sweeps are harmless.

A rule runs with the credentials of the request that set it, and skips anything that they may not
delete; policies were checked then (`auth.lifecycle_rights`). An object's age counts from its
arrival (`metadata.arrival_ns`), and a noncurrent version's age from the arrival of its successor.

Ages are judged by a time that has certainly been reached. A sweep can take hours, so before each
deletion it checks that the bucket still has the rule, that no restore holds deletions, and that the
object and its newer versions are still those that it has judged.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.object_events import Cause
from cfs.core.errors import CfsError, Refused, suppress_errno
from cfs.core.times import past_ms
from cfs.fs.client.files import Files
from cfs.fs.client.notifying import caused_by
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.namespace import NOWHERE, Namespace
from cfs.fs.gateway.s3.objects.buckets import Buckets, Listed
from cfs.fs.gateway.s3.objects.listing import ListedObject, Lister, ListQuery, Page
from cfs.fs.gateway.s3.objects.metadata import (
    ObjectMetadata,
    arrival_ns,
    read_metadata,
    size_of,
    time_of,
)
from cfs.fs.gateway.s3.objects.settings import DAY_MS, ExpiryRule, read_settings, write_setting
from cfs.fs.gateway.s3.objects.tree import Bucket, ObjectFile, Principal, Tree
from cfs.fs.gateway.s3.objects.uploads import Uploads
from cfs.fs.gateway.s3.objects.versions import Version, Versions
from cfs.fs.gateway.squashing import NOBODY
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.workers import Worker

POLL_S = 600.0
SWEEP_MS = DAY_MS
ROOT = Principal(0, 0, None)


class _NotExpired(Exception):
    """Raised to skip an S3 object that a lifecycle rule does not expire."""


class Expiry:
    """The background worker that applies the lifecycle rules of all buckets."""

    def __init__(
        self,
        *,
        tree: Tree,
        buckets: Buckets,
        uploads: Uploads,
        versions: Versions,
        access: AccessTable,
        clock: WallClock,
    ) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._buckets = buckets
        self._uploads = uploads
        self._versions = versions
        self._access = access
        self._clock = clock

    async def run(self) -> None:
        """Apply lifecycle rules periodically until cancelled."""
        await run_periodically(
            self.run_once,
            POLL_S,
            wait_first=True,
            worker=Worker("s3-expiry"),
            failure_event="s3_expiry_failed",
        )

    async def run_once(self) -> None:
        """Apply the lifecycle rules of each bucket not swept for a day. Raises CfsError."""
        if self._files.client.router.cluster_map().held:  # the metadata was restored
            return
        for namespace in list(self._access.namespaces.values()):
            try:
                await self._sweep_all(namespace)
            except Exception as error:  # a tenant can store any bytes, and must not end the gateway
                if not namespace.volume:
                    raise
                LOG.warning("s3_expiry_failed", volume=namespace.name, error=str(error))

    async def _sweep_all(self, namespace: Namespace) -> None:
        now_ms = self._clock.time_ns() // 1_000_000
        for listed in await self._buckets.all(namespace):
            try:
                await self._sweep(listed, now_ms)
            except CfsError as error:
                LOG.warning("s3_expiry_failed", bucket=listed.name, error=str(error))

    async def _sweep(self, listed: Listed, now_ms: int) -> None:
        settings = await read_settings(self._files, listed.ino)
        rules = [rule for rule in settings.expiry if rule.enabled]
        if not rules or now_ms - past_ms(settings.swept_ms, now_ms) < SWEEP_MS:
            return
        await write_setting(self._files, Bucket(listed.name, listed.ino, ROOT), "swept_ms", now_ms)
        removed = 0
        for rule in rules:
            try:
                with caused_by(Cause.EXPIRY):
                    removed += await self._apply(listed, rule, now_ms)
            except CfsError as error:
                LOG.warning("s3_expiry_failed", bucket=listed.name, rule=rule.id, error=str(error))
        await self._files.sync_names()
        LOG.info("s3_bucket_swept", bucket=listed.name, removed=removed)

    async def _apply(self, listed: Listed, rule: ExpiryRule, now_ms: int) -> int:
        namespace = self._access.namespaces.get(listed.attr.volume, NOWHERE)
        author = _author(rule, listed.attr, namespace)
        bucket = await self._buckets.open_as(listed.name, namespace, author)
        if bucket is None or bucket.ino != listed.ino:
            return 0
        removed = 0
        if rule.uploads_days:
            removed += await self._abort_uploads(bucket, rule, now_ms)
        if rule.versions_days or rule.markers or _expires_markers(rule):
            async for page in self._pages(bucket, rule, versions=True):
                for key in page.with_history:
                    with _skipping():
                        removed += await self._expire_versions(
                            bucket.with_trail(), key, rule, now_ms
                        )
        if (rule.days or rule.date_ms) and rule.date_ms <= now_ms:
            removed += await self._remove(bucket, rule, now_ms)
        return removed

    async def _check_in_effect(self, bucket: Bucket, rule: ExpiryRule) -> None:
        """Raise Refused, which ends a rule's sweep, if the rule may no longer delete."""
        if self._files.client.router.cluster_map().held:
            raise Refused("deletions are held after a restore of the metadata")
        if rule not in (await read_settings(self._files, bucket.ino)).expiry:
            raise Refused("the rule was changed or removed while it was applied")

    async def _pages(
        self, bucket: Bucket, rule: ExpiryRule, *, versions: bool = False
    ) -> AsyncIterator[Page]:
        lister = Lister(self._tree)
        query = ListQuery(prefix=rule.prefix.encode(), continued=True, versions=versions)
        while True:
            page = await lister.page(bucket, query)
            yield page
            if not page.last:
                return
            query = query._replace(after=page.last)

    async def _remove(self, bucket: Bucket, rule: ExpiryRule, now_ms: int) -> int:
        async def check(key: bytes, file: ObjectFile | ListedObject) -> None:
            attr = file.attr
            if not stat.S_ISREG(attr.mode):
                raise _NotExpired
            metadata = await read_metadata(self._files, attr)
            age_ms = now_ms - arrival_ns(attr, metadata, bucket.name, key) // 1_000_000
            if (rule.days and age_ms < rule.days * DAY_MS) or not _matches(attr, metadata, rule):
                raise _NotExpired
            await self._check_in_effect(bucket, rule)

        removed, refused = 0, 0
        async for page in self._pages(bucket, rule):
            for entry in page.entries:
                if rule.days and now_ms - entry.attr.btime_ns // 1_000_000 < rule.days * DAY_MS:
                    continue
                with _skipping():
                    await check(entry.key, entry)
                    followed = bucket.with_trail()
                    if await self._tree.lookup(followed, entry.key) is None:
                        continue
                    with suppress_errno(errno.EDQUOT):  # other keys may have other quotas
                        # check again: the object may have been replaced since it was listed
                        await self._versions.remove(followed, entry.key, partial(check, entry.key))
                        removed += 1
                        continue
                    refused += 1
        if refused:
            error = f"a quota has no room for the delete markers of {refused} expired objects"
            LOG.warning("s3_expiry_failed", bucket=bucket.name, rule=rule.id, error=error)
        return removed

    async def _expire_versions(
        self, bucket: Bucket, key: bytes, rule: ExpiryRule, now_ms: int
    ) -> int:
        """Delete an S3 key's expired noncurrent versions; return how many were deleted.

        A current delete marker is not a noncurrent version. It expires only when no other version
        remains.
        """
        file = await self._tree.lookup(bucket, key)
        versions = await self._versions.of(bucket, key, file.attr.ino if file else 0)
        if not versions:
            return 0
        removed = versions[0].metadata.deleted and file is None
        older = versions[1:] if removed else versions
        if file is not None:
            since_ns = arrival_ns(
                file.attr, await read_metadata(self._files, file.attr), bucket.name, key
            )
        else:  # a program removed the object at an unknown time, unless there is a marker
            since_ns = now_ms * 1_000_000
            if removed:
                since_ns = max(versions[0].attr.btime_ns, time_of(versions[0].metadata.id))
        is_old = _expires_markers(rule) and now_ms - since_ns // 1_000_000 >= rule.days * DAY_MS
        deleted = 0
        newer = {file.attr.ino} if file else {versions[0].attr.ino} if removed else set()
        check = partial(self._check_version, bucket, rule, newer)
        for number, version in enumerate(older if rule.versions_days else ()):
            expired = now_ms - since_ns // 1_000_000 >= rule.versions_days * DAY_MS
            since_ns = min(since_ns, arrival_ns(version.attr, version.metadata, bucket.name, key))
            if (
                expired
                and number >= rule.versions_kept
                and _matches(version.attr, version.metadata, rule)
            ):
                with _skipping():
                    unchanged = partial(check, version, is_filtered=True)
                    await self._versions.expire(bucket, key, version.id, unchanged)
                    deleted += 1
                    continue
            newer.add(version.attr.ino)
        if (rule.markers or is_old) and removed and deleted == len(older):
            unchanged = partial(check, versions[0], is_filtered=False)
            await self._versions.expire(bucket, key, versions[0].id, unchanged)
            deleted += 1
        return deleted

    async def _check_version(
        self,
        bucket: Bucket,
        rule: ExpiryRule,
        newer: set[int],
        judged: Version,
        found: ObjectFile,
        *,
        is_filtered: bool,
    ) -> None:
        """Raise _NotExpired if the facts by which a version expired have changed.

        `newer` holds the inodes from which its age and its rank were counted.
        """
        # A version that became current again is kept, and so is another with the id `null`.
        current = await self._tree.lookup(bucket, judged.key)
        if found.attr.ino != judged.attr.ino or (current and current.attr.ino == found.attr.ino):
            raise _NotExpired
        present = {entry.ino for entry in await self._versions.names(bucket, judged.key)}
        if not newer <= present | {current.attr.ino if current else 0}:
            raise _NotExpired
        metadata = await read_metadata(self._files, found.attr)
        if is_filtered and not _matches(found.attr, metadata, rule):
            raise _NotExpired
        await self._check_in_effect(bucket, rule)

    async def _abort_uploads(self, bucket: Bucket, rule: ExpiryRule, now_ms: int) -> int:
        aborted = 0
        for upload in await self._uploads.all(bucket):
            age_ms = now_ms - upload.directory.btime_ns // 1_000_000
            prefix = rule.prefix.encode()
            if upload.key.startswith(prefix) and age_ms >= rule.uploads_days * DAY_MS:
                with _skipping():
                    await self._check_in_effect(bucket, rule)
                    await self._uploads.abort(bucket, upload)
                    aborted += 1
        return aborted


@contextmanager
def _skipping() -> Iterator[None]:
    """Suppress the errors that make an S3 lifecycle rule skip an object.

    Such an object is unexpired, deleted, being changed, or protected from the rule's author.
    """
    with (
        suppress(_NotExpired),
        suppress_errno(errno.ENOENT, errno.EAGAIN, errno.EACCES, errno.EPERM),
    ):
        yield


def _author(rule: ExpiryRule, directory: Attr, namespace: Namespace) -> Principal:
    """Return the user who set an S3 lifecycle rule.

    For a rule of an earlier release, return the bucket's owner.
    """
    author = rule.author
    if author is None:
        owner_keys = (key for key in namespace.keys if key.uid == directory.uid)
        credentials = (Caller(key.uid, key.gid, key.groups) for key in owner_keys)
        author = next(credentials, Caller(directory.uid, NOBODY))
    return Principal(author.uid, author.gid, author if author.uid else None)


def _expires_markers(rule: ExpiryRule) -> bool:
    """Return whether a rule's `Days` also removes old markers without versions, as in AWS."""
    return bool(rule.days) and not (rule.tags or rule.larger or rule.not_empty)


def _matches(attr: Attr, metadata: ObjectMetadata, rule: ExpiryRule) -> bool:
    """Return whether an S3 object or version matches a lifecycle rule's size and tag filters."""
    size = size_of(attr)
    if size <= rule.larger > 0 or size >= rule.smaller > 0 or (rule.not_empty and not size):
        return False
    return rule.tags.items() <= metadata.tags.items()
