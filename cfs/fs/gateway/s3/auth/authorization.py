"""Decides whether a request may access a bucket, and with whose credentials it runs.

1. The limits of the access key and the verdict of all policies (`evaluation`) apply first.
2. An Allow in the policies of an S3 user lends the credentials of the bucket's owner, if the
   bucket's access is managed through S3 (`Admitted.is_open_to`).
3. Otherwise a request runs with its caller's credentials wherever those suffice. An S3 user, and
   `nobody` for an anonymous request, need a policy, an ACL or `--public` that allows it.
4. An Allow of the bucket's policy that names the caller lends the credentials of its author, so it
   grants at most the author's own access. A policy without a recorded author lends nothing.
5. An Allow for everybody, `--public` and ACL grants lend the credentials of the author or of the
   bucket's owner, within the limits of `guests`.

The file system then checks every step against the chosen credentials.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from cfs.core.api import s3
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta.access import READ, SEARCH, WRITE, may_enter, permits
from cfs.fs.gateway.s3.auth import actions, added_rules, evaluation, grants, guests, policy
from cfs.fs.gateway.s3.auth.admitted import ABSENT, Admitted
from cfs.fs.gateway.s3.auth.evaluation import AccessRequest, Permission
from cfs.fs.gateway.s3.auth.grants import Grants
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.auth.policy import Verdict
from cfs.fs.gateway.s3.auth.publication import is_published
from cfs.fs.gateway.s3.auth.users import key_of_user, uid_of
from cfs.fs.gateway.s3.objects.buckets import Buckets, principal_of, replaced
from cfs.fs.gateway.s3.objects.settings import read_settings
from cfs.fs.gateway.s3.objects.tree import (
    GATEWAY,
    ObjectFile,
    Principal,
    Trail,
    Tree,
    retry_on_enoent,
)
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.request import key_of

_ON_OBJECT = actions.READS | actions.TAGGINGS | actions.OWNED
_PUBLISHED = {
    "GetObject",
    "GetObjectAttributes",
    "GetObjectTagging",
    "ListBucket",
    "GetBucketLocation",
}
"""The S3 actions that a public bucket allows: reading and listing current objects."""
_PERMISSIONS = {
    "GetObject": grants.READ,
    "GetObjectAttributes": grants.READ,
    "GetObjectAcl": grants.READ_ACP,
    "PutObjectAcl": grants.WRITE_ACP,
    "GetBucketAcl": grants.READ_ACP,
    "PutBucketAcl": grants.WRITE_ACP,
    **dict.fromkeys(actions.LISTINGS, grants.READ),
    **dict.fromkeys(actions.WRITES, grants.WRITE),
}
"""The S3 ACL permission that allows each policy action."""

Refresh = Callable[[s3.Key], Awaitable[s3.Key]]
"""Returns an access key with its user's current groups."""


