"""The S3 Object Lock operations: configuration, retention, legal holds and governance bypass.

Only an object's owner or root changes its lock. Bypassing governance retention also takes the
bucket's owner, root, or a policy that allows `s3:BypassGovernanceRetention`. A key that is limited
to some buckets can set and extend locks, but never lift one.
"""

from __future__ import annotations

import stat
from dataclasses import replace
from functools import partial

from cfs.core.api.meta import Attr
from cfs.core.api.protection import UNPROTECTED, Retention, RetentionMode
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.object_operations import ObjectOperations
from cfs.fs.gateway.s3.auth import actions
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.authorization import limited_key
from cfs.fs.gateway.s3.objects import locks
from cfs.fs.gateway.s3.objects.buckets import principal_of
from cfs.fs.gateway.s3.objects.locks import OFF, ON
from cfs.fs.gateway.s3.objects.settings import ENABLED, LockConfiguration, change_setting
from cfs.fs.gateway.s3.objects.tree import ObjectFile, retry_on_enoent
from cfs.fs.gateway.s3.objects.versions import Condition
from cfs.fs.gateway.s3.protocol.documents import Content, Element, Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.http.message import Response

_PERIODS_MAX = {"Days": 36_500, "Years": 100}


class LockOperations:
    """Handlers for the S3 Object Lock operations."""

    def __init__(self, buckets: BucketOperations, objects: ObjectOperations) -> None:
        self._buckets = buckets
        self._objects = objects
        self._files = objects.files

    # --- the bucket

    async def get_configuration(self, request: S3Request) -> Response:
        """Handle the S3 `GetObjectLockConfiguration` request."""
        lock = (await self._buckets.open(request)).settings.lock
        if lock is None:
            raise S3Error("ObjectLockConfigurationNotFoundError", "the bucket has no Object Lock")
        content: list[tuple[str, Content]] = [("ObjectLockEnabled", ENABLED)]
        if lock.mode:
            period: Element = ("Days", lock.days) if lock.days else ("Years", lock.years)
            content.append(("Rule", [("DefaultRetention", [("Mode", lock.mode), period])]))
        return xml("ObjectLockConfiguration", content)

    async def put_configuration(self, request: S3Request) -> Response:
        """`PutObjectLockConfiguration`: Object Lock can be enabled, but never disabled."""
        lock = read_configuration(
            parse(await self._buckets.body(request), "ObjectLockConfiguration")
        )
        locks.check_available(self._files)
        bucket = await self._buckets.open(request, writes=True)
        await change_setting(self._files, bucket, "lock", lock)
        return Response()

    # --- objects

    async def get_retention(self, request: S3Request) -> Response:
        """Handle the S3 `GetObjectRetention` request."""
        _, attr = await self._find(request, writes=False)
        retention = (attr.protection or UNPROTECTED).retention
        if retention is None:
            raise S3Error("NoSuchObjectLockConfiguration", "the object has no retention period")
        until = locks.date_of(retention)
        return xml("Retention", [("Mode", retention.mode.name), ("RetainUntilDate", until)])

    async def put_retention(self, request: S3Request) -> Response:
        """Handle S3 `PutObjectRetention`; an empty document removes the retention period."""
        document = parse(await self._buckets.body(request), "Retention")
        retention, stated = None, {}
        if document.all():
            mode, until = (document.get(name).strip() for name in ("Mode", "RetainUntilDate"))
            retention = locks.read_retention(mode, until, "MalformedXML")
            stated = {locks.MODE: mode, locks.UNTIL: until}
        locks.check_future(retention, request.time_ns)
        await retry_on_enoent(partial(self._retain, replace(request, lock=stated), retention))
        return Response()

    async def _retain(self, request: S3Request, retention: Retention | None) -> None:
        bucket, attr = await self._find(request, writes=True)
        caller, bypass = bucket.principal.caller, await self._bypasses(request)
        if retention is None:
            await self._files.retention.clear(attr.ino, bypass_governance=bypass, caller=caller)
            return
        await locks.anchor(self._objects.tree, bucket, request.key)
        await self._files.retention.set(
            attr.ino, retention=retention, bypass_governance=bypass, caller=caller
        )

    async def get_hold(self, request: S3Request) -> Response:
        """Handle the S3 `GetObjectLegalHold` request."""
        _, attr = await self._find(request, writes=False)
        held = (attr.protection or UNPROTECTED).legal_hold
        return xml("LegalHold", [("Status", ON if held else OFF)])

    async def put_hold(self, request: S3Request) -> Response:
        """Handle the S3 `PutObjectLegalHold` request."""
        status = parse(await self._buckets.body(request), "LegalHold").get("Status").strip()
        if status not in {ON, OFF}:
            raise S3Error("MalformedXML", f"Status must be {ON} or {OFF}, not {status}")
        if status == OFF and request.user is not None and request.user.grants:
            raise limited_key(request.user, "lift a legal hold")
        request = replace(request, lock={locks.HOLD: status})
        await retry_on_enoent(partial(self._hold, request, held=status == ON))
        return Response()

    async def _hold(self, request: S3Request, *, held: bool) -> None:
        bucket, attr = await self._find(request, writes=True)
        if held:
            await locks.anchor(self._objects.tree, bucket, request.key)
        await self._files.retention.set(attr.ino, legal_hold=held, caller=bucket.principal.caller)

    async def before_removal(
        self, request: S3Request, bucket: Admitted, condition: Condition | None, file: ObjectFile
    ) -> None:
        """Check that a version may be deleted, bypassing governance retention on request.

        Raises AccessDenied.
        """
        if condition is not None:
            await condition(file)
        protection = file.attr.protection
        if protection is None or not self._files.retention.is_locked(file.attr):
            return
        retention = protection.retention
        if protection.legal_hold or retention is None:
            raise S3Error("AccessDenied", "Object Lock: the version is under a legal hold")
        if retention.mode is not RetentionMode.GOVERNANCE or not await self._bypasses(request):
            raise S3Error(
                "AccessDenied",
                f"Object Lock: the version is under {retention.mode.name.lower()} retention until "
                f"{locks.date_of(retention)}",
            )
        owns = (
            request.user is not None and request.user.uid == file.attr.uid
        )  # even if it is sponsored
        caller = (principal_of(request.user) if owns else bucket.principal).caller
        await self._files.retention.clear(file.attr.ino, bypass_governance=True, caller=caller)

    async def _bypasses(self, request: S3Request) -> bool:
        """Return whether an S3 request bypasses governance retention. Raises AccessDenied."""
        if request.headers.get("x-amz-bypass-governance-retention", "").lower() != "true":
            return False
        await self._buckets.open(replace(request, action=actions.BYPASS), writes=True)
        return True

    async def _find(self, request: S3Request, *, writes: bool) -> tuple[Admitted, Attr]:
        bucket = await self._buckets.open(request, writes=writes)
        locks.check_enabled(self._files, bucket)
        file, _ = await self._objects.find(bucket, request.key, request.query.get("versionId", ""))
        if writes and not stat.S_ISREG(file.attr.mode):
            raise S3Error("InvalidRequest", "this key is a directory, which cannot be locked")
        if writes and bucket.principal.uid not in {0, file.attr.uid}:
            message = f"only the object's owner, user {file.attr.uid}, may change its lock"
            raise S3Error("AccessDenied", message)
        return bucket, file.attr


def read_configuration(document: Tree) -> LockConfiguration:
    """Parse a bucket's Object Lock configuration. Raises S3Error."""
    if document.get("ObjectLockEnabled").strip() != ENABLED:
        raise S3Error("MalformedXML", f"ObjectLockEnabled can only be {ENABLED}")
    defaults = [element for rule in document.all("Rule") for element in rule.all()]
    if not defaults:
        return LockConfiguration()
    mode = locks.read_mode(defaults[0].get("Mode").strip(), "MalformedXML")
    periods = [element for element in defaults[0].all() if element.name in _PERIODS_MAX]
    if len(periods) != 1:
        raise S3Error("MalformedXML", "a default retention has either Days or Years")
    unit, length = periods[0].name, read_decimal(periods[0].text.strip())
    if not length or length > _PERIODS_MAX[unit]:
        raise S3Error(
            "InvalidRetentionPeriod", f"{unit} must be between 1 and {_PERIODS_MAX[unit]}"
        )
    days, years = (length, 0) if unit == "Days" else (0, length)
    return LockConfiguration(mode=mode.name, days=days, years=years)
