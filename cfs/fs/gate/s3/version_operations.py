"""The operation on versions: listing them."""

from __future__ import annotations

from collections.abc import Mapping

from cfs.core.meta import access
from cfs.fs.gate.s3.ask import Ask, xml
from cfs.fs.gate.s3.bucket_operations import BucketOperations, encoding_of, folding
from cfs.fs.gate.s3.conditions import xml_date
from cfs.fs.gate.s3.documents import Content
from cfs.fs.gate.s3.errors import S3Error
from cfs.fs.gate.s3.listing import AT_ONCE, KEYS_MAX, Entry, Lister, Page, Wish
from cfs.fs.gate.s3.notes import concealed, listed_notes, size_of
from cfs.fs.gate.s3.tree import Bucket
from cfs.fs.gate.s3.versions import NULL, Version, Versions
from cfs.net.http.message import Response
from cfs.net.tasks import run_all


class VersionOperations:
    """Carries it out."""

    def __init__(self, buckets: BucketOperations, lister: Lister, versions: Versions) -> None:
        self._buckets = buckets
        self._lister = lister
        self._versions = versions

    async def list_versions(self, ask: Ask) -> Response:
        """`ListObjectVersions`."""
        bucket = await self._buckets.open(ask)
        encode = encoding_of(ask)
        prefix, delimiter, marker = map(ask.key_in, ("prefix", "delimiter", "key-marker"))
        most = ask.number("max-keys", KEYS_MAX, KEYS_MAX)
        after = ask.query.get("version-id-marker", "")
        if after and not marker:
            raise S3Error("InvalidArgument", "version-id-marker needs a key-marker")
        wish = Wish(prefix, delimiter, marker, most, going_on=bool(marker), versions=True)
        found, more = await self._from(bucket, wish, after)
        shown = found[:most]
        said: list[tuple[str, Content]] = [
            ("Name", ask.bucket), ("Prefix", encode(prefix)), ("KeyMarker", encode(marker)),
            ("VersionIdMarker", after), ("MaxKeys", most), ("IsTruncated", more),
        ]  # fmt: skip
        said += folding(ask, encode)
        if more:
            last = shown[-1]
            said.append(("NextKeyMarker", encode(last if isinstance(last, bytes) else last.key)))
            if isinstance(last, Version):
                said.append(("NextVersionIdMarker", last.id))
        for one in shown:
            if isinstance(one, bytes):
                said.append(("CommonPrefixes", [("Prefix", encode(one))]))
            else:
                said.append(_element(ask, one, encode(one.key)))
        return xml("ListVersionsResult", said)

    async def _from(
        self, bucket: Bucket, wish: Wish, after: str
    ) -> tuple[list[Version | bytes], bool]:
        """Give versions and common prefixes in order, a page at least, and whether more follow it.

        `after`: a version of the key at which the page before this one ended.
        """
        found: list[Version | bytes] = []
        if after and wish.after.startswith(wish.prefix) and wish.most:
            found += await self._rest_of(bucket, wish.after, after)
        while wish.most and len(found) <= wish.most:
            page = await self._lister.page(bucket, wish._replace(most=wish.most + 1 - len(found)))
            current = {entry.key: entry for entry in page.entries}
            names = sorted({*current, *page.with_history, *page.common})
            for at in range(0, len(names), AT_ONCE):
                if len(found) <= wish.most:
                    found += await self._expanded(bucket, names[at : at + AT_ONCE], page, current)
            if not page.last:
                break
            wish = wish._replace(after=page.last, going_on=True)
        return found, len(found) > wish.most

    async def _expanded(
        self, bucket: Bucket, names: list[bytes], page: Page, current: Mapping[bytes, Entry]
    ) -> list[Version | bytes]:
        """Replace each key by its versions; common prefixes stay."""
        older: dict[bytes, list[Version]] = {}

        async def look(key: bytes) -> None:
            but = current[key].attr.ino if key in current else 0
            older[key] = await self._versions.of(bucket, key, but)

        await run_all(look, set(page.with_history).intersection(names))
        found: list[Version | bytes] = []
        common = set(page.common)
        for name in names:
            found += [name] if name in common else _all(bucket, current.get(name), older.get(name))
        return found

    async def _rest_of(self, bucket: Bucket, key: bytes, after: str) -> list[Version]:
        """Give the versions of a key that follow one of them."""
        page = await self._lister.page(bucket, Wish(prefix=key, most=1, versions=True))
        entry = next((entry for entry in page.entries if entry.key == key), None)
        older = None
        if key in page.with_history:
            older = await self._versions.of(bucket, key, entry.attr.ino if entry else 0)
        versions = _all(bucket, entry, older)
        ids = [version.id for version in versions]
        return versions[ids.index(after) + 1 if after in ids else 0 :]


def _all(bucket: Bucket, entry: Entry | None, older: list[Version] | None) -> list[Version]:
    """Give all versions of a key, with digests only of those that the visitor may read."""
    versions = list(older or ())
    if entry is not None:
        versions.insert(0, Version(entry.key, entry.notes.id or NULL, entry.attr, entry.notes))
    if versions:
        versions[0] = versions[0]._replace(latest=True)
    caller = bucket.visitor.caller
    newest = next((one.attr for one in versions if not one.notes.deleted), None)
    if caller is None or newest is None:
        return versions
    is_open = access.permits(newest, caller, access.READ)
    return [
        one._replace(notes=listed_notes(one.attr, one.notes, caller))
        if is_open or one.attr.uid == caller.uid
        else one._replace(notes=concealed(one.attr, one.notes))
        for one in versions
    ]


def _element(ask: Ask, version: Version, key: str) -> tuple[str, Content]:
    said: list[tuple[str, Content]] = [
        ("Key", key), ("VersionId", version.id), ("IsLatest", version.latest),
        ("LastModified", xml_date(version.attr.mtime_ns)),
        ("Owner", ask.person(version.attr.uid)),
    ]  # fmt: skip
    if version.notes.deleted:
        return "DeleteMarker", said
    size = ("Size", size_of(version.attr))
    return "Version", [
        *said,
        ("ETag", f'"{version.notes.etag}"'),
        size,
        ("StorageClass", "STANDARD"),
    ]
