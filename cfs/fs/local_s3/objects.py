"""Lists, reads, stores and deletes objects, with the S3 requests that the user could send.

A *path* is an object's key as text. A *folder* is a path that ends with a slash.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from datetime import datetime
from typing import Literal
from urllib.parse import unquote

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.errors import CfsError, Refused
from cfs.core.meta import access
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX, ListQuery, Page
from cfs.fs.gateway.s3.objects.metadata import ObjectMetadata
from cfs.fs.gateway.s3.objects.tree import Bucket
from cfs.fs.gateway.s3.protocol.documents import Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.local_s3.gateway import LocalGateway, Requester, request_for
from cfs.net.http.message import Body, Response
from cfs.net.tasks import run_all

CONCURRENCY = 16


class ObjectEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A file, a folder or a delete marker. For an entry of the trash, the time is its deletion."""

    path: str
    type: Literal["file", "directory", "marker"]
    size: int | None = None
    modified_ms: int | None = None
    owner: str = ""
    version: str = ""
    latest: bool = False


class ObjectPage(msgspec.Struct, frozen=True, kw_only=True):
    """Entries by path. Pass `next` as `after` for the following ones; it is empty at the end."""

    entries: list[ObjectEntry]
    next: str
    partial: bool = False
    """Whether the trash was too large to be searched in full."""


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """How many files were changed, and the errors of the others. `next` continues a folder."""

    done: int
    failures: dict[str, str] = {}
    next: str = ""


class Objects:
    """One bucket, as one user sees it."""

    def __init__(self, local: LocalGateway, requester: Requester, bucket: str) -> None:
        self.local = local
        self.requester = requester
        self.bucket = bucket

    async def page(self, prefix: str, after: str, limit: int, *, flat: bool = False) -> ObjectPage:
        """List the paths that start with a prefix: up to the next slash, unless `flat`."""
        query = {"list-type": "2", "fetch-owner": "true", **listing(prefix, limit, flat=flat)}
        if after:
            query["continuation-token"] = after
        result = await self._list(query, "ListBucketResult")
        return ObjectPage(entries=_entries(result), next=result.get("NextContinuationToken", ""))

    async def pages(self) -> AsyncGenerator[tuple[Bucket, Page], None]:
        """Yield the bucket with each page of all its objects, without encoding them."""
        request = request_for(
            self.requester, "GET", self.bucket, query=listing("", KEYS_MAX, flat=True)
        )
        query = ListQuery(limit=KEYS_MAX)
        while query.after or not query.continued:
            _, bucket = await self.local.admit(self.requester, request)
            page = await self.local.gateway.lister.page(bucket, query)
            yield bucket, page
            query = query._replace(after=page.last, continued=True)

    async def versions(self, prefix: str, after: str, limit: int) -> ObjectPage:
        """List like `page`, with every version and delete marker, newest first."""
        position, _, path = after.partition("/")
        query = {"versions": "", "key-marker": path, "version-id-marker": position}
        result = await self._list(query | listing(prefix, limit), "ListVersionsResult")
        path = _decoded(result.get("NextKeyMarker", ""))
        following = path and f"{result.get('NextVersionIdMarker', '')}/{path}"
        return ObjectPage(entries=_entries(result), next=following)

    async def read(self, path: str, version: str, headers: Mapping[str, str]) -> Response:
        """Return an object, whose body is a stream unless it is small."""
        return await self._send("GET", path, _version(version), headers)

    async def describe(self, path: str, version: str) -> tuple[Attr, ObjectMetadata, bool]:
        """Return the attributes and metadata of an object that the user may read.

        The flag says whether the file itself records that its owner has stored it. It is not set
        where S3 users, or all users under `BucketOwnerEnforced`, store objects in that name.
        """
        request = request_for(self.requester, "GET", self.bucket, path, query=_version(version))
        parsed, bucket = await self.local.admit(self.requester, request)
        file, metadata = await self.local.gateway.objects.find(bucket, parsed.key, version)
        access.check(file.attr, bucket.principal.caller, access.READ)
        is_open = bucket.private or bool(bucket.settings.ownership)
        has_users = any(user.owner in {None, bucket.attr.uid} for user in parsed.access.users)
        is_shared = bucket.is_owner_enforced or (is_open and has_users)
        is_doubtful = is_shared and file.attr.uid == bucket.attr.uid
        is_recorded = (metadata.uploader, metadata.ino) == (file.attr.uid, file.attr.ino)
        return file.attr, metadata, is_recorded and not is_doubtful

    async def write(self, path: str, body: Body, kind: str, *, replace: bool) -> str:
        """Store an object with a media type, and return its ETag; durable on return."""
        headers = {"content-type": kind} | ({} if replace else {"if-none-match": "*"})
        try:
            return (await self._send("PUT", path, {}, headers, body)).headers["etag"]
        except S3Error as error:
            if error.name != "PreconditionFailed":
                raise
            raise Refused(f"{path} exists; choose to replace it, or use another name") from None

    async def delete(self, path: str, version: str = "") -> None:
        """Delete an object, or one version of it for ever."""
        await self._send("DELETE", path, _version(version))

    async def _list(self, query: Mapping[str, str], name: str) -> Tree:
        return _parsed(await self._send("GET", "", query), name)

    async def _send(
        self,
        method: str,
        path: str,
        query: Mapping[str, str],
        headers: Mapping[str, str] | None = None,
        body: Body | bytes = b"",
    ) -> Response:
        request = request_for(
            self.requester, method, self.bucket, path, query=query, headers=headers, body=body
        )
        return await self.local.send(self.requester, request)


