"""The S3 operations on bucket versioning, tags, CORS and lifecycle configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.cors import METHODS
from cfs.fs.gateway.s3.api.lifecycle import read_rules, rule_elements
from cfs.fs.gateway.s3.api.members import TRANSITION_MINIMUM, VALUES
from cfs.fs.gateway.s3.auth.lifecycle_rights import check_rules
from cfs.fs.gateway.s3.objects.settings import (
    ENABLED,
    SUSPENDED,
    BucketConfiguration,
    CorsRule,
    change_setting,
    show_settings,
)
from cfs.fs.gateway.s3.protocol.documents import Content, Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.fs.gateway.s3.protocol.tagging import BUCKET_TAGS_MAX, read_tags, tag_elements
from cfs.net.http.message import Response

Change = Callable[[BucketConfiguration], None]


class SettingsOperations:
    """Handlers for the S3 operations on bucket settings."""

    def __init__(self, buckets: BucketOperations, files: Files) -> None:
        self._buckets = buckets
        self._files = files

    async def _read(self, request: S3Request) -> BucketConfiguration:
        return await show_settings(self._files, await self._buckets.open(request))

    async def _change(self, request: S3Request, **changes: Any) -> Response:
        bucket = await self._buckets.open(request, writes=True)
        for name, value in changes.items():
            await change_setting(self._files, bucket, name, value)
        return Response(status=200 if request.http.method == "PUT" else 204)

    async def _body(self, request: S3Request) -> bytes:
        return await self._buckets.body(request)

    # --- versions

    async def get_versioning(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketVersioning` request."""
        status = (await self._read(request)).versioning
        return xml("VersioningConfiguration", [("Status", status)] if status else "")

    async def put_versioning(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketVersioning` request."""
        document = parse(await self._body(request), "VersioningConfiguration")
        if document.get("MfaDelete", "").strip() not in {"", "Disabled"}:
            raise S3Error("NotImplemented", "MFA delete is not supported")
        status = document.get("Status").strip()
        if status not in {ENABLED, SUSPENDED}:
            raise S3Error("MalformedXML", f"Status must be {ENABLED} or {SUSPENDED}")
        return await self._change(request, versioning=status)

    # --- tags

    async def get_tags(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketTagging` request."""
        tags = (await self._read(request)).tags
        if not tags:
            raise S3Error("NoSuchTagSet", "the bucket has no tags")
        return xml("Tagging", [("TagSet", tag_elements(tags))])

    async def put_tags(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketTagging` request."""
        response = await self._change(
            request, tags=read_tags(await self._body(request), BUCKET_TAGS_MAX)
        )
        response.status = 204
        return response

    async def remove_tags(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteBucketTagging` request."""
        return await self._change(request, tags={})

    # --- CORS

    async def get_cors(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketCors` request."""
        rules = (await self._read(request)).cors
        if not rules:
            raise S3Error("NoSuchCORSConfiguration", "the bucket has no CORS configuration")
        return xml("CORSConfiguration", [("CORSRule", _cors_elements(rule)) for rule in rules])

    async def put_cors(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketCors` request."""
        tree = parse(await self._body(request), "CORSConfiguration")
        rules = [_cors_rule(element) for element in tree.all("CORSRule")]
        if not 0 < len(rules) <= 100:
            raise S3Error("MalformedXML", "a CORS configuration must have 1 to 100 rules")
        return await self._change(request, cors=rules)

    async def remove_cors(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteBucketCors` request."""
        return await self._change(request, cors=[])

    # --- lifecycle

    async def get_expiry(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketLifecycleConfiguration` request."""
        rules = (await self._read(request)).expiry
        if not rules:
            raise S3Error(
                "NoSuchLifecycleConfiguration", "the bucket has no lifecycle configuration"
            )
        response = xml("LifecycleConfiguration", [("Rule", rule_elements(rule)) for rule in rules])
        return _with_transition_minimum(response)

    async def put_expiry(self, request: S3Request) -> Response:
        """Handle the S3 `PutBucketLifecycleConfiguration` request."""
        tree = parse(await self._body(request), "LifecycleConfiguration")
        rules = read_rules(tree)
        await check_rules(request, await self._buckets.open(request, writes=True), rules)
        return _with_transition_minimum(await self._change(request, swept_ms=0, expiry=rules))

    async def remove_expiry(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteBucketLifecycle` request."""
        return await self._change(request, expiry=[])


def _with_transition_minimum(response: Response) -> Response:
    """Report the only value that the gateway accepts for this header; Terraform waits for it."""
    response.headers = {**response.headers, TRANSITION_MINIMUM: VALUES[TRANSITION_MINIMUM][0]}
    return response


def _cors_rule(tree: Tree) -> CorsRule:
    def texts(name: str) -> tuple[str, ...]:
        return tuple(element.text.strip() for element in tree.all(name))

    rule = CorsRule(
        id=tree.get("ID", ""),
        origins=texts("AllowedOrigin"),
        methods=texts("AllowedMethod"),
        headers=texts("AllowedHeader"),
        exposed=texts("ExposeHeader"),
        max_age_s=read_decimal(tree.get("MaxAgeSeconds", "").strip()),
    )
    if not rule.origins or not rule.methods:
        raise S3Error("MalformedXML", "a CORS rule requires an AllowedOrigin and an AllowedMethod")
    if tree.all("MaxAgeSeconds") and rule.max_age_s is None:
        raise S3Error("MalformedXML", "MaxAgeSeconds must be a non-negative integer")
    wrong = next((m for m in rule.methods if m not in METHODS), "")
    if wrong:
        raise S3Error("InvalidRequest", f"{wrong} cannot be an AllowedMethod")
    return rule


def _cors_elements(rule: CorsRule) -> list[tuple[str, Content]]:
    elements: list[tuple[str, Content]] = [("ID", rule.id)] if rule.id else []
    elements += [("AllowedOrigin", value) for value in rule.origins]
    elements += [("AllowedMethod", value) for value in rule.methods]
    elements += [("AllowedHeader", value) for value in rule.headers]
    elements += [("ExposeHeader", value) for value in rule.exposed]
    return elements if rule.max_age_s is None else [*elements, ("MaxAgeSeconds", rule.max_age_s)]
