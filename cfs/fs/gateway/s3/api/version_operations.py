"""The S3 operation that lists object versions."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from cfs.core.api.meta import Attr
from cfs.core.meta import access
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations, encoding_of, listing_options
from cfs.fs.gateway.s3.api.described_listings import description
from cfs.fs.gateway.s3.objects.listing import (
    CONCURRENCY,
    KEYS_MAX,
    ListedObject,
    Lister,
    ListQuery,
    Page,
)
from cfs.fs.gateway.s3.objects.metadata import concealed, derived_id, listed_metadata, size_of
from cfs.fs.gateway.s3.objects.tree import Bucket
from cfs.fs.gateway.s3.objects.versions import (
    NULL,
    Version,
    VersionEntry,
    Versions,
    is_taken,
    position_of,
)
from cfs.fs.gateway.s3.objects.walk import common_prefix
from cfs.fs.gateway.s3.protocol.conditions import xml_date
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.net.http.message import Response
from cfs.net.tasks import run_all

_END = "~"
"""A position after that of every version."""


class VersionOperations:
    """Handler for the S3 `ListObjectVersions` operation."""

    def __init__(self, buckets: BucketOperations, lister: Lister, versions: Versions) -> None:
        self._buckets = buckets
        self._lister = lister
        self._versions = versions

    async def list_versions(self, request: S3Request) -> Response:
        """Handle the S3 `ListObjectVersions` request."""
        bucket = await self._buckets.open(request)
        encode = encoding_of(request)
        prefix, delimiter, marker = map(request.key_in, ("prefix", "delimiter", "key-marker"))
        limit = request.number("max-keys", KEYS_MAX, KEYS_MAX)
        after = request.query.get("version-id-marker", "")
        if after and not marker:
            raise S3Error("InvalidArgument", "version-id-marker needs a key-marker")
        query = ListQuery(
            prefix, delimiter, marker, limit, continued=bool(marker), versions=True, prompt=True
        )
        results, more = await self._collect(bucket, query, after)
        page = results[:limit]
        elements: list[tuple[str, Content]] = [
            ("Name", request.bucket),
            ("Prefix", encode(prefix)),
            ("KeyMarker", encode(marker)),
            ("VersionIdMarker", after),
            ("MaxKeys", limit),
            ("IsTruncated", more),
        ]
        elements += listing_options(request, encode)
        if more:
            last = page[-1]
            elements.append(
                ("NextKeyMarker", encode(last if isinstance(last, bytes) else last.key))
            )
            if isinstance(last, Version):
                elements.append(("NextVersionIdMarker", last.position))
        for version in page:
            if isinstance(version, bytes):
                elements.append(("CommonPrefixes", [("Prefix", encode(version))]))
            else:
                name, details = _element(request, version, encode(version.key))
                details += await description(
                    self._buckets.open,
                    request,
                    version.key,
                    version.attr,
                    version.metadata,
                    version.id,
                )
                elements.append((name, details))
        return xml("ListVersionsResult", elements)

    async def _collect(
        self, bucket: Bucket, query: ListQuery, after: str
    ) -> tuple[list[Version | bytes], bool]:
        """Return at least a page of sorted versions and common prefixes, and whether more follow.

        `after` is the position or the id of the version at which the previous page ended.
        """
        results: list[Version | bytes] = []
        is_folded = common_prefix(query.after, query.prefix, query.delimiter)
        if after and query.after.startswith(query.prefix) and query.limit and not is_folded:
            results += await self._rest_of(bucket, query.after, after, query.limit + 1)
        while query.limit and len(results) <= query.limit:
            page = await self._lister.page(
                bucket, query._replace(limit=query.limit + 1 - len(results))
            )
            histories = _histories(page)
            while histories and (remaining := query.limit + 1 - len(results)) > 0:
                batch, histories = histories[:CONCURRENCY], histories[CONCURRENCY:]
                results += await self._expanded(bucket, batch, remaining)
            if not page.last:
                break
            query = query._replace(after=page.last, continued=True)
        return results, len(results) > query.limit

    async def _expanded(
        self, bucket: Bucket, histories: list[_History], remaining: int
    ) -> list[Version | bytes]:
        """Load the versions of listed S3 keys until the listing's page is full.

        The page has space for `remaining` results.
        """
        await run_all(partial(self._load_names, bucket), histories)
        wanted: list[_History] = []
        count = 0
        for history in histories:
            if count < remaining:
                wanted.append(history)
                count += len(history.names) + (history.entry is not None or history.is_common)
        await run_all(partial(self._describe, remaining), wanted)
        results: list[Version | bytes] = []
        for history in histories:
            if len(results) >= remaining:
                break
            # reads more only if versions were deleted meanwhile
            await self._describe(remaining, history)
            results += [history.key] if history.is_common else _redacted(bucket, history.all())
        return results

    async def _load_names(self, bucket: Bucket, history: _History) -> None:
        if history.has_older:
            entry = history.entry
            history.names = await self._versions.names(
                bucket, history.key, entry.attr.ino if entry else 0
            )
            if entry is not None and is_taken(history.names, entry.attr.ino, entry.metadata):
                entry.metadata.id = derived_id(entry.attr)

    async def _describe(self, limit: int, history: _History) -> None:
        while history.names and (count := limit - len(history.older)) > 0:
            names, history.names = history.names[:count], history.names[count:]
            history.older += await self._versions.described(history.key, names)

    async def _rest_of(self, bucket: Bucket, key: bytes, after: str, limit: int) -> list[Version]:
        """Return an S3 key's versions after a listing marker, which may have been deleted."""
        page = await self._lister.page(bucket, ListQuery(prefix=key, limit=1, versions=True))
        history = next((version for version in _histories(page) if version.key == key), None)
        if history is None:
            return []
        await self._load_names(bucket, history)
        current = history.all()
        if current and after in {current[0].id, current[0].position}:
            history.entry, history.has_newer = None, True
        else:
            if after == NULL:  # a client's own marker; its position is unknown once it is deleted
                nulls = (entry.name.decode() for entry in history.names if entry.id == NULL)
                after = max(nulls, default=_END)
            history.skip(after)
        await self._describe(limit, history)
        return _redacted(bucket, history.all(), await self._versions.newest_file(bucket, key))


