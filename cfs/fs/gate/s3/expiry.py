"""Removes objects and uploads whose time is over by the rules of their bucket (`settings`).

Every gateway looks at all buckets now and then. Whoever finds one that nobody has swept for a day
notes that he does so now, and sweeps it; two that do it at once do no harm.
"""

from __future__ import annotations

import stat
from contextlib import suppress

import structlog
import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import CfsError, Corrupt
from cfs.fs.client.files import Files
from cfs.fs.gate.s3.access import AccessTable
from cfs.fs.gate.s3.buckets import Buckets
from cfs.fs.gate.s3.listing import Lister, Wish
from cfs.fs.gate.s3.notes import read_notes, size_of
from cfs.fs.gate.s3.settings import DAY_MS, ExpiryRule, write_setting
from cfs.fs.gate.s3.tree import Bucket, Found, Tree, Visitor
from cfs.fs.gate.s3.uploads import Uploads
from cfs.fs.gate.s3.versions import Version, Versions
from cfs.net.ports import WallClock

LOOK_S = 600.0
SWEEP_MS = DAY_MS
ROOT = Visitor(0, 0, None)

_LOG = structlog.get_logger()


class _Young(Exception):
    """The time of an object is not over."""


class Expiry:
    """Looks after the buckets of one file system."""

    def __init__(
        self, *, tree: Tree, buckets: Buckets, uploads: Uploads, versions: Versions,
        access: AccessTable,
        clock: WallClock,
    ) -> None:  # fmt: skip
        self._tree = tree
        self._files: Files = tree.files
        self._buckets = buckets
        self._uploads = uploads
        self._versions = versions
        self._access = access
        self._clock = clock

    async def run(self) -> None:
        """Sweep what is due, for ever."""
        while True:
            await trio.sleep(LOOK_S)
            try:
                await self.look()
            except CfsError as error:
                _LOG.warning("s3_expiry_failed", error=str(error))

    async def look(self) -> None:
        """Sweep every bucket that has rules and was not swept for a day. Raises the error tree."""
        now_ms = self._clock.time_ns() // 1_000_000
        for listed in await self._buckets.all(self._access.table):
            bucket = Bucket(listed.name, listed.ino, ROOT)
            try:
                settings = await self._buckets.settings(bucket.name, self._access.table)
            except Corrupt as error:
                _LOG.warning("s3_expiry_failed", bucket=bucket.name, error=str(error))
                continue
            rules = [rule for rule in settings.expiry if rule.enabled]
            if rules and now_ms - settings.swept_ms >= SWEEP_MS:
                await write_setting(self._files, bucket, "swept_ms", now_ms)
                await self._sweep(bucket, rules, now_ms)

    async def _sweep(self, bucket: Bucket, rules: list[ExpiryRule], now_ms: int) -> None:
        removed = 0
        for rule in rules:
            if rule.uploads_days:
                removed += await self._end_uploads(bucket, rule, now_ms)
            if rule.versions_days or rule.markers:
                removed += await self._forget(bucket, rule, now_ms)
            if rule.days or rule.date_ms:
                removed += await self._remove(bucket, rule, now_ms)
        await self._files.sync_names()
        _LOG.info("s3_bucket_swept", bucket=bucket.name, removed=removed)

    async def _remove(self, bucket: Bucket, rule: ExpiryRule, now_ms: int) -> int:
        if rule.date_ms > now_ms:
            return 0

        async def check(found: Found) -> None:  # it may be another than was listed
            if not await self._is_over(found.attr, rule, now_ms):
                raise _Young

        lister, wish = Lister(self._tree), Wish(prefix=rule.prefix.encode(), going_on=True)
        removed = 0
        while True:
            page = await lister.page(bucket, wish)
            for entry in page.entries:
                if not await self._is_over(entry.attr, rule, now_ms):
                    continue
                if await self._tree.look(bucket, entry.key) is not None:
                    with suppress(_Young):
                        await self._versions.remove(bucket, entry.key, check)
                        removed += 1
            if not page.last:
                return removed
            wish = wish._replace(after=page.last)

    async def _is_over(self, attr: Attr, rule: ExpiryRule, now_ms: int) -> bool:
        age_ms = now_ms - attr.mtime_ns // 1_000_000
        if (rule.days and age_ms < rule.days * DAY_MS) or not stat.S_ISREG(attr.mode):
            return False
        return await self._fits(attr, rule)

    async def _fits(self, attr: Attr, rule: ExpiryRule) -> bool:
        """Tell whether a rule is about an object or version of its size and tags."""
        size = size_of(attr)
        if size <= rule.larger > 0 or size >= rule.smaller > 0:
            return False
        if not rule.tags:
            return True
        tags = (await read_notes(self._files, attr)).tags
        return rule.tags.items() <= tags.items()

    async def _forget(self, bucket: Bucket, rule: ExpiryRule, now_ms: int) -> int:
        """Remove versions that were replaced long ago: their last change is that of their name.

        The marker of an object that is removed is no older version. It goes when it is the last.
        """

        async def check(found: Found | Version) -> None:  # one that came back is young again
            age_ms = now_ms - found.attr.ctime_ns // 1_000_000
            if age_ms < rule.versions_days * DAY_MS or not await self._fits(found.attr, rule):
                raise _Young

        forgotten = 0
        for key, directory in (await self._versions.directories(bucket)).items():
            if not key.startswith(rule.prefix.encode()):
                continue
            found = await self._tree.look(bucket, key)
            versions = await self._versions.of(key, directory, found.attr.ino if found else 0)
            if not versions:
                continue
            removed = versions[0].notes.deleted and found is None
            older = versions[1:] if removed else versions
            gone = 0
            for version in older[rule.versions_kept :] if rule.versions_days else ():
                with suppress(_Young):
                    await check(version)
                    await self._versions.remove_version(bucket, key, version.id, check)
                    gone += 1
            if rule.markers and removed and gone == len(older):
                await self._versions.remove_version(bucket, key, versions[0].id)
                gone += 1
            forgotten += gone
        return forgotten

    async def _end_uploads(self, bucket: Bucket, rule: ExpiryRule, now_ms: int) -> int:
        ended = 0
        for upload in await self._uploads.all(bucket):
            age_ms = now_ms - upload.directory.btime_ns // 1_000_000
            prefix = rule.prefix.encode()
            if upload.key.startswith(prefix) and age_ms >= rule.uploads_days * DAY_MS:
                await self._uploads.remove(bucket, upload)
                ended += 1
        return ended
