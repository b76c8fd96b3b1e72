"""`PostObject`: an upload by an HTML form, as pages and `generate_presigned_post` make them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from urllib.parse import quote, urlencode, urlsplit

from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.members import checked
from cfs.fs.gateway.s3.api.object_operations import ObjectOperations, noted, version_header
from cfs.fs.gateway.s3.auth.form_policy import verify_form
from cfs.fs.gateway.s3.auth.signed import KeyOf, Signed
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.form import read_form
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import Ask, key_of, xml
from cfs.fs.gateway.s3.protocol.tagging import read_tags
from cfs.net.http.message import Response

Check = Callable[[KeyOf, float], Signed | None]
"""Says who signed, by the access keys and the time."""


class FormOperations:
    """Carries it out."""

    def __init__(
        self, buckets: BucketOperations, writer: Writer, objects: ObjectOperations,
        judge: Callable[[Check], Awaitable[Signed | None]],
    ) -> None:  # fmt: skip
        """`judge` has a signature checked against the keys that there are."""
        self._buckets = buckets
        self._writer = writer
        self._objects = objects
        self._judge = judge

    async def post(self, ask: Ask) -> Response:
        """`PostObject`."""
        form = await read_form(ask.request)
        fields = form.fields
        signed = await self._judge(lambda keys, now_s: verify_form(form, ask.bucket, keys, now_s))
        key = key_of(form.key)
        if not key:
            raise S3Error("InvalidArgument", "the form names no key")
        headers = fields | ({"x-amz-acl": fields["acl"]} if "acl" in fields else {})
        headers.pop("x-amz-decoded-content-length", None)  # a form's file is never in chunks
        request = checked(ask.operation, replace(ask.request, body=form.file, headers=headers), {})
        ask = replace(ask, request=request, key=key, signed=signed)
        notes = noted(headers)
        if "tagging" in fields:
            notes.tags = read_tags(key_of(fields["tagging"]))
        bucket = await self._buckets.open(ask, writes=True)
        goal = await self._objects.goal(ask, bucket, notes)
        stored = await self._writer.put(goal, Payload(request, None, md5=True), notes, {})
        return _answer(ask, stored.notes.etag, version_header(stored.notes))


def _answer(ask: Ask, etag: str, more: dict[str, str]) -> Response:
    """Answer as the form wishes."""
    fields, path = ask.headers, f"/{ask.bucket}/{quote(ask.key)}"
    headers = {"etag": f'"{etag}"', "location": path, **more}
    target = fields.get("success_action_redirect") or fields.get("redirect", "")
    if _is_address(target):
        told = urlencode({"bucket": ask.bucket, "key": ask.key, "etag": f'"{etag}"'})
        sign = "&" if urlsplit(target).query else "?"
        location = "".join(f"{target}{sign}{told}".splitlines())
        return Response(status=303, headers={**headers, "location": location})
    status = fields.get("success_action_status", "")
    if status == "201":
        shown = ask.key.decode("utf-8", "replace")
        answer = xml(
            "PostResponse",
            [("Location", path), ("Bucket", ask.bucket), ("Key", shown), ("ETag", f'"{etag}"')],
            201,
        )
        answer.headers = {**answer.headers, **headers}
        return answer
    return Response(status=200 if status == "200" else 204, headers=headers)


def _is_address(target: str) -> bool:
    """Tell whether a browser can be sent there; S3 passes over any other wish."""
    try:
        return urlsplit(target).scheme in {"http", "https"}
    except ValueError:
        return False
