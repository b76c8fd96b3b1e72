"""The condition keys of bucket policies, and the value that each has in a request.

Some keys describe the object that a request stores or locks. They are judged once, at the step that
states them, and are `DEFERRED` at the others: the parts and the completion of an upload follow
`CreateMultipartUpload`, and a retention period is known only when its document has been read.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable
from datetime import UTC, datetime
from urllib.parse import unquote

from cfs.fs.gateway.s3.api.members import APPLIED
from cfs.fs.gateway.s3.auth.policy_variables import USER
from cfs.fs.gateway.s3.protocol.query_headers import as_text
from cfs.fs.gateway.s3.protocol.request import S3Request
from cfs.fs.gateway.s3.protocol.scalars import read_iso_date


class Deferred(enum.Enum):
    """The value of a condition key that another step of the operation decides."""

    DEFERRED = enum.auto()


Values = Callable[[str], str | Deferred | None]
"""Callback that returns an S3 request's value for a condition key, or None if absent."""

UNTIL, REMAINING_DAYS = (
    "s3:object-lock-retain-until-date",
    "s3:object-lock-remaining-retention-days",
)
NOW, EPOCH = "aws:currenttime", "aws:epochtime"
_LOCKS = {"s3:object-lock-mode", "s3:object-lock-legal-hold", UNTIL, REMAINING_DAYS}
SINCE_LEVEL_6 = {*_LOCKS, NOW, EPOCH}
"""The keys that earlier releases cannot evaluate, so that they would deny every request."""
BY_OPERATOR = {
    "bool": ("aws:securetransport",),
    "ipaddress": ("aws:sourceip",),
    "numeric": ("s3:max-keys", REMAINING_DAYS, EPOCH),
    "date": (UNTIL, NOW, EPOCH),
}
"""The keys that each kind of operator compares, except for strings."""

_HEADERS = {"aws:referer": "referer", "aws:useragent": "user-agent"}
_QUERY = {
    "s3:prefix": "prefix",
    "s3:delimiter": "delimiter",
    "s3:max-keys": "max-keys",
    "s3:versionid": "versionId",
}
_OTHERS = {"aws:securetransport", "aws:sourceip", USER, *SINCE_LEVEL_6}
_OF_REQUEST = re.compile(r"s3:x-amz-(content-sha256|copy-source|metadata-directive)")
_OF_OBJECT = re.compile(r"s3:x-amz-(acl|grant-[a-z-]+|server-side-encryption|storage-class)")
_CONTINUE_UPLOAD = {"UploadPart", "UploadPartCopy", "CompleteMultipartUpload"}
_LOCK_BY_DOCUMENT = {"PutObjectRetention", "PutObjectLegalHold"}
_DAY_S = 86_400


def is_known(name: str) -> bool:
    """Return whether a lower-case condition key can be evaluated."""
    sent = _OF_REQUEST.fullmatch(name) or _OF_OBJECT.fullmatch(name)
    return bool(sent) or name in _HEADERS or name in _QUERY or name in _OTHERS


def value_of(request: S3Request, name: str) -> str | Deferred | None:
    """Return an S3 request's value for a lower-case policy condition key."""
    if request.operation in _CONTINUE_UPLOAD and (name in _LOCKS or _OF_OBJECT.fullmatch(name)):
        return Deferred.DEFERRED
    if name in _LOCKS:
        return _lock_value(request, name)
    if name == "s3:versionid":
        return request.query.get("versionId") or None
    if name in _QUERY:  # a parameter that the operation does not apply must not meet a condition
        applied = _QUERY[name] in APPLIED[request.operation]
        return request.query.get(_QUERY[name]) if applied else None
    if name in _OTHERS:
        return _circumstance(request, name)
    value = request.headers.get(_HEADERS.get(name, name.removeprefix("s3:")))
    if value is not None and name == "s3:x-amz-copy-source":
        return unquote(as_text(value)).removeprefix("/")
    return value


def _circumstance(request: S3Request, name: str) -> str | None:
    if name == "aws:securetransport":
        return str(request.http.secure).lower()
    if name == "aws:sourceip":
        return request.http.peer
    if name == USER:
        return None if request.user is None else request.user.user
    now_s = request.time_ns // 10**9
    return str(now_s) if name == EPOCH else f"{datetime.fromtimestamp(now_s, UTC):%FT%TZ}"


def _lock_value(request: S3Request, name: str) -> str | Deferred | None:
    headers = request.lock if request.operation in _LOCK_BY_DOCUMENT else request.headers
    if headers is None:
        return Deferred.DEFERRED
    if name != REMAINING_DAYS:
        return headers.get(name.replace("s3:", "x-amz-")) or None
    until = read_iso_date(headers.get(UNTIL.replace("s3:", "x-amz-"), ""))
    if until is None:  # removing a retention period leaves none of it
        return "0" if request.operation == "PutObjectRetention" else None
    return str(max(0, -int((request.time_ns / 1e9 - until.timestamp()) // _DAY_S)))