@dataclass(slots=True)
class _History:
    """An object key or common prefix in an S3 version listing, with the versions read so far."""

    key: bytes
    entry: ListedObject | None
    has_older: bool
    is_common: bool
    names: list[VersionEntry] = field(default_factory=list)
    """The directory entries of noncurrent object versions that are not loaded yet."""
    older: list[Version] = field(default_factory=list)
    has_newer: bool = False
    """Whether an earlier page has listed a version that still exists."""

    def skip(self, position: str) -> None:
        """Leave out the versions up to a position."""
        names = [entry for entry in self.names if entry.name.decode() > position]
        self.has_newer, self.names = len(names) < len(self.names), names
        entry = self.entry
        if entry is not None and (
            self.has_newer or position_of(entry.attr, entry.metadata.id) <= position
        ):
            self.entry, self.has_newer = None, True

    def all(self) -> list[Version]:
        """Return the versions of an S3 key that a listing has read so far, newest first."""
        versions = list(self.older)
        if (entry := self.entry) is not None:
            attr, metadata = entry.attr, entry.metadata
            position = position_of(attr, metadata.id)
            versions.insert(0, Version(self.key, metadata.id or NULL, attr, metadata, position))
        return [
            version._replace(latest=not at and not self.has_newer)
            for at, version in enumerate(versions)
        ]


def _histories(page: Page) -> list[_History]:
    current = {entry.key: entry for entry in page.entries}
    older, common = set(page.with_history), set(page.common)
    return [
        _History(key, current.get(key), has_older=key in older, is_common=key in common)
        for key in sorted({*current, *older, *common})
    ]


def _redacted(bucket: Bucket, versions: list[Version], newest: Attr | None = None) -> list[Version]:
    """Hide the ETags and checksums of versions that the requester may not read.

    `newest`: the key's newest version that is no delete marker, unless it is among `versions`.
    """
    caller = bucket.principal.caller
    newest = newest or next(
        (version.attr for version in versions if not version.metadata.deleted), None
    )
    if caller is None or newest is None:
        return versions
    is_open = access.permits(newest, caller, access.READ)
    return [
        version._replace(metadata=listed_metadata(version.attr, version.metadata, caller))
        if is_open or version.attr.uid == caller.uid
        else version._replace(metadata=concealed(version.attr, version.metadata))
        for version in versions
    ]


def _element(
    request: S3Request, version: Version, key: str
) -> tuple[str, list[tuple[str, Content]]]:
    elements: list[tuple[str, Content]] = [
        ("Key", key),
        ("VersionId", version.id),
        ("IsLatest", version.latest),
        ("LastModified", xml_date(version.attr.mtime_ns, exact=version.metadata.imported)),
        ("Owner", request.user_elements(version.attr.uid)),
    ]
    if version.metadata.deleted:
        return "DeleteMarker", elements
    size = ("Size", size_of(version.attr))
    return "Version", [
        *elements,
        ("ETag", f'"{version.metadata.etag}"'),
        size,
        ("StorageClass", "STANDARD"),
    ]
