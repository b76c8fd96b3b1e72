"""S3 Object Lock: parses lock headers and applies locks to new objects.

The shards enforce locks (`cfs.core.meta.protection`). A new object is locked after it has its name
and before the request is answered: a temporary file that was locked could never be removed if the
request then failed. The gateway verifies afterwards that it locked what the request stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

from cfs.core import levels
from cfs.core.api.attr import TIME_MAX
from cfs.core.api.meta import Attr
from cfs.core.api.protection import PROTECTION_LEVEL, Retention, RetentionMode
from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects.metadata import read_metadata
from cfs.fs.gateway.s3.objects.settings import DAY_MS, BucketConfiguration, LockConfiguration
from cfs.fs.gateway.s3.objects.tree import Destination, Tree
from cfs.fs.gateway.s3.objects.versions import NULL, Versions
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_iso_date

MODE = "x-amz-object-lock-mode"
UNTIL = "x-amz-object-lock-retain-until-date"
HOLD = "x-amz-object-lock-legal-hold"
HEADERS = (MODE, UNTIL, HOLD)
ON, OFF = "ON", "OFF"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_NS_PER_MS = 1_000_000


class NewLock(NamedTuple):
    """The S3 Object Lock that a request asks for.

    The bucket's default applies without a `retention`.
    """

    retention: Retention | None
    hold: bool

    @classmethod
    def of(cls, files: Files, bucket: Admitted, headers: Mapping[str, str]) -> NewLock:
        """Parse the Object Lock headers of a request. Raises S3Error."""
        mode, until, hold = (headers.get(name, "") for name in HEADERS)
        if mode or until or hold:
            check_enabled(files, bucket)
        if bool(mode) != bool(until):
            raise S3Error("InvalidArgument", f"send both {MODE} and {UNTIL}, or neither")
        if hold not in {"", ON, OFF}:
            raise S3Error("InvalidArgument", f"{HOLD} must be {ON} or {OFF}, not {hold}")
        return cls(read_retention(mode, until, "InvalidArgument") if mode else None, hold == ON)

    def at(
        self, destination: Destination, tree: Tree, versions: Versions, bucket: Admitted, key: bytes
    ) -> Destination:
        """Arrange for a new object to get its S3 Object Lock when stored, if it needs one."""
        return destination._replace(finish=partial(self._lock, tree, versions, bucket, key))

    async def _lock(
        self,
        tree: Tree,
        versions: Versions,
        bucket: Admitted,
        key: bytes,
        stored: Attr,
        settings: BucketConfiguration | None,
    ) -> None:
        default = (settings or bucket.settings).lock
        if default is None or not (self.retention or self.hold or default.mode):
            return
        files = tree.files
        retention = self.retention
        if retention is None and default.mode:  # the period counts from the upload's end
            until_ms = versions.clock.time_ns() // _NS_PER_MS + period_days(default) * DAY_MS
            retention = Retention(RetentionMode[default.mode], until_ms * _NS_PER_MS)
        await anchor(tree, bucket, key)
        attr = await files.retention.set(
            stored.ino, retention=retention, legal_hold=self.hold or None
        )
        try:
            file = await versions.locate(bucket, key, (await read_metadata(files, attr)).id or NULL)
        except S3Error:
            file = None
        if file is None or (file.attr.ino, attr.data_version) != (attr.ino, stored.data_version):
            raise S3Error(
                "ServiceUnavailable", "the object was changed before it was locked; store it again"
            )


async def anchor(tree: Tree, bucket: Admitted, key: bytes) -> None:
    """Keep mounts from moving an object out of its bucket by renaming a directory above it."""
    await tree.files.retention.anchor((await tree.route(bucket, key)).guard.ino, ROOT_INO)


def check_available(files: Files) -> None:
    """Raise NotImplemented unless the cluster's feature level has Object Lock."""
    try:
        levels.require(PROTECTION_LEVEL, files.client.router.level(), "Object Lock")
    except Refused as error:
        raise S3Error("NotImplemented", str(error)) from None


def check_enabled(files: Files, bucket: Admitted) -> None:
    """Refuse a bucket without Object Lock. Raises NotImplemented, InvalidRequest."""
    check_available(files)
    if bucket.settings.lock is None:
        raise S3Error(
            "InvalidRequest",
            f"bucket {bucket.name} has no Object Lock; enable it with PutObjectLockConfiguration",
        )


def check_future(retention: Retention | None, now_ns: int) -> None:
    """Refuse a retain-until date that is not in the future. Raises InvalidArgument."""
    if retention is not None and retention.until_ns <= now_ns:
        raise S3Error("InvalidArgument", "the retain-until date must be in the future")


def read_retention(mode: str, until: str, code: str) -> Retention:
    """Parse a retention mode and an ISO 8601 date, to the millisecond.

    Raises S3Error with `code`.
    """
    date = read_iso_date(until)
    if date is None:
        raise S3Error(code, f"{until} is not a date like 2030-01-01T00:00:00Z")
    until_ms = (date - _EPOCH) // _MILLISECOND
    if not 0 < until_ms * _NS_PER_MS <= TIME_MAX:
        raise S3Error("InvalidArgument", "a retention period must end between 1970 and 2262")
    return Retention(read_mode(mode, code), until_ms * _NS_PER_MS)


def read_mode(mode: str, code: str) -> RetentionMode:
    """Parse an S3 Object Lock retention mode: GOVERNANCE or COMPLIANCE.

    Raises S3Error with `code`.
    """
    if mode not in RetentionMode.__members__:
        raise S3Error(code, f"the retention mode must be GOVERNANCE or COMPLIANCE, not {mode}")
    return RetentionMode[mode]


def period_days(default: LockConfiguration) -> int:
    """Return the length of a default retention period; no leap day makes it end early."""
    return default.days + default.years * 365 + -(-default.years // 4)


def date_of(retention: Retention) -> str:
    """Return the end of a retention period as S3 writes it."""
    date = _EPOCH + retention.until_ns // _NS_PER_MS * _MILLISECOND
    return date.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def lock_headers(attr: Attr) -> dict[str, str]:
    """Return the headers that describe an S3 object's lock."""
    protection = attr.protection
    if protection is None:
        return {}
    headers = {HOLD: ON} if protection.legal_hold else {}
    if protection.retention is not None:
        headers |= {MODE: protection.retention.mode.name, UNTIL: date_of(protection.retention)}
    return headers
