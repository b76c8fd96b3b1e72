"""The operations on the ACLs of buckets and objects; `grants` maps them onto the file system."""

from __future__ import annotations

import stat
from functools import partial

from cfs.core.api.meta import Attr
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.new_buckets import check_lent_grants
from cfs.fs.gateway.s3.api.object_operations import ObjectOperations
from cfs.fs.gateway.s3.auth import canned, grants, policy
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.grants import GROUPS, OWNER, PRIVATE, Grant, Grants
from cfs.fs.gateway.s3.auth.users import uid_of
from cfs.fs.gateway.s3.objects.new_objects import check_grants
from cfs.fs.gateway.s3.objects.tree import busy, retry_on_enoent
from cfs.fs.gateway.s3.protocol.documents import Content, Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.net.http.message import Response

_TYPE = ' xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{}"'


class AclOperations:
    """Handlers for the S3 operations on bucket and object ACLs."""

    def __init__(self, buckets: BucketOperations, objects: ObjectOperations) -> None:
        self._buckets = buckets
        self._objects = objects
        self._files = objects.files

    async def get(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketAcl` or `GetObjectAcl` request."""
        bucket, attr = await self._open(request, writes=False)
        effective = await grants.effective(self._files, attr) if bucket.has_acls else PRIVATE
        ordered = sorted(effective, key=lambda grant: grant.grantee not in GROUPS)
        listed = [("Grant", _element(request, grant, attr.uid)) for grant in ordered]
        return xml(
            "AccessControlPolicy",
            [("Owner", request.user_elements(attr.uid)), ("AccessControlList", listed)],
        )

    async def put(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketAcl` or `PutObjectAcl` request."""
        body = await self._buckets.body(request)
        if bool(body) == canned.asks_for_acl(request.headers):
            raise S3Error("InvalidRequest", "send the ACL either in headers or as a document")
        await retry_on_enoent(
            partial(self._put, request, parse(body, "AccessControlPolicy") if body else None)
        )
        return Response()

    async def _put(self, request: S3Request, document: Tree | None) -> None:
        bucket, attr = await self._open(request, writes=True)
        caller = bucket.principal.caller
        if caller is not None and caller.uid not in {0, attr.uid}:
            raise S3Error("AccessDenied", f"only the owner, user {attr.uid}, may set this ACL")
        if not bucket.has_acls and (
            canned.shares(request.headers) or _shares(request, document, attr)
        ):
            raise canned.not_supported()
        if bucket.legacy:
            return
        if request.key and stat.S_ISDIR(attr.mode):
            raise S3Error("NotImplemented", "this key is a directory; use chmod or setfacl on it")
        wanted = _wanted(request, document, attr, bucket)
        before = await grants.effective(self._files, attr)
        check_grants(request, bucket, wanted, before)
        is_lent = bucket.by_policy and policy.is_for_owner(bucket.settings, bucket.attr.uid)
        if not request.key and (is_lent or (request.user and request.user.s3_user)):
            check_lent_grants(tuple(set(wanted) - set(before)))
        if not await grants.apply(self._files, attr, wanted, caller):
            raise busy()
        await self._files.sync_names()

    async def _open(self, request: S3Request, *, writes: bool) -> tuple[Admitted, Attr]:
        bucket = await self._buckets.open(request, writes=writes)
        if not request.key:
            return bucket, bucket.attr
        file, _ = await self._objects.find(bucket, request.key, request.query.get("versionId", ""))
        return bucket, file.attr


def _wanted(request: S3Request, document: Tree | None, attr: Attr, bucket: Admitted) -> Grants:
    if document is not None:
        return canned.from_document(document, request.access, attr.uid)
    return (
        canned.from_headers(request.headers, request.access, attr.uid, bucket.attr.uid) or PRIVATE
    )


def _shares(request: S3Request, document: Tree | None, attr: Attr) -> bool:
    """Return whether an ACL document has a grantee other than the owner."""
    return document is not None and any(
        uid_of(grantee.get("ID", ""), request.access) != attr.uid
        for listed in document.all("AccessControlList")
        for grant in listed.all("Grant")
        for grantee in grant.all("Grantee")
    )


def _element(request: S3Request, grant: Grant, owner: int) -> Content:
    if grant.grantee in GROUPS:
        grantee: Content = [("URI", grant.grantee)]
    else:
        grantee = request.user_elements(owner if grant.grantee == OWNER else int(grant.grantee))
    kind = _TYPE.format("Group" if grant.grantee in GROUPS else "CanonicalUser")
    return [("Grantee", grantee, kind), ("Permission", grant.permission)]