class Authorization:
    """Authorizes S3 requests to the buckets of one file system."""

    def __init__(self, buckets: Buckets, tree: Tree, versions: Versions, refresh: Refresh) -> None:
        self.files = tree.files
        self.tree = tree
        self.versions = versions
        self.refresh = refresh
        self._buckets = buckets

    async def open(self, name: str, access: Namespace, intent: AccessRequest) -> Admitted:
        """Authorize an S3 request to a bucket. Raises NoSuchBucket, AccessDenied.

        Outside the default volume, an anonymous request cannot tell a closed bucket from none.
        """
        if intent.user is not None or not access.volume:
            return await self._open(name, access, intent)
        try:
            if intent.action:  # otherwise the answer would show that the bucket exists
                return await self._open(name, access, intent)
        except (S3Error, FsError) as error:
            if translated(error).name not in {"AccessDenied", "NoSuchBucket"}:
                raise
        raise S3Error("AccessDenied", f"bucket {name} is not public; sign the request")

    async def choose(self, name: str, access: Namespace, intent: AccessRequest) -> s3.Key | None:
        """Return a request's key, with the user that its sign-on rules give for the bucket.

        Of several users, this is the first that may make the request.
        """
        key = intent.user
        if key is None or not added_rules.has_several(key):
            return key
        candidates = added_rules.identities_in(key, name, writes=intent.writes)
        undecided = []
        for candidate in candidates if len(candidates) > 1 else ():
            with suppress(S3Error, FsError):  # the request itself meets the error again
                bucket = await self._open(name, access, intent._replace(user=candidate))
                if await self._is_certain(bucket, intent):
                    return candidate
                undecided.append(candidate)
        return next(iter((*undecided, *candidates)), key)

    async def find(self, name: str, access: Namespace, user: s3.Key | None) -> Admitted:
        """Return a bucket with a user's own credentials, before any check. Raises NoSuchBucket."""
        directory = await self._buckets.open(name, access, GATEWAY)
        attr = await self.files.getattr(directory.ino)
        settings = await read_settings(self.files, directory.ino)
        private = grants.XATTR in await self.files.listxattr(directory.ino)
        is_managed = bool(settings.ownership)
        if private and not is_managed and user is not None and user.s3_user:
            is_managed = await grants.recorded(self.files, attr) is not None
        return Admitted(
            name,
            directory.ino,
            principal_of(user),
            trail=Trail(),
            attr=attr,
            settings=settings,
            private=private,
            is_managed=is_managed,
            legacy=not (access.private or private or settings.ownership),
        )

    async def owner_of(self, attr: Attr, access: Namespace) -> Principal:
        """Return the credentials of a bucket's owner, with the groups that a key of theirs has."""
        key = key_of_user(attr.uid, access)
        if key is not None:
            return principal_of(await self.refresh(key))
        return Principal(attr.uid, attr.gid, Caller(attr.uid, attr.gid) if attr.uid else None)

    async def _is_certain(self, bucket: Admitted, intent: AccessRequest) -> bool:
        """Return whether the file system will allow an admitted request. Raises EACCES."""
        prefix = intent.values("s3:prefix") if intent.action in actions.LISTINGS else None
        if not isinstance(prefix, str) or "/" not in prefix:
            return not bucket.undecided
        route = await self.tree.route(bucket, key_of(prefix.rpartition("/")[0] + "/"))
        caller = bucket.principal.caller
        return caller is None or permits(route.guard, caller, READ | SEARCH)

    async def _open(self, name: str, access: Namespace, intent: AccessRequest) -> Admitted:
        allowed = evaluation.of_identity(name, access, intent) if intent.action else set()
        _check_grants(name, intent)
        bucket = await self.find(name, access, intent.user)
        expected = intent.expected_owner
        if expected is not None and uid_of(expected, access) != bucket.attr.uid:
            raise S3Error("AccessDenied", f"bucket {name} does not belong to the expected owner")
        if not intent.action:
            return bucket
        if allowed and intent.user and bucket.is_closed_to(access.holder_of(intent.user).user):
            allowed = set()
        if access.unreviewed and bucket.is_managed:  # it may lack a later Deny, or be a namesake
            allowed = set()
        permission = evaluation.of_bucket(name, bucket.settings, access, intent, allowed)
        admitted = await self._admit(bucket, access, intent, permission)
        if any(definition.path and definition.name == name for definition in access.buckets):
            # Only a named user passes the directories above the bucket on another's behalf.
            named = admitted.delegated or permission.by_bucket is Verdict.NAMED
            principal = (admitted if named else bucket).principal
            if (await self._buckets.open(name, access, principal)).ino != bucket.ino:
                raise replaced(name)
        elif not admitted.delegated:
            may_enter(await self.files.getattr(access.root), bucket.principal.caller)
        return admitted

    async def _admit(
        self, bucket: Admitted, access: Namespace, intent: AccessRequest, permission: Permission
    ) -> Admitted:
        key, caller = intent.user, bucket.principal.caller
        if key and permission.by_user and bucket.is_open_to(access.holder_of(key).user):
            owner = await self.owner_of(bucket.attr, access)
            return replace(bucket, principal=owner, delegated=True)
        is_owner = _is_trusted(key, permission) and bucket.principal.uid == bucket.attr.uid
        if caller is None or (is_owner and permission.by_bucket is not Verdict.NAMED):
            return bucket
        decision = _Decision(self, bucket, access, intent, caller, permission)
        return await retry_on_enoent(decision.make)


