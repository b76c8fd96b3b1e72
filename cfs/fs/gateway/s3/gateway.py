"""An S3 gateway: takes requests, says who asks, has the operation carried out, words what fails."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.acl_operations import AccessLists
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.cors import granted
from cfs.fs.gateway.s3.api.fixed import FixedAnswers
from cfs.fs.gateway.s3.api.form_operations import Check, FormOperations
from cfs.fs.gateway.s3.api.lock_operations import LockOperations
from cfs.fs.gateway.s3.api.members import ENCRYPTION, checked
from cfs.fs.gateway.s3.api.object_operations import ObjectOperations
from cfs.fs.gateway.s3.api.operations import COPIES, Operation, missing, table_of, word_of
from cfs.fs.gateway.s3.api.removal_operations import RemovalOperations
from cfs.fs.gateway.s3.api.settings_operations import SettingsOperations
from cfs.fs.gateway.s3.api.sharing_operations import SharingOperations
from cfs.fs.gateway.s3.api.upload_operations import UploadOperations
from cfs.fs.gateway.s3.api.version_operations import VersionOperations
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.authorization import Authorization
from cfs.fs.gateway.s3.auth.signature import parse_query, verify
from cfs.fs.gateway.s3.auth.signed import Signed
from cfs.fs.gateway.s3.objects.buckets import Buckets
from cfs.fs.gateway.s3.objects.expiry import Expiry
from cfs.fs.gateway.s3.objects.listing import Lister
from cfs.fs.gateway.s3.objects.migration import Migration
from cfs.fs.gateway.s3.objects.tree import Tree, anew
from cfs.fs.gateway.s3.objects.uploads import Uploads
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error, by_http_status
from cfs.fs.gateway.s3.protocol.hosts import Hosts
from cfs.fs.gateway.s3.protocol.query_headers import with_query_headers
from cfs.fs.gateway.s3.protocol.request import Ask, taken_apart
from cfs.fs.gateway.s3.protocol.responses import failure, refusal
from cfs.net.http.message import Request, Response
from cfs.net.http.proxies import TrustedProxies
from cfs.net.ports import Entropy, Threads, WallClock

_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
"""What can be the name of a header."""
_BREAKS = re.compile(r"\r\n|[\0-\x08\n-\x1f\x7f]")
"""What no value of a header has (RFC 9110, 5.5)."""
_ASKED_METHOD = "access-control-request-method"


class Gateway:
    """Answers S3 from one client of the file system."""

    def __init__(
        self, *, files: Files, access: AccessTable, clock: WallClock, threads: Threads,
        entropy: Entropy, hosts: Hosts | None = None, proxies: TrustedProxies | None = None,
    ) -> None:  # fmt: skip
        self._access = access
        self._hosts = hosts or Hosts()
        self._proxies = proxies or TrustedProxies()
        self._clock = clock
        self._queue = files.client.queue
        tree = Tree(files, clock, entropy)
        found = Buckets(files)
        lister = Lister(tree)
        writer = Writer(tree, threads, entropy)
        versions = Versions(tree, writer, clock, entropy)
        authorization = Authorization(found, tree, versions, access.current)
        buckets = BucketOperations(found, lister, authorization)
        objects = ObjectOperations(buckets, tree, writer, versions)
        parts = Uploads(tree, writer, versions, entropy)
        uploads = UploadOperations(buckets, objects, parts, writer)
        self.expiry = Expiry(
            tree=tree, buckets=found, uploads=parts, versions=versions, access=access, clock=clock
        )
        """Is to run beside, at one gateway at least."""
        self.migration = Migration(tree, found, access)
        """Is to run beside, too."""
        settings = SettingsOperations(buckets, files)
        locks = LockOperations(buckets, objects)
        self._buckets = buckets
        self._table = table_of(
            buckets, settings, objects, uploads, FixedAnswers(buckets),
            VersionOperations(buckets, lister, versions),
            FormOperations(buckets, writer, objects, self._judged), AccessLists(buckets, objects),
            RemovalOperations(buckets, tree, versions, locks), SharingOperations(buckets, files),
            locks,
        )  # fmt: skip

    async def answer(self, request: Request) -> Response:
        """Answer a request; never raises what a client can cause."""
        try:
            response = await self._carried_out(self._proxies.resolve(request))
        except CfsError as error:
            response = failure(error, request)
        more = {"x-amz-request-id": request.id}
        if "origin" in request.headers and request.method != "OPTIONS":
            with suppress(CfsError):
                bucket, _ = taken_apart(self._hosts.path(request))
                method = request.headers.get(_ASKED_METHOD, request.method)
                more |= await self._shared(request, bucket, method)
        response.headers = _in_lines({**response.headers, **more})
        return response

    async def _carried_out(self, request: Request) -> Response:
        query = parse_query(request.query)
        path = self._hosts.path(request)
        bucket, key = taken_apart(path)
        if request.method == "OPTIONS":
            return await self._preflight(request, bucket)
        values = dict(query)
        meant = with_query_headers(request, values)
        operation = self._operation(meant, values, bucket, key)
        signed = await self._judged(lambda keys, now_s: verify(request, query, keys, now_s, path))
        ask = Ask(
            request=checked(operation.name, meant, values), query=values, bucket=bucket, key=key,
            operation=operation.name, action=operation.action, signed=signed,
            access=self._access.table,
        )  # fmt: skip
        again = partial(anew, partial(operation.run, ask))  # for those that read no body
        if request.method in {"GET", "HEAD"}:
            return await again()
        lost_count = self._queue.lost_count
        response = await (again() if operation.name in COPIES else operation.run(ask))
        if self._queue.lost_count != lost_count:  # whose they were is not known
            raise S3Error("ServiceUnavailable", "changes were lost on their way; try again")
        if ask.headers.get(ENCRYPTION):  # all data is encrypted
            response.headers = {**response.headers, ENCRYPTION: "AES256"}
        return response

    def _operation(
        self, request: Request, query: Mapping[str, str], bucket: str, key: bytes
    ) -> Operation:
        level = "object" if key else "bucket" if bucket else "service"
        word = word_of(request.method, level, query)
        copies = "+copy" if key and "x-amz-copy-source" in request.headers else ""
        found = self._table.get((request.method, level, word + copies))
        if found is None:
            raise missing(request.method, level, word, query)
        return found

    async def _preflight(self, request: Request, bucket: str) -> Response:
        """Tell a browser whether a page may send the request that it names."""
        for name in ("origin", _ASKED_METHOD):
            if not request.headers.get(name):
                raise S3Error("BadRequest", f"OPTIONS asks for a page, with the header {name}")
        method = request.headers[_ASKED_METHOD]
        headers = request.headers.get("access-control-request-headers", "").split(",")
        found = await self._shared(request, bucket, method, headers)
        if not found:
            raise S3Error("AccessForbidden", "no rule of the bucket lets pages of this origin in")
        return Response(headers=found)

    async def _shared(
        self, request: Request, bucket: str, method: str, headers: Iterable[str] = ()
    ) -> dict[str, str]:
        """Give the headers that let the page of another site use the answer."""
        origin = request.headers.get("origin")
        if not origin or not bucket:
            return {}
        rules = (await self._buckets.settings(bucket, self._access.table)).cors
        return granted(rules, origin, method, headers)

    async def _judged(self, check: Check) -> Signed | None:
        now_s = self._clock.time_ns() / 1e9
        try:
            signed = check(self._access.key, now_s)
        except S3Error as error:
            if error.name != "InvalidAccessKeyId":
                raise
            await self._access.refresh()  # it may be new
            signed = check(self._access.key, now_s)
        if signed is None:
            return None
        key = await self._access.current(signed.key)
        return signed if key is signed.key else replace(signed, key=key)


def refuse(status: int, reason: str, request_id: str) -> Response:
    """Word what the HTTP service refuses by itself."""
    return refusal(by_http_status(status, reason), "", request_id)


def _in_lines(headers: Mapping[str, str]) -> dict[str, str]:
    """Give what headers can say: queries, forms, rules and programs on a mount can say anything."""
    return {name: _in_a_line(value) for name, value in headers.items() if _TOKEN.fullmatch(name)}


def _in_a_line(value: str) -> str:
    """Give a value as Latin-1 if it is that, else as the bytes of UTF-8, which browsers read."""
    if not value.isascii() and max(value) > "\xff":
        value = value.encode("utf-8", "replace").decode("latin-1")
    return value if value.isprintable() else _BREAKS.sub(" ", value).rstrip(" ")
