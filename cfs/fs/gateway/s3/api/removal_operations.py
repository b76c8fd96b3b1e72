"""The operations that remove objects."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.lock_operations import LockOperations
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects.metadata import read_notes, size_of
from cfs.fs.gateway.s3.objects.tree import Found, Tree
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.protocol.conditions import check_removal
from cfs.fs.gateway.s3.protocol.documents import Content, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import DOCUMENT_BYTES_MAX, Ask, key_of, xml
from cfs.net.http.message import Response
from cfs.net.tasks import run_all

REMOVED_MAX = 1000
"""Objects removed by one request."""
AT_ONCE = 16


class Wanted(NamedTuple):
    """An object or a version that is to go, and what it must be; `""`: anything."""

    key: bytes
    version: str
    etag: str = ""
    modified: str = ""
    size: str = ""


class RemovalOperations:
    """Carries them out."""

    def __init__(
        self, buckets: BucketOperations, tree: Tree, versions: Versions, locks: LockOperations
    ) -> None:
        self._locks = locks
        self._buckets = buckets
        self._tree = tree
        self._versions = versions

    async def remove(self, ask: Ask) -> Response:
        """`DeleteObject`: done, too, when there is none."""
        bucket = await self._buckets.open(ask, writes=True)
        match = (
            ask.headers.get(name, "")
            for name in ("if-match", "x-amz-if-match-last-modified-time", "x-amz-if-match-size")
        )
        headers = await self._removed(
            ask, bucket, Wanted(ask.key, ask.query.get("versionId", ""), *match)
        )
        await self._tree.files.sync_names()
        return Response(status=204, headers=headers)

    async def remove_many(self, ask: Ask) -> Response:
        """`DeleteObjects`: each by itself; the answer names those that stay, and why."""
        await self._buckets.open(replace(ask, action="") if ask.user else ask, writes=True)
        body = await Payload(ask.request, ask.signed).read(DOCUMENT_BYTES_MAX)
        tree = parse(body, "Delete")
        names = ("VersionId", "ETag", "LastModifiedTime", "Size")
        wanted = [
            Wanted(key_of(one.get("Key")), *(one.get(name, "").strip() for name in names))
            for one in tree.all("Object")
        ]
        if not 0 < len(wanted) <= REMOVED_MAX:
            raise S3Error("MalformedXML", f"name 1 to {REMOVED_MAX} objects")
        ends: dict[Wanted, S3Error | dict[str, str]] = {}

        async def remove(one: Wanted) -> None:
            alone = replace(ask, key=one.key, query={"versionId": one.version})
            try:
                bucket = await self._buckets.open(alone, writes=True)  # policies speak of keys
                ends[one] = await self._removed(alone, bucket, one)
            except CfsError as error:
                ends[one] = translated(error)

        await run_all(remove, dict.fromkeys(wanted), at_once=AT_ONCE)
        await self._tree.files.sync_names()
        quiet = tree.get("Quiet", "").strip().lower() == "true"
        told = [_end(one, ends[one]) for one in wanted]
        told = [end for end in told if end[0] == "Error" or not quiet]
        return xml("DeleteResult", told)

    async def _removed(self, ask: Ask, bucket: Admitted, wanted: Wanted) -> dict[str, str]:
        """Remove an object or a version of it; give the headers that tell what that left."""
        key, version, *match = wanted
        condition = partial(self._check, wanted) if any(match) else None
        if version and condition is not None:
            await self._versions.locate(bucket, key, version)
        if version:
            unlocked = partial(self._locks.before_removal, ask, bucket, condition)
            marker = await self._versions.remove_version(bucket, key, version, unlocked)
            told = {"x-amz-version-id": version}
        else:
            left = await self._versions.remove(bucket, key, condition)
            marker, told = bool(left), {"x-amz-version-id": left} if left else {}
        return told | ({"x-amz-delete-marker": "true"} if marker else {})

    async def _check(self, wanted: Wanted, found: Found) -> None:
        """Raise PreconditionFailed if what is there is not what is meant."""
        notes = await read_notes(self._tree.files, found.attr)
        there_is = notes.etag, found.attr.mtime_ns, size_of(found.attr)
        check_removal(wanted.etag, wanted.modified, wanted.size, there_is)


def _end(wanted: Wanted, end: S3Error | dict[str, str]) -> tuple[str, list[tuple[str, Content]]]:
    """Tell what became of an object that was to go."""
    said: list[tuple[str, Content]] = [("Key", wanted.key.decode("utf-8", "replace"))]
    if wanted.version:
        said.append(("VersionId", wanted.version))
    if isinstance(end, S3Error):
        return "Error", [*said, ("Code", end.name), ("Message", str(end))]
    if "x-amz-delete-marker" in end:
        said.append(("DeleteMarker", True))
        said.append(("DeleteMarkerVersionId", end["x-amz-version-id"]))
    return "Deleted", said
