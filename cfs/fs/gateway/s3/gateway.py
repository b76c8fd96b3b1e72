"""The S3 gateway's entry point: authenticates and dispatches requests, formats errors."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from cfs.core.api.object_events import Cause
from cfs.core.api.s3 import Key
from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.client.notifying import caused_by
from cfs.fs.gateway.s3.api.acl_operations import AclOperations
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.cors import cluster_rule, granted
from cfs.fs.gateway.s3.api.fixed import FixedResponses
from cfs.fs.gateway.s3.api.form_operations import FormOperations
from cfs.fs.gateway.s3.api.listen_operations import ListenOperations
from cfs.fs.gateway.s3.api.lock_operations import LockOperations
from cfs.fs.gateway.s3.api.members import AES256, ENCRYPTION, REPORT_ENCRYPTION, checked
from cfs.fs.gateway.s3.api.minio_paths import Diagnose, answer_minio_path
from cfs.fs.gateway.s3.api.notification_operations import NotificationOperations, Notifier, Root
from cfs.fs.gateway.s3.api.object_operations import ObjectOperations
from cfs.fs.gateway.s3.api.operations import (
    CAUSES,
    COPIES,
    Operation,
    not_implemented,
    subresource_of,
    table_of,
)
from cfs.fs.gateway.s3.api.removal_operations import RemovalOperations
from cfs.fs.gateway.s3.api.settings_operations import SettingsOperations
from cfs.fs.gateway.s3.api.sharing_operations import SharingOperations
from cfs.fs.gateway.s3.api.sts_operations import StsOperations, is_sts
from cfs.fs.gateway.s3.api.upload_operations import UploadOperations
from cfs.fs.gateway.s3.api.version_operations import VersionOperations
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.authorization import Authorization
from cfs.fs.gateway.s3.auth.credentials import Credentials
from cfs.fs.gateway.s3.auth.namespace import (
    NOWHERE,
    Namespace,
    claimed_key,
    claimed_token,
    split_bucket,
)
from cfs.fs.gateway.s3.auth.signature import parse_query, verify
from cfs.fs.gateway.s3.auth.signed import Check, Signed
from cfs.fs.gateway.s3.auth.transfers import GRACE_MS, watch_download, watch_upload
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.buckets import Buckets
from cfs.fs.gateway.s3.objects.expiry import Expiry
from cfs.fs.gateway.s3.objects.listing import Lister
from cfs.fs.gateway.s3.objects.migration import Migration
from cfs.fs.gateway.s3.objects.tree import Tree, retry_on_enoent
from cfs.fs.gateway.s3.objects.uploads import Uploads
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error, by_http_status
from cfs.fs.gateway.s3.protocol.hosts import Hosts
from cfs.fs.gateway.s3.protocol.query_headers import with_query_headers
from cfs.fs.gateway.s3.protocol.request import S3Request, split_path
from cfs.fs.gateway.s3.protocol.responses import failure, refusal
from cfs.net.http.message import Request, Response
from cfs.net.http.proxies import TrustedProxies
from cfs.net.ports import Entropy, Threads, WallClock

_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
"""Matches a valid HTTP header name."""
_BREAKS = re.compile(r"\r\n|[\0-\x08\n-\x1f\x7f]")
"""Matches characters that are forbidden in HTTP header values (RFC 9110, 5.5)."""
_REQUEST_METHOD = "access-control-request-method"


class Gateway:
    """Serves the S3 API through one file system client."""

    def __init__(
        self,
        *,
        files: Files,
        access: AccessTable,
        clock: WallClock,
        threads: Threads,
        entropy: Entropy,
        expiry_clock: WallClock | None = None,
        retention_clock: WallClock | None = None,
        hosts: Hosts | None = None,
        proxies: TrustedProxies | None = None,
        diagnose: Diagnose | None = None,
        root: Root | None = None,
    ) -> None:
        access.volumes.adopt(files)
        self._rates = files.client.volume_rates
        self._access = access
        self._hosts = hosts or Hosts()
        self._proxies = proxies or TrustedProxies()
        self._diagnose = diagnose
        self._retention_clock = retention_clock or clock
        self._credentials = Credentials(access, clock, self._retention_clock, entropy)
        self._sts = StsOperations(self._credentials)
        self._queue, self._contended = files.client.queue, files.client.cache.contended
        tree = Tree(files, clock, entropy)
        registry = Buckets(files)
        lister = Lister(tree)
        writer = Writer(tree, threads, entropy)
        versions = Versions(tree, writer, clock, entropy)
        authorization = Authorization(registry, tree, versions, access.current)
        buckets = BucketOperations(registry, lister, authorization, self._current)
        objects = ObjectOperations(buckets, tree, writer, versions)
        parts = Uploads(tree, writer, versions, entropy)
        uploads = UploadOperations(buckets, objects, parts, writer)
        self.expiry = Expiry(
            tree=tree,
            buckets=registry,
            uploads=parts,
            versions=versions,
            access=access,
            clock=expiry_clock or clock,
        )
        """The lifecycle worker, which must run on at least one gateway."""
        self.migration = Migration(tree, registry, access)
        """The worker that converts buckets to the current layout.

        One gateway or more must run it.
        """
        settings = SettingsOperations(buckets, files)
        locks = LockOperations(buckets, objects)
        self.buckets, self.objects, self.lister = buckets, objects, lister
        self.notifier = Notifier(files, root)
        self.streams = ListenOperations(buckets, tree, self.notifier, self._renew, entropy)
        self._table = table_of(
            buckets,
            settings,
            objects,
            uploads,
            FixedResponses(buckets, files),
            VersionOperations(buckets, lister, versions),
            FormOperations(buckets, writer, objects, self._authenticate_form),
            AclOperations(buckets, objects),
            RemovalOperations(buckets, tree, versions, locks),
            SharingOperations(buckets, files),
            locks,
            NotificationOperations(buckets, files, self.notifier),
            self.streams,
        )

    async def answer(self, request: Request) -> Response:
        """Handle an S3 request. Client errors become error responses and are never raised."""
        try:
            response = await self._dispatch(self._proxies.resolve(request))
        except CfsError as error:
            response = failure(error, request)
        more = {"x-amz-request-id": request.id}
        if "origin" in request.headers and request.method != "OPTIONS":
            with suppress(CfsError):
                bucket, _ = split_path(self._hosts.path(request))
                method = request.headers.get(_REQUEST_METHOD, request.method)
                more |= await self._cors_headers(request, bucket, method, exposed=response.headers)
        response.headers = _safe_headers({**response.headers, **more})
        return response

    async def perform(self, request: Request, user: Key) -> Response:
        """Handle an unsigned request for a user whom this process has authenticated.

        Raises CfsError.
        """
        return await self._run(*await self.parse(request, user))

    async def _dispatch(self, request: Request) -> Response:
        if request.method == "OPTIONS":
            return await self._preflight(request, split_path(self._hosts.path(request))[0])
        if request.path.startswith("/minio/") and self._hosts.path(request) == request.path:
            response = await answer_minio_path(request, self._diagnose)
            if response is not None:
                return response
        await self._access.wait_if_overdue()
        if is_sts(request, self._hosts.path(request)):
            return await self._sts.answer(request)
        operation, s3_request = await self.parse(request)
        response = await self._run(operation, s3_request)
        if s3_request.signed is None and s3_request.access.volume:
            # counted only now: strangers must not use it up
            await self._rates.operation(s3_request.access.volume)
        return response

    async def parse(self, request: Request, user: Key | None = None) -> tuple[Operation, S3Request]:
        """Route a request, and verify its signature unless `user` is given. Raises CfsError."""
        query = parse_query(request.query)
        path = self._hosts.path(request)
        bucket, key = split_path(path)
        values = dict(query)
        effective = with_query_headers(request, values)
        operation = self._operation(effective, values, bucket, key)
        signed = await self._credentials.authenticate(
            lambda known, now_s: (
                Signed(key=user) if user else verify(request, query, known, now_s, path)
            ),
            claimed_token(request.headers, values),
        )
        volume, bucket = split_bucket(bucket)
        namespace = await self._enter(signed, volume, bucket)
        parsed = S3Request(
            http=watch_upload(checked(operation.name, effective, values), signed),
            query=values,
            bucket=bucket,
            key=key,
            operation=operation.name,
            action=operation.action,
            signed=signed,
            access=namespace,
            time_ns=self._retention_clock.time_ns(),
            volume=volume,
            is_virtual_hosted=path != request.path,
        )
        return operation, await self.buckets.with_identity(parsed)

    async def _enter(self, signed: Signed | None, volume: str, bucket: str) -> Namespace:
        """Return a request's namespace; a signed request waits for its volume's limits."""
        namespace = self._access.namespace(None if signed is None else signed.key, volume)
        if signed is None or not namespace.volume:
            return namespace
        if namespace is NOWHERE:
            raise S3Error("NoSuchBucket", f"there is no bucket {bucket}", BucketName=bucket)
        if self._rates.is_congested(namespace.volume):
            raise S3Error("SlowDown", "the volume is at its limits; send fewer requests at a time")
        await self._rates.operation(namespace.volume)
        return namespace

    async def _renew(self, request: S3Request) -> S3Request:
        """Return a signed request as if it arrived now. Raises S3Error if its key has ended."""
        assert request.signed is not None
        request.signed.confirm()
        return replace(await self._current(request), time_ns=self._retention_clock.time_ns())

    async def _current(self, request: S3Request) -> S3Request:
        """Return a request with the access table in effect: itself, unless that was reloaded.

        Raises S3Error if its key has ended.
        """
        await self._access.wait_if_overdue()
        signed, namespace = request.signed, self._access.namespace(request.user, request.volume)
        if namespace is request.access:
            return request
        if signed is not None and signed.key.access:
            signed.confirm(GRACE_MS)
            signed = replace(signed, key=await self._access.current(signed.key))
        now_ns = self._retention_clock.time_ns()
        return replace(request, signed=signed, access=namespace, time_ns=now_ns)

    async def _run(self, operation: Operation, s3_request: S3Request) -> Response:
        work = self._execute(operation, s3_request)
        if not s3_request.key:
            return await work
        return await self._contended.along(partial(keys.names_on, s3_request.key), work)

    async def _execute(self, operation: Operation, s3_request: S3Request) -> Response:
        # only requests without a body can be retried
        retrying = partial(retry_on_enoent, partial(operation.run, s3_request))
        if s3_request.http.method in {"GET", "HEAD"}:
            return _with_encryption(operation, watch_download(await retrying(), s3_request.signed))
        lost_count = self._queue.lost_count
        with caused_by(CAUSES.get(operation.name, Cause.NONE)):
            response = await (retrying() if operation.name in COPIES else operation.run(s3_request))
        if self._queue.lost_count != lost_count:  # the lost changes may be this request's
            raise S3Error(
                "ServiceUnavailable", "changes were lost before they were committed; try again"
            )
        return _with_encryption(operation, response)

    def _operation(
        self, request: Request, query: Mapping[str, str], bucket: str, key: bytes
    ) -> Operation:
        level = "object" if key else "bucket" if bucket else "service"
        subresource = subresource_of(request.method, level, query)
        operation = self._table.get((request.method, level, subresource))
        if "x-amz-copy-source" in request.headers:  # `checked` refuses it for other operations
            operation = self._table.get((request.method, level, f"{subresource}+copy"), operation)
        if operation is None:
            raise not_implemented(request.method, level, subresource, query)
        return operation

    async def _preflight(self, request: Request, bucket: str) -> Response:
        """Answer a CORS preflight request."""
        for name in ("origin", _REQUEST_METHOD):
            if not request.headers.get(name):
                raise S3Error("BadRequest", f"a CORS preflight request requires the header {name}")
        method = request.headers[_REQUEST_METHOD]
        headers = request.headers.get("access-control-request-headers", "").split(",")
        cors_headers = await self._cors_headers(request, bucket, method, headers)
        if not cors_headers:
            raise S3Error(
                "AccessForbidden",
                "no CORS rule of the bucket allows this request; add one, or see cfs s3 origins",
            )
        return Response(headers=cors_headers)

    async def _cors_headers(
        self,
        request: Request,
        bucket: str,
        method: str,
        headers: Iterable[str] = (),
        exposed: Iterable[str] = (),
    ) -> dict[str, str]:
        """Return the CORS response headers for an S3 request; empty if no rule allows it."""
        origin = request.headers.get("origin")
        if not origin:
            return {}
        volume, bucket = split_bucket(bucket)
        sent = request.headers, dict(parse_query(request.query))
        key = self._credentials.claimed(claimed_key(*sent), claimed_token(*sent))
        rules = (await self.buckets.settings(bucket, self._access.namespace(key, volume))).cors
        everywhere = cluster_rule(self._access.table.origins, filter(_TOKEN.fullmatch, exposed))
        return granted([*rules, everywhere], origin, method, headers)

    async def _authenticate_form(self, request: S3Request, check: Check, token: str) -> S3Request:
        signed = await self._credentials.authenticate(check, token)
        namespace = await self._enter(signed, request.volume, request.bucket)
        return replace(request, signed=signed, access=namespace)


def refuse(status: int, reason: str, request_id: str) -> Response:
    """Format a refusal by the HTTP layer as an S3 error response."""
    return refusal(by_http_status(status, reason), "", request_id)


def _with_encryption(operation: Operation, response: Response) -> Response:
    """Report that an object is encrypted, as all data is."""
    if operation.name in REPORT_ENCRYPTION:
        response.headers = {**response.headers, ENCRYPTION: AES256}
    return response


def _safe_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Sanitise response headers, which may hold arbitrary text from users and mounts."""
    return {name: _safe_value(value) for name, value in headers.items() if _TOKEN.fullmatch(name)}


def _safe_value(value: str) -> str:
    """Encode a header value as Latin-1, or else UTF-8, replacing control characters."""
    if not value.isascii() and max(value) > "\xff":
        value = value.encode("utf-8", "replace").decode("latin-1")
    return value if value.isprintable() else _BREAKS.sub(" ", value).rstrip(" ")
