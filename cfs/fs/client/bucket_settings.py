"""Decides what clones, restores and failback do with the S3 settings of a bucket's directory.

The gateway stores the settings as extended attributes (`cfs.fs.gateway.s3.objects.settings`), but
they are not file attributes: an older or foreign value could end a protection or reopen a bucket.

    the directory                           its settings
    exists                                  stay, with the permissions that an S3 ACL has set
    comes back from a snapshot or backup    come back, closed to the public
    is a clone                              are copied without Object Lock, as its versions are
    is undeleted                            come back as they were
    is merged by failback                   change only where that protects more

A clone, and a bucket from a snapshot or backup, has its lifecycle rules disabled: they could delete
the data that was just recovered.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cfs.core.formats import UNREADABLE

PREFIX = b"trusted.s3."
ACL = PREFIX + b"acl"
"""The record of an S3 ACL. On a file it is an ordinary attribute of the object."""
_BLOCK, _LOCK, _POLICY = PREFIX + b"block", PREFIX + b"lock", PREFIX + b"policy"
_VERSIONING, _ENABLED = PREFIX + b"versioning", b'"Enabled"'
_DESCRIPTIVE = (PREFIX + b"tags", PREFIX + b"region")
_EXPIRY, _SWEPT = PREFIX + b"expiry", PREFIX + b"swept_ms"

Xattrs = Mapping[bytes, bytes]


def of(xattrs: Xattrs) -> dict[bytes, bytes]:
    """Return the bucket settings among a directory's extended attributes."""
    return {name: value for name, value in xattrs.items() if name.startswith(PREFIX)}


def without(xattrs: Xattrs) -> dict[bytes, bytes]:
    """Return a directory's extended attributes other than bucket settings."""
    return {name: value for name, value in xattrs.items() if not name.startswith(PREFIX)}


def is_public(record: bytes) -> bool:
    """Return whether the record of an S3 ACL has a grant for all users, or all with a key."""
    return b"/groups/global/" in record


def cloned(settings: Xattrs) -> dict[bytes, bytes]:
    """Return the settings for a clone of a bucket."""
    return {name: value for name, value in _paused(settings).items() if name != _LOCK}


def recreated(settings: Xattrs) -> dict[bytes, bytes]:
    """Return the settings for a deleted bucket that comes back from a snapshot or backup.

    Public access may have been revoked since then, so the public access block suspends it.
    """
    switches = {"restrict": True} if _POLICY in settings else {}
    if is_public(settings.get(ACL, b"")):
        switches["ignore_acls"] = True
    return _blocked(_paused(settings), switches)


def merged(live: Xattrs, other: Xattrs) -> dict[bytes, bytes]:
    """Return a bucket's settings after adopting those of another site that open nothing."""
    settings = _blocked(live, _switches(other))
    for name in _DESCRIPTIVE:
        settings.pop(name, None)
        if name in other:
            settings[name] = other[name]
    if _LOCK in other and settings.get(_LOCK, b"{}") == b"{}":  # it has no default retention
        settings[_LOCK] = other[_LOCK]
    if other.get(_VERSIONING) == _ENABLED:
        settings[_VERSIONING] = _ENABLED
    return settings


def differing(one: Xattrs, other: Xattrs) -> list[str]:
    """Return the names of the bucket settings in which two directories differ."""
    names = (of(one).keys() | of(other).keys()) - {_SWEPT, _BLOCK}
    changed = [name for name in names if one.get(name) != other.get(name)]
    changed += [_BLOCK] if _switches(one) != _switches(other) else []
    return sorted(name.removeprefix(PREFIX).decode(errors="replace") for name in changed)


def _paused(settings: Xattrs) -> dict[bytes, bytes]:
    """Disable the lifecycle rules."""
    try:
        rules = msgspec.json.decode(settings[_EXPIRY], type=list[dict[str, object]])
    except (KeyError, *UNREADABLE):
        return dict(settings)
    return {**settings, _EXPIRY: msgspec.json.encode([rule | {"enabled": False} for rule in rules])}


def _blocked(settings: Xattrs, switches: dict[str, bool]) -> dict[bytes, bytes]:
    """Turn on switches of the public access block."""
    present = _switches(settings)
    if switches.keys() <= present.keys():
        return dict(settings)
    return {**settings, _BLOCK: msgspec.json.encode({"configured": True} | present | switches)}


def _switches(settings: Xattrs) -> dict[str, bool]:
    try:
        switches = msgspec.json.decode(settings.get(_BLOCK, b"{}"), type=dict[str, bool])
    except UNREADABLE:
        return {}
    return {name: True for name, on in switches.items() if on}
