"""Chooses the buckets that `ListBuckets` shows to a key.

As in MinIO, a key whose policies lack `s3:ListAllMyBuckets` still sees the buckets that they let it
list or locate. A Deny of that action, or a session policy without it, refuses the request.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from cfs.core.api.s3 import Key
from cfs.core.errors import Corrupt
from cfs.core.meta.access import READ, SEARCH, permits
from cfs.fs.gateway.s3.auth import actions, added_rules, evaluation, policy
from cfs.fs.gateway.s3.auth.authorization import Authorization
from cfs.fs.gateway.s3.auth.condition_keys import Values
from cfs.fs.gateway.s3.auth.evaluation import AccessRequest, NotAllowed
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.auth.sessions import TemporaryKey
from cfs.fs.gateway.s3.auth.users import names_of
from cfs.fs.gateway.s3.objects.buckets import Buckets, Listed, principal_of
from cfs.fs.gateway.s3.protocol.errors import S3Error

_TOP = {"s3:prefix": "", "s3:delimiter": "/"}
"""The condition values of a listing of a bucket's top level."""


class VisibleBuckets:
    """Lists the buckets of one file system for their users."""

    def __init__(self, buckets: Buckets, authorization: Authorization) -> None:
        self._buckets = buckets
        self._authorization = authorization

    async def of(self, key: Key, access: Namespace, values: Values) -> list[Listed]:
        """Return the buckets that a key sees, by name. Raises AccessDenied."""
        try:
            evaluation.require("*", access, AccessRequest(key, b"", actions.LIST_BUCKETS, values))
        except NotAllowed:
            if isinstance(key, TemporaryKey) and key.session.policies:
                raise
            reached = await self._reached(key, access)
            if some := [one for one in reached if await self._lists(key, access, one.name, values)]:
                return some
            raise
        return await self._reached(key, access)

    async def is_opened(self, key: Key, access: Namespace, name: str, action: str) -> bool:
        """Return whether an S3 user's policies can open a bucket, or its own allows the action."""
        with suppress(Corrupt, S3Error):  # one damaged bucket must not fail the list of all
            if key.s3_user:
                bucket = await self._authorization.find(name, access, key)
                if bucket.is_open_to(access.holder_of(key).user):
                    return True
        return await self._is_named(key, access, action, name)

    async def _reached(self, key: Key, access: Namespace) -> list[Listed]:
        """Return the buckets that a key could list if its own policies allowed everything."""
        if key.s3_user:
            caller, owner = principal_of(key).caller, access.holder_of(key).user.owner
            assert caller is not None
            return [
                one
                for one in await self._buckets.all(access, set(key.grants))
                if (
                    (owner is None or one.attr.uid == key.uid)
                    and permits(one.attr, caller, READ | SEARCH)
                )
                or await self.is_opened(key, access, one.name, "ListBucket")
            ]
        found: dict[str, Listed] = {}
        for identity in added_rules.each_identity(key):
            is_shared = partial(self._is_named, identity, access, "ListBucket")
            found |= {b.name: b for b in await self._buckets.open_to(identity, access, is_shared)}
        return [found[name] for name in sorted(found)]

    async def _lists(self, key: Key, access: Namespace, name: str, values: Values) -> bool:
        """Return whether the policies let a key list or locate a bucket."""
        for action in ("ListBucket", "GetBucketLocation"):
            intent = AccessRequest(key, b"", action, lambda n: _TOP[n] if n in _TOP else values(n))
            with suppress(S3Error):
                allowed = evaluation.of_identity(name, access, intent)
                if allowed or not key.s3_user or await self._is_named(key, access, action, name):
                    return True
        return False

    async def _is_named(self, key: Key, access: Namespace, action: str, name: str) -> bool:
        """Return whether a bucket's policy names a key's user for an action."""
        if access.unreviewed:
            return False
        with suppress(Corrupt):
            text = policy.for_users(await self._buckets.settings(name, access))
            return bool(text) and policy.grants_by_name(text, name, action, names_of(key, access))
        return False
