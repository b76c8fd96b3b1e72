"""The operations on what the owner of a bucket says about it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cfs.fs.client.files import Files
from cfs.fs.gate.s3.ask import DOCUMENT_BYTES_MAX, Ask, xml
from cfs.fs.gate.s3.bucket_operations import BucketOperations
from cfs.fs.gate.s3.documents import Content, Tree, parse
from cfs.fs.gate.s3.errors import S3Error
from cfs.fs.gate.s3.lifecycle import read_rules, rule_elements
from cfs.fs.gate.s3.payload import Payload
from cfs.fs.gate.s3.policy import check_policy, is_public
from cfs.fs.gate.s3.scalars import read_decimal
from cfs.fs.gate.s3.settings import (
    CorsRule,
    Settings,
    check_size,
    show_settings,
    write_setting,
)
from cfs.fs.gate.s3.tagging import read_tags, tag_elements
from cfs.fs.gate.s3.versions import ENABLED, SUSPENDED
from cfs.net.http.message import Response

Change = Callable[[Settings], None]


class SettingsOperations:
    """Carries them out."""

    def __init__(self, buckets: BucketOperations, files: Files) -> None:
        self._buckets = buckets
        self._files = files

    async def _read(self, ask: Ask) -> Settings:
        return await show_settings(self._files, await self._buckets.open(ask))

    async def _change(self, ask: Ask, **changes: Any) -> Response:
        bucket = await self._buckets.open(ask, writes=True)
        for name, value in changes.items():
            await write_setting(self._files, bucket, name, value)
        return Response(status=200 if ask.request.method == "PUT" else 204)

    async def _body(self, ask: Ask) -> bytes:
        return await Payload(ask.request, ask.signed).read(DOCUMENT_BYTES_MAX)

    # --- versions

    async def get_versioning(self, ask: Ask) -> Response:
        """`GetBucketVersioning`."""
        said = (await self._read(ask)).versioning
        return xml("VersioningConfiguration", [("Status", said)] if said else "")

    async def put_versioning(self, ask: Ask) -> Response:
        """`PutBucketVersioning`."""
        said = parse(await self._body(ask), "VersioningConfiguration")
        if said.get("MfaDelete", "").strip() == ENABLED:
            raise S3Error("NotImplemented", "there is no MFA delete here")
        status = said.get("Status").strip()
        if status not in {ENABLED, SUSPENDED}:
            raise S3Error("MalformedXML", f"Status is {ENABLED} or {SUSPENDED}")
        return await self._change(ask, versioning=status)

    # --- tags

    async def get_tags(self, ask: Ask) -> Response:
        """`GetBucketTagging`."""
        tags = (await self._read(ask)).tags
        if not tags:
            raise S3Error("NoSuchTagSet", "the bucket has no tags")
        return xml("Tagging", [("TagSet", tag_elements(tags))])

    async def put_tags(self, ask: Ask) -> Response:
        """`PutBucketTagging`."""
        answer = await self._change(ask, tags=read_tags(await self._body(ask), most=50))
        answer.status = 204
        return answer

    async def remove_tags(self, ask: Ask) -> Response:
        """`DeleteBucketTagging`."""
        return await self._change(ask, tags={})

    # --- policy

    async def get_policy(self, ask: Ask) -> Response:
        """`GetBucketPolicy`."""
        policy = (await self._read(ask)).policy
        if not policy:
            raise S3Error("NoSuchBucketPolicy", "the bucket has no policy")
        return Response(headers={"content-type": "application/json"}, body=policy.encode())

    async def policy_status(self, ask: Ask) -> Response:
        """`GetBucketPolicyStatus`."""
        policy = (await self._read(ask)).policy
        shown = any(one.name == ask.bucket and one.public for one in ask.access.buckets)
        return xml("PolicyStatus", [("IsPublic", shown or is_public(policy, ask.bucket))])

    async def put_policy(self, ask: Ask) -> Response:
        """`PutBucketPolicy`."""
        body = await self._body(ask)
        check_size(body)  # first: a policy that was read stays in memory, whoever sent it
        text = body.decode("utf-8", "replace")
        check_policy(text, ask.bucket)
        answer = await self._change(ask, policy=text)
        answer.status = 204
        return answer

    async def remove_policy(self, ask: Ask) -> Response:
        """`DeleteBucketPolicy`."""
        return await self._change(ask, policy="")

    # --- pages of other sites

    async def get_cors(self, ask: Ask) -> Response:
        """`GetBucketCors`."""
        rules = (await self._read(ask)).cors
        if not rules:
            raise S3Error("NoSuchCORSConfiguration", "the bucket has no rules for other sites")
        return xml("CORSConfiguration", [("CORSRule", _cors_elements(rule)) for rule in rules])

    async def put_cors(self, ask: Ask) -> Response:
        """`PutBucketCors`."""
        tree = parse(await self._body(ask), "CORSConfiguration")
        rules = [_cors_rule(one) for one in tree.all("CORSRule")]
        if not 0 < len(rules) <= 100:
            raise S3Error("MalformedXML", "give 1 to 100 rules")
        return await self._change(ask, cors=rules)

    async def remove_cors(self, ask: Ask) -> Response:
        """`DeleteBucketCors`."""
        return await self._change(ask, cors=[])

    # --- objects that go by themselves

    async def get_expiry(self, ask: Ask) -> Response:
        """`GetBucketLifecycleConfiguration`."""
        rules = (await self._read(ask)).expiry
        if not rules:
            raise S3Error("NoSuchLifecycleConfiguration", "in this bucket nothing goes by itself")
        return xml("LifecycleConfiguration", [("Rule", rule_elements(rule)) for rule in rules])

    async def put_expiry(self, ask: Ask) -> Response:
        """`PutBucketLifecycleConfiguration`."""
        tree = parse(await self._body(ask), "LifecycleConfiguration")
        return await self._change(ask, swept_ms=0, expiry=read_rules(tree))

    async def remove_expiry(self, ask: Ask) -> Response:
        """`DeleteBucketLifecycle`."""
        return await self._change(ask, expiry=[])


def _cors_rule(tree: Tree) -> CorsRule:
    def texts(name: str) -> tuple[str, ...]:
        return tuple(one.text.strip() for one in tree.all(name))

    rule = CorsRule(
        id=tree.get("ID", ""),
        origins=texts("AllowedOrigin"),
        methods=texts("AllowedMethod"),
        headers=texts("AllowedHeader"),
        exposed=texts("ExposeHeader"),
        max_age_s=read_decimal(tree.get("MaxAgeSeconds", "").strip()),
    )
    if not rule.origins or not rule.methods:
        raise S3Error("MalformedXML", "a rule has an AllowedOrigin and an AllowedMethod")
    wrong = next((m for m in rule.methods if m not in {"GET", "PUT", "POST", "DELETE", "HEAD"}), "")
    if wrong:
        raise S3Error("InvalidRequest", f"{wrong} cannot be an AllowedMethod")
    return rule


def _cors_elements(rule: CorsRule) -> list[tuple[str, Content]]:
    found: list[tuple[str, Content]] = [("ID", rule.id)] if rule.id else []
    found += [("AllowedOrigin", one) for one in rule.origins]
    found += [("AllowedMethod", one) for one in rule.methods]
    found += [("AllowedHeader", one) for one in rule.headers]
    found += [("ExposeHeader", one) for one in rule.exposed]
    return found if rule.max_age_s is None else [*found, ("MaxAgeSeconds", rule.max_age_s)]
