"""Adds up the rights of the sign-on rules from which a session came.

Rules that give the same uid merge: a request has the groups of all those that cover its bucket.
A request can run as only one uid, so `authorization` chooses among different ones.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cfs.core.api.s3 import READ, WRITE, Key
from cfs.fs.gateway.s3.auth.sessions import Given, TemporaryKey


def has_several(key: Key | None) -> bool:
    """Return whether a key came from more than one rule."""
    return isinstance(key, TemporaryKey) and len(key.given) > 1


def each_identity(key: Key) -> list[Key]:
    """Return a key once for each of its rules, with only that rule's rights."""
    if not (isinstance(key, TemporaryKey) and has_several(key)):
        return [key]
    return [_merged(key, [given], given.rule.grants) for given in key.given]


def identities_in(key: Key, bucket: str, *, writes: bool) -> list[Key]:
    """Return a key once for each uid as which its rules let it use a bucket, in their order."""
    by_uid: dict[int, list[Given]] = {}
    if not isinstance(key, TemporaryKey):
        return []
    for given in key.given:
        if _permission(given, bucket) in ({WRITE} if writes else {READ, WRITE}):
            by_uid.setdefault(given.account.uid, []).append(given)
    return [_merged(key, rules, _grants(rules, bucket)) for rules in by_uid.values()]


def _permission(given: Given, bucket: str) -> str:
    return given.rule.grants.get(bucket, "") if given.rule.grants else WRITE


def _grants(rules: Sequence[Given], bucket: str) -> dict[str, str]:
    if not all(given.rule.grants for given in rules):
        return {}
    return {bucket: WRITE if any(_permission(one, bucket) == WRITE for one in rules) else READ}


def _merged(key: TemporaryKey, rules: Sequence[Given], grants: dict[str, str]) -> TemporaryKey:
    first, *others = rules
    added = {gid for one in others for gid in (one.account.gid, *one.account.added_groups)}
    account = replace(first.account, added_groups=(*first.account.added_groups, *sorted(added)))
    identity = Given(replace(first.rule, grants=grants), account).identity()
    fields = {name: getattr(identity, name) for name in ("access", "user", "uid", "gid", "groups")}
    return replace(key, **fields, grants=grants, account=account)
