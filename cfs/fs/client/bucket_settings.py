"""Decides what clones, restores and failback do with the S3 settings of a bucket's directory.

The gateway stores the settings as extended attributes (`cfs.fs.gateway.s3.objects.settings`), but
they are not file attributes: an older or foreign value could end a protection or reopen a bucket.

    the directory                           its settings
    exists                                  stay, with the permissions that an S3 ACL has set
    comes back from a snapshot or backup    come back, closed to the public
    is a clone                              are copied without Object Lock, as its versions are
    is undeleted                            come back as they were
    is merged by failback                   change only where that protects more, except that a
                                            policy which only the old primary changed is adopted

A clone, and a bucket from a snapshot or backup, has its lifecycle rules disabled: they could delete
the data that was just recovered.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from cfs.core.formats import UNREADABLE

PREFIX = b"trusted.s3."
ACL = PREFIX + b"acl"
"""The record of an S3 ACL. On a file it is an ordinary attribute of the object."""
_BLOCK, _LOCK, _POLICY = PREFIX + b"block", PREFIX + b"lock", PREFIX + b"policy"
_AUTHOR = PREFIX + b"author"
_POLICY_BYTES_MAX = 64 << 10
"""The most that an extended attribute can hold."""
_INVALID = {_POLICY: b'"{}"'}
"""A policy with which the gateway refuses every request, except its replacement."""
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


def withdrawn(live: Xattrs, common: Xattrs, other: Xattrs, *, adopt: bool) -> dict[bytes, bytes]:
    """Return a directory's attributes without the S3 rights that another site has withdrawn.

    With `adopt`, a policy that only the other site has changed since `common` becomes that site's.
    """
    switches = dict.fromkeys(sorted(_switches(other).keys() - _switches(common).keys()), True)
    if [is_public(each.get(ACL, b"")) for each in (live, common, other)] == [True, True, False]:
        switches["ignore_acls"] = True
    ours, before, theirs = (
        {name: each[name] for name in (_POLICY, _AUTHOR) if name in each}
        for each in (live, common, other)
    )
    if theirs not in (before, ours):
        try:
            ours = theirs if adopt and ours == before else _narrowed(ours, before, theirs)
        except (KeyError, *UNREADABLE):
            ours = _INVALID
    rest = {name: value for name, value in live.items() if name not in {_POLICY, _AUTHOR}}
    return _blocked(rest | ours, switches)


def differing(one: Xattrs, other: Xattrs) -> list[str]:
    """Return the names of the bucket settings in which two directories differ."""
    names = (of(one).keys() | of(other).keys()) - {_SWEPT, _BLOCK}
    changed = [name for name in names if one.get(name) != other.get(name)]
    changed += [_BLOCK] if _switches(one) != _switches(other) else []
    return sorted(name.removeprefix(PREFIX).decode(errors="replace") for name in changed)


def _narrowed(ours: Xattrs, before: Xattrs, theirs: Xattrs) -> dict[bytes, bytes]:
    """Add their new denials to our policy. If they ended an Allow, keep only the common ones."""
    mine, old, new = map(_statements, (ours, before, theirs))
    has_ended = any(one.get("Effect") != "Deny" and one not in new for one in old)
    kept = [one for one in mine if one.get("Effect") == "Deny" or one in new or not has_ended]
    denials = [one for one in new if one.get("Effect") == "Deny" and one not in (*old, *kept)]
    for settings, statements in ((ours, mine), (theirs, new), ({}, [])):
        if statements == kept + denials:
            return dict(settings)
    text = msgspec.json.encode({"Version": "2012-10-17", "Statement": kept + denials})
    narrowed = {_POLICY: msgspec.json.encode(text.decode())}
    if _AUTHOR in ours:  # its record is tied to the text
        author = msgspec.json.decode(ours[_AUTHOR], type=dict[str, Any])
        if denials:
            author.pop("anonymous_only", None)
        author["sha256"] = hashlib.sha256(text).hexdigest()
        narrowed[_AUTHOR] = msgspec.json.encode(author)
    return narrowed if len(narrowed[_POLICY]) <= _POLICY_BYTES_MAX else _INVALID


def _statements(settings: Xattrs) -> list[dict[str, Any]]:
    text = msgspec.json.decode(settings.get(_POLICY, b'""'), type=str)
    found = msgspec.json.decode(text, type=dict[str, Any])["Statement"] if text else []
    return msgspec.convert(found if isinstance(found, list) else [found], list[dict[str, Any]])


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
