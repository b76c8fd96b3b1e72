"""The S3 operations that delete objects."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.lock_operations import LockOperations
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.metadata import read_metadata, size_of
from cfs.fs.gateway.s3.objects.tree import ObjectFile, Tree
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.protocol.conditions import check_removal
from cfs.fs.gateway.s3.protocol.documents import Content, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import DOCUMENT_BYTES_MAX, S3Request, key_of, xml
from cfs.net.http.message import Response
from cfs.net.tasks import run_all

REMOVED_MAX = 1000
"""Maximum number of objects in one `DeleteObjects` request."""
CONCURRENCY = 16


class Deletion(NamedTuple):
    """An S3 object or version to delete, with preconditions; an empty string matches anything."""

    key: bytes
    version: str
    etag: str = ""
    modified: str = ""
    size: str = ""


class RemovalOperations:
    """Handlers for the S3 operations that delete objects."""

    def __init__(
        self, buckets: BucketOperations, tree: Tree, versions: Versions, locks: LockOperations
    ) -> None:
        self._locks = locks
        self._buckets = buckets
        self._tree = tree
        self._versions = versions

    async def remove(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteObject` request, which also succeeds for a missing key."""
        bucket = await self._buckets.open(request, writes=True)
        match = (
            request.headers.get(name, "")
            for name in ("if-match", "x-amz-if-match-last-modified-time", "x-amz-if-match-size")
        )
        headers = await self._delete(
            request, bucket, Deletion(request.key, request.query.get("versionId", ""), *match)
        )
        await self._tree.files.sync_names()
        return Response(status=204, headers=headers)

    async def remove_many(self, request: S3Request) -> Response:
        """Handle S3 `DeleteObjects`: delete each key independently and report the failures."""
        await self._buckets.open(
            replace(request, action="") if request.user else request, writes=True
        )
        body = await Payload(request.http, request.signed).read(DOCUMENT_BYTES_MAX)
        tree = parse(body, "Delete")
        names = ("VersionId", "ETag", "LastModifiedTime", "Size")
        wanted = [
            Deletion(key_of(item.get("Key")), *(item.get(name, "").strip() for name in names))
            for item in tree.all("Object")
        ]
        if not 0 < len(wanted) <= REMOVED_MAX:
            raise S3Error("MalformedXML", f"the request must list 1 to {REMOVED_MAX} objects")
        results: dict[Deletion, S3Error | dict[str, str]] = {}
        contended = self._tree.files.client.cache.contended

        async def remove(item: Deletion) -> None:
            names = partial(keys.names_on, item.key)
            try:
                results[item] = await contended.along(names, self._delete_listed(request, item))
            except CfsError as error:
                results[item] = translated(error)

        await run_all(remove, dict.fromkeys(wanted), at_once=CONCURRENCY)
        await self._tree.files.sync_names()
        quiet = tree.get("Quiet", "").strip().lower() == "true"
        elements = [_result_element(item, results[item]) for item in wanted]
        elements = [result for result in elements if result[0] == "Error" or not quiet]
        return xml("DeleteResult", elements)

    async def _delete_listed(self, request: S3Request, wanted: Deletion) -> dict[str, str]:
        single = replace(request, key=wanted.key, query={"versionId": wanted.version})
        single = await self._buckets.with_identity(single)
        bucket = await self._buckets.open(single, writes=True)  # policies apply per key
        return await self._delete(single, bucket, wanted)

    async def _delete(
        self, request: S3Request, bucket: Admitted, wanted: Deletion
    ) -> dict[str, str]:
        """Delete an S3 object or version; return the version id and delete marker headers."""
        key, version, *match = wanted
        condition = partial(self._check, wanted) if any(match) else None
        if version and condition is not None:
            await self._versions.locate(bucket, key, version)
        if version:
            unlocked = partial(self._locks.before_removal, request, bucket, condition)
            marker = await self._versions.remove_version(bucket, key, version, unlocked)
            headers = {"x-amz-version-id": version}
        else:
            marker_id = await self._versions.remove(bucket, key, condition)
            marker, headers = bool(marker_id), {"x-amz-version-id": marker_id} if marker_id else {}
        return headers | ({"x-amz-delete-marker": "true"} if marker else {})

    async def _check(self, wanted: Deletion, file: ObjectFile) -> None:
        """Raise PreconditionFailed unless an S3 object meets the conditions of its deletion."""
        metadata = await read_metadata(self._tree.files, file.attr)
        actual = metadata.etag, file.attr.mtime_ns, size_of(file.attr)
        check_removal(wanted.etag, wanted.modified, wanted.size, actual)


def _result_element(
    wanted: Deletion, result: S3Error | dict[str, str]
) -> tuple[str, list[tuple[str, Content]]]:
    """Return the `Deleted` or `Error` element for one key of `DeleteObjects`."""
    elements: list[tuple[str, Content]] = [("Key", wanted.key.decode("utf-8", "replace"))]
    if wanted.version:
        elements.append(("VersionId", wanted.version))
    if isinstance(result, S3Error):
        return "Error", [*elements, ("Code", result.name), ("Message", str(result))]
    if "x-amz-delete-marker" in result:
        elements.append(("DeleteMarker", True))
        elements.append(("DeleteMarkerVersionId", result["x-amz-version-id"]))
    return "Deleted", elements