class _Decision:
    """Decides which user an S3 request runs as if its sender is not root or the bucket owner."""

    def __init__(
        self,
        authorization: Authorization,
        bucket: Admitted,
        access: Namespace,
        intent: AccessRequest,
        caller: Caller,
        permission: Permission,
    ) -> None:
        self._authorization = authorization
        self._files = authorization.files
        self._tree = authorization.tree
        self._bucket = bucket
        self._access = access
        self._intent = intent
        self._caller = caller
        self._verdict = permission.by_bucket
        self._is_trusted = _is_trusted(intent.user, permission)
        self._uid = None if intent.user is None else intent.user.uid

    async def make(self) -> Admitted:
        """Authorize an S3 request; return its bucket and the credentials that it runs with.

        Raises AccessDenied.
        """
        bucket, intent = self._bucket, self._intent
        published = await self._is_published()
        may_try = self._is_trusted or published or self._verdict is Verdict.EVERYBODY
        # A grantee writes as the owner, so that the directories made for keys are the owner's.
        if intent.action in actions.WRITES and (granted := await self._by_acl()):
            return granted
        if may_try and await self._suffices():
            return bucket
        if sponsored := await self._sponsored(published=published):
            return sponsored
        if may_try and await self._file_system_decides():
            return replace(bucket, undecided=True)
        if intent.user is None:
            message = f"bucket {bucket.name} is not public; sign the request"
        elif not self._is_trusted:
            resource, needed = policy.resource_of(bucket.name, intent.key), sorted(intent.needed)
            message = evaluation.unpermitted(intent.user, " and ".join(needed), resource)
            if bucket.is_closed_to(user := self._access.holder_of(intent.user).user):
                message += f" (its own apply only in the private buckets of uid {user.owner})"
        else:
            message = f"user {intent.user.user} may not {intent.action} in bucket {bucket.name}"
            if intent.user.s3_user:
                message += f": a policy allows it, but not the file permissions of uid {self._uid}"
        if self._access.unreviewed and (bucket.settings.policy or bucket.is_managed):
            message += "; after a recovery, the bucket waits for cfs admin review"
        raise S3Error("AccessDenied", message)

    async def _sponsored(self, *, published: bool) -> Admitted | None:
        author = await self._author()
        if author is not None and self._verdict is Verdict.NAMED:
            return replace(self._bucket, principal=author, by_policy=True)
        if author is not None and (guest := await self._as_guest(author)):
            return replace(guest, by_policy=True)
        if published and (guest := await self._as_guest(await self._owner())):
            return guest
        return await self._by_acl()

    # --- the caller's own access

    async def _suffices(self) -> bool:
        """Return whether the caller's own credentials allow the S3 request."""
        bucket, action = self._bucket, self._intent.action
        try:
            if action in actions.WRITES:
                await self._check_writable()
                return not await self._is_ignored(bucket.attr)
            if action in _ON_OBJECT:
                file = await self._lookup(bucket)
                return file is None or await self._suffices_for(file.attr)
        except FsError as error:
            if error.errno not in {errno.EACCES, errno.EPERM}:
                raise
            return False
        if action in actions.LISTINGS:
            readable = permits(bucket.attr, self._caller, READ | SEARCH)
            return readable and not await self._is_ignored(bucket.attr)
        return self._uid == bucket.attr.uid

    async def _suffices_for(self, attr: Attr) -> bool:
        action = self._intent.action
        if self._uid == attr.uid:
            return True
        if action in actions.OWNED or await self._is_ignored(attr):
            return False
        if action == "GetObjectAcl":
            return await grants.recorded(self._files, attr) is None
        return permits(attr, self._caller, WRITE if action in actions.TAGGINGS else READ)

    async def _check_writable(self) -> None:
        await self._tree.check_writable(self._bucket, self._intent.key or b"key")
        file = await self._lookup(self._bucket) if self._intent.key else None
        if file is not None:
            await self._tree.check_removable(self._bucket, self._intent.key, file)

    async def _file_system_decides(self) -> bool:
        """Return whether POSIX permission checks alone can authorize an S3 request."""
        bucket, action = self._bucket, self._intent.action
        if action in _ON_OBJECT or not permits(bucket.attr, self._caller, SEARCH):
            return False
        if action in actions.LISTINGS or action in actions.WRITES:
            return not await self._is_ignored(bucket.attr)
        return not bucket.private and action != actions.BYPASS

    async def _is_ignored(self, attr: Attr) -> bool:
        """Return whether access to a file rests on a public S3 ACL that the bucket ignores."""
        if self._bucket.has_acls and not self._bucket.settings.block.ignore_acls:
            return False
        public = grants.is_public(await grants.recorded(self._files, attr) or ())
        return public and self._uid != attr.uid and not await self._is_granted(attr)

    # --- borrowed access

    async def _as_guest(self, sponsor: Principal) -> Admitted | None:
        """Authorize the request through a public policy or the bucket's public flag.

        None if not allowed.
        """
        intent = self._intent
        bucket = replace(self._bucket, principal=sponsor, guest=self._caller)
        want = READ | SEARCH if intent.action in actions.LISTINGS else SEARCH
        if not await self._is_open(bucket.attr, want):
            return None
        if intent.action in {"ListBucket", "GetBucketLocation"}:
            return bucket
        if intent.action in actions.WRITES:
            is_open = await guests.may_pass(self._tree, bucket, intent.key, writes=True)
            return bucket if is_open else None
        if intent.action not in actions.READS | actions.TAGGINGS:
            return None
        if not await guests.may_pass(self._tree, bucket, intent.key):
            return None
        file = await self._lookup(bucket)
        if file is None:
            return replace(bucket, only=ABSENT)
        is_open = await self._is_open(file.attr, READ)
        return replace(bucket, only=file.attr.ino) if is_open else None

    async def _is_open(self, attr: Attr, want: int) -> bool:
        """Return whether a file's POSIX permissions leave it accessible to public S3 requests.

        True if POSIX permissions allow the access, or if the permissions were set by an S3 ACL.
        """
        if permits(attr, self._caller, want):
            return True
        return await grants.recorded(self._files, attr) is not None

    async def _by_acl(self) -> Admitted | None:
        """Authorize the request through the bucket or object ACL; None if not allowed."""
        intent = self._intent
        if not self._bucket.has_acls or intent.action not in _PERMISSIONS:
            return None
        if intent.action in _ON_OBJECT:
            return await self._by_object_acl()
        locks = {"PutObjectRetention", "PutObjectLegalHold"}.intersection(intent.implied)
        if locks or not await self._is_granted(self._bucket.attr):
            return None
        if intent.action in actions.LISTINGS:
            return self._bucket
        bucket = replace(self._bucket, principal=await self._owner(), guest=self._caller)
        if intent.action in actions.WRITES and (
            intent.version or not await guests.may_pass(self._tree, bucket, intent.key, writes=True)
        ):
            return None
        return bucket

    async def _by_object_acl(self) -> Admitted | None:
        bucket = replace(self._bucket, principal=await self._owner(), guest=self._caller)
        if not await self._is_open(bucket.attr, SEARCH):
            return None
        if not await guests.may_pass(self._tree, bucket, self._intent.key):
            return None
        file = await self._lookup(bucket)
        if file is None:  # only a caller who may list the bucket learns that a key is missing
            lists = grants.allows(await self._grants(bucket.attr), self._uid, grants.READ)
            return replace(bucket, only=ABSENT) if lists else None
        if not await self._is_granted(file.attr):
            return None
        return replace(bucket, only=file.attr.ino)

    async def _is_granted(self, attr: Attr) -> bool:
        permission = _PERMISSIONS.get(self._intent.action, grants.FULL)
        return grants.allows(await self._grants(attr), self._uid, permission)

    async def _grants(self, attr: Attr) -> Grants:
        """Return an inode's recorded S3 grants, except those that the bucket ignores."""
        recorded = await grants.recorded(self._files, attr) if self._bucket.has_acls else None
        ignored = grants.GROUPS if self._bucket.settings.block.ignore_acls else ()
        return tuple(grant for grant in recorded or () if grant.grantee not in ignored)

    async def _is_published(self) -> bool:
        bucket, intent = self._bucket, self._intent
        if intent.action not in _PUBLISHED or intent.version or bucket.settings.block.restrict:
            return False
        return await is_published(self._files, self._access, bucket.name, bucket.ino)

    async def _author(self) -> Principal | None:
        """Return the author of a bucket policy that allows the request.

        The author must still have an access key, unless an S3 user has acted for the owner.
        """
        if self._verdict is Verdict.SILENT:
            return None
        if policy.is_for_owner(self._bucket.settings, self._bucket.attr.uid):
            return await self._owner()
        uid = policy.author_of(self._bucket.settings)
        key = None if uid is None else key_of_user(uid, self._access)
        return None if key is None else principal_of(await self._authorization.refresh(key))

    async def _owner(self) -> Principal:
        return await self._authorization.owner_of(self._bucket.attr, self._access)

    async def _lookup(self, bucket: Admitted) -> ObjectFile | None:
        intent = self._intent
        if not intent.version:
            return await self._tree.lookup(bucket, intent.key)
        try:
            return await self._authorization.versions.locate(bucket, intent.key, intent.version)
        except S3Error as error:
            if error.name != "NoSuchVersion":
                raise
            return None


def _is_trusted(key: s3.Key | None, permission: Permission) -> bool:
    """Return whether a request may do all that its caller's file permissions allow."""
    if key is None:
        return False
    return not key.s3_user or permission.by_user or permission.by_bucket is Verdict.NAMED


def _check_grants(name: str, intent: AccessRequest) -> None:
    """Enforce an access key's bucket restrictions. Raises AccessDenied."""
    key = intent.user
    if key is None or not key.grants:
        return
    granted = key.grants.get(name)
    if granted is None or (intent.writes and granted != s3.WRITE):
        operation = "write to" if intent.writes else "read"
        raise S3Error("AccessDenied", f"key {key.access} may not {operation} bucket {name}")
    if intent.action in actions.ADMINISTRATIVE:
        raise limited_key(key, intent.action)


def limited_key(key: s3.Key, operation: str) -> S3Error:
    """Return the error for a bucket-limited access key that widens access or weakens protection."""
    return S3Error(
        "AccessDenied",
        f"key {key.access} is limited to some buckets and may not {operation}; use a key that was "
        "made without --read and --write",
    )
