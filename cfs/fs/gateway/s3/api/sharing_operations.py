"""The S3 operations on bucket policies, the public access block and object ownership."""

from __future__ import annotations

from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.new_buckets import check_ownership
from cfs.fs.gateway.s3.auth import grants, policy
from cfs.fs.gateway.s3.auth.admitted import ENFORCED, Admitted
from cfs.fs.gateway.s3.auth.policy_checks import check_author, check_policy
from cfs.fs.gateway.s3.auth.policy_variables import version_warnings
from cfs.fs.gateway.s3.auth.publication import is_published
from cfs.fs.gateway.s3.objects.settings import (
    PublicAccessBlock,
    check_size,
    write_setting,
    write_settings,
)
from cfs.fs.gateway.s3.protocol.documents import parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.net.http.message import Response
from cfs.net.log import LOG

_BLOCK = "PublicAccessBlockConfiguration"
_SWITCHES = {
    "BlockPublicAcls": "block_acls",
    "IgnorePublicAcls": "ignore_acls",
    "BlockPublicPolicy": "block_policy",
    "RestrictPublicBuckets": "restrict",
}


class SharingOperations:
    """Handlers for bucket policies, the public access block and object ownership."""

    def __init__(self, buckets: BucketOperations, files: Files) -> None:
        self._buckets = buckets
        self._files = files

    # --- policy

    async def get_policy(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketPolicy` request."""
        text = (await self._buckets.open(request)).settings.policy
        if not text:
            raise S3Error("NoSuchBucketPolicy", "the bucket has no policy")
        return Response(headers={"content-type": "application/json"}, body=text.encode())

    async def policy_status(self, request: S3Request) -> Response:
        """Handle S3 `GetBucketPolicyStatus`, considering the policy, ACL and public flag."""
        bucket = await self._buckets.open(request)
        public = (
            await is_published(self._files, request.access, bucket.name, bucket.ino)
            or policy.is_public(bucket.settings.policy, bucket.name)
            or grants.is_public(await self._grants(bucket))
        )
        return xml("PolicyStatus", [("IsPublic", public)])

    async def put_policy(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketPolicy` request."""
        body = await self._buckets.body(request)
        check_size(body)  # first: a parsed policy stays in a cache
        text = body.decode("utf-8", "replace")
        bucket = await self._buckets.open(request, writes=True)
        by_root, level = bucket.principal.uid == 0, self._files.client.router.level()
        check_policy(text, bucket.name, request.access, by_root=by_root, level=level)
        check_author(text, bucket.name, request.user, request.access)
        if bucket.settings.block.block_policy and policy.is_public(text, bucket.name):
            raise S3Error(
                "AccessDenied",
                f"the public access block of bucket {bucket.name} forbids a public policy",
            )
        # Between the two writes the old policy has no author, and so grants less, never more.
        author = policy.signed(text, bucket.principal.uid, for_owner=bucket.delegated)
        await write_settings(self._files, bucket, {"author": author, "policy": text})
        for warning in version_warnings(text):  # S3's reply has no place for one
            LOG.warning("policy_variables_ignored", bucket=bucket.name, advice=warning)
        return Response(status=204)

    async def remove_policy(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteBucketPolicy` request."""
        bucket = await self._buckets.open(request, writes=True)
        await write_settings(self._files, bucket, {"author": None, "policy": ""})
        return Response(status=204)

    # --- public access block

    async def get_block(self, request: S3Request) -> Response:
        """Handle the S3 `GetPublicAccessBlock` request."""
        block = (await self._buckets.open(request)).settings.block
        if not block.configured:
            raise S3Error(
                "NoSuchPublicAccessBlockConfiguration", "the bucket has no public access block"
            )
        return xml(_BLOCK, [(name, getattr(block, field)) for name, field in _SWITCHES.items()])

    async def put_block(self, request: S3Request) -> Response:
        """Handle the S3 `PutPublicAccessBlock` request."""
        document = parse(await self._buckets.body(request), _BLOCK)
        switches = {field: document.flag(name) for name, field in _SWITCHES.items()}
        bucket = await self._buckets.open(request, writes=True)
        block = PublicAccessBlock(configured=True, **switches)
        await write_setting(self._files, bucket, "block", block)
        return Response()

    async def remove_block(self, request: S3Request) -> Response:
        """Handle the S3 `DeletePublicAccessBlock` request."""
        bucket = await self._buckets.open(request, writes=True)
        await write_setting(self._files, bucket, "block", PublicAccessBlock())
        return Response(status=204)

    # --- ownership of new objects

    async def get_ownership(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketOwnershipControls` request."""
        bucket = await self._buckets.open(request)
        ownership = ENFORCED if bucket.legacy else bucket.settings.ownership
        if not ownership:
            raise S3Error("OwnershipControlsNotFoundError", "the bucket has no ownership controls")
        return xml("OwnershipControls", [("Rule", [("ObjectOwnership", ownership)])])

    async def put_ownership(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketOwnershipControls` request."""
        rules = parse(await self._buckets.body(request), "OwnershipControls").all("Rule")
        ownership = rules[0].get("ObjectOwnership").strip() if rules else ""
        bucket = await self._buckets.open(request, writes=True)
        check_ownership(ownership, await self._grants(bucket))
        await write_setting(self._files, bucket, "ownership", ownership)
        return Response()

    async def remove_ownership(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteBucketOwnershipControls` request."""
        bucket = await self._buckets.open(request, writes=True)
        await write_setting(self._files, bucket, "ownership", "")
        return Response(status=204)

    async def _grants(self, bucket: Admitted) -> grants.Grants:
        return await grants.recorded(self._files, bucket.attr) or ()