async def bucket_page(
    local: LocalGateway, requester: Requester, prefix: str, after: str, limit: int
) -> ObjectPage:
    """List a user's buckets as directories."""
    query = {"prefix": prefix, "continuation-token": after, "max-buckets": str(limit)}
    response = await local.send(requester, request_for(requester, "GET", "", query=query))
    result = _parsed(response, "ListAllMyBucketsResult")
    entries = [
        ObjectEntry(path=b.get("Name"), type="directory", modified_ms=_ms(b.get("CreationDate")))
        for buckets in result.all("Buckets")
        for b in buckets.all()
    ]
    return ObjectPage(entries=entries, next=result.get("ContinuationToken", ""))


def listing(prefix: str, limit: int, *, flat: bool = False) -> dict[str, str]:
    """Return the query parameters that all listings of a bucket share."""
    query = {"prefix": prefix, "max-keys": str(limit), "encoding-type": "url"}
    return query if flat else query | {"delimiter": "/"}


async def for_each(
    page: ObjectPage, change: Callable[[str], Awaitable[None]], at_once: int = CONCURRENCY
) -> Progress:
    """Apply a change to every path of a page, also after one has failed."""
    failures: dict[str, str] = {}

    async def attempt(entry: ObjectEntry) -> None:
        try:
            await change(entry.path)
        except CfsError as error:
            failures[entry.path] = str(translated(error))

    await run_all(attempt, page.entries, at_once=at_once)
    return Progress(done=len(page.entries) - len(failures), failures=failures, next=page.next)


def _version(version: str) -> dict[str, str]:
    return {"versionId": version} if version else {}


def _parsed(response: Response, name: str) -> Tree:
    assert isinstance(response.body, bytes)
    return parse(response.body, name)


def _entries(result: Tree) -> list[ObjectEntry]:
    entries = []
    for element in result.all():
        if element.name == "CommonPrefixes":
            entries.append(ObjectEntry(path=_decoded(element.get("Prefix")), type="directory"))
        elif element.name in {"Contents", "Version", "DeleteMarker"}:
            is_marker = element.name == "DeleteMarker"
            entry = ObjectEntry(
                path=_decoded(element.get("Key")),
                type="marker" if is_marker else "file",
                size=None if is_marker else int(element.get("Size")),
                modified_ms=_ms(element.get("LastModified")),
                owner=element.all("Owner")[0].get("DisplayName"),
                version=element.get("VersionId", ""),
                latest=element.flag("IsLatest"),
            )
            entries.append(entry)
    return sorted(entries, key=lambda entry: entry.path)


def _decoded(text: str) -> str:
    return unquote(text, errors="surrogateescape")


def _ms(date: str) -> int:
    return int(datetime.fromisoformat(date).timestamp() * 1000)
