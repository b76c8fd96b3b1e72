"""`PostObject`: uploads from HTML forms and presigned POST requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from urllib.parse import urlencode, urlsplit

from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.members import checked
from cfs.fs.gateway.s3.api.object_operations import (
    ObjectOperations,
    checksum_headers,
    parse_metadata,
    version_header,
)
from cfs.fs.gateway.s3.auth.form_policy import verify_form
from cfs.fs.gateway.s3.auth.namespace import TOKEN
from cfs.fs.gateway.s3.auth.signed import Check
from cfs.fs.gateway.s3.auth.transfers import watch_upload
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.form import read_form
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import S3Request, key_of, xml
from cfs.fs.gateway.s3.protocol.tagging import read_tags
from cfs.net.http.message import Response


class FormOperations:
    """Handler for S3 uploads from HTML forms."""

    def __init__(
        self,
        buckets: BucketOperations,
        writer: Writer,
        objects: ObjectOperations,
        authenticate: Callable[[S3Request, Check, str], Awaitable[S3Request]],
    ) -> None:
        """Create the handler of S3 uploads from HTML forms.

        `authenticate` checks a signature with its session token, and returns the request in the
        namespace of its key.
        """
        self._buckets = buckets
        self._writer = writer
        self._objects = objects
        self._authenticate = authenticate

    async def post(self, request: S3Request) -> Response:
        """Handle the S3 `PostObject` request."""
        form = await read_form(request.http)
        fields = form.filled
        bucket_name = request.bucket
        request = await self._authenticate(
            request,
            lambda keys, now_s: verify_form(form, bucket_name, keys, now_s),
            form.fields.get(TOKEN, ""),
        )
        key = key_of(form.key)
        if not key:
            raise S3Error("InvalidArgument", "the form has no key field")
        headers = fields | ({"x-amz-acl": fields["acl"]} if "acl" in fields else {})
        headers.pop("x-amz-decoded-content-length", None)  # a form's file is never in chunks
        http = checked(
            request.operation, replace(request.http, body=form.file, headers=headers), {}
        )
        http = watch_upload(http, request.signed)
        url = replace(request, key=key).url
        request = await self._buckets.with_identity(replace(request, http=http, key=key))
        metadata = parse_metadata(headers)
        if "tagging" in fields:
            metadata.tags = read_tags(key_of(fields["tagging"]))
        bucket = await self._buckets.open(request, writes=True)
        destination = await self._objects.destination(request, bucket, metadata)
        stored = await self._writer.put(destination, Payload(http, None, md5=True), metadata, {})
        more = version_header(stored.metadata) | checksum_headers(stored.metadata)
        return _response(request, url, stored.metadata.etag, more)


def _response(request: S3Request, url: str, etag: str, more: dict[str, str]) -> Response:
    """Build the redirect or status response that the upload form requests."""
    fields = request.headers
    headers = {"etag": f'"{etag}"', "location": url, **more}
    target = fields.get("success_action_redirect") or fields.get("redirect", "")
    if _is_url(target):
        query = urlencode({"bucket": request.bucket, "key": request.key, "etag": f'"{etag}"'})
        sign = "&" if urlsplit(target).query else "?"
        redirect = "".join(f"{target}{sign}{query}".splitlines())
        return Response(status=303, headers={**headers, "location": redirect})
    status = fields.get("success_action_status", "")
    if status == "201":
        key_text = request.key.decode("utf-8", "replace")
        response = xml(
            "PostResponse",
            [
                ("Location", url),
                ("Bucket", request.bucket),
                ("Key", key_text),
                ("ETag", f'"{etag}"'),
            ],
            201,
        )
        response.headers = {**response.headers, **headers}
        return response
    return Response(status=200 if status == "200" else 204, headers=headers)


def _is_url(target: str) -> bool:
    """Return whether a redirect target is an HTTP(S) URL; S3 ignores any other."""
    try:
        return urlsplit(target).scheme in {"http", "https"}
    except ValueError:
        return False
