"""The operation on versions: listing them."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from cfs.core.api.meta import Attr
from cfs.core.meta import access
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations, encoding_of, folding
from cfs.fs.gateway.s3.objects.listing import AT_ONCE, KEYS_MAX, Entry, Lister, Page, Wish
from cfs.fs.gateway.s3.objects.metadata import concealed, listed_notes, size_of
from cfs.fs.gateway.s3.objects.tree import Bucket
from cfs.fs.gateway.s3.objects.versions import NULL, Kept, Version, Versions
from cfs.fs.gateway.s3.protocol.conditions import xml_date
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import Ask, xml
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
            found += await self._rest_of(bucket, wish.after, after, wish.most + 1)
        while wish.most and len(found) <= wish.most:
            page = await self._lister.page(bucket, wish._replace(most=wish.most + 1 - len(found)))
            histories = _histories(page)
            while histories and (room := wish.most + 1 - len(found)) > 0:
                batch, histories = histories[:AT_ONCE], histories[AT_ONCE:]
                found += await self._expanded(bucket, batch, room)
            if not page.last:
                break
            wish = wish._replace(after=page.last, going_on=True)
        return found, len(found) > wish.most

    async def _expanded(
        self, bucket: Bucket, histories: list[_History], room: int
    ) -> list[Version | bytes]:
        """Give the versions of some keys, until there are `room` of them or no more."""
        await run_all(partial(self._name, bucket), histories)
        wanted: list[_History] = []
        count = 0
        for history in histories:
            if count < room:
                wanted.append(history)
                count += len(history.names) + (history.entry is not None or history.is_common)
        await run_all(partial(self._describe, room), wanted)
        found: list[Version | bytes] = []
        for history in histories:
            if len(found) >= room:
                break
            await self._describe(room, history)  # only if versions went meanwhile
            found += [history.key] if history.is_common else _shown(bucket, history.all())
        return found

    async def _name(self, bucket: Bucket, history: _History) -> None:
        if history.has_older:
            entry = history.entry
            names = await self._versions.names(bucket, history.key, entry.attr.ino if entry else 0)
            # a snapshot restore may have made a copy of a noncurrent version current
            history.names = [one for one in names if entry is None or one.id != entry.notes.id]

    async def _describe(self, most: int, history: _History) -> None:
        while history.names and (count := most - len(history.older)) > 0:
            names, history.names = history.names[:count], history.names[count:]
            history.older += await self._versions.described(history.key, names)

    async def _rest_of(self, bucket: Bucket, key: bytes, after: str, most: int) -> list[Version]:
        """Give the versions of a key that follow one of them; all, if that one has gone."""
        page = await self._lister.page(bucket, Wish(prefix=key, most=1, versions=True))
        history = next((one for one in _histories(page) if one.key == key), None)
        if history is None:
            return []
        await self._name(bucket, history)
        ids = [one.id for one in history.names]
        is_current = history.entry is not None and (history.entry.notes.id or NULL) == after
        if not is_current and after not in ids:
            await self._describe(most, history)
            return _shown(bucket, history.all())
        del history.names[: 0 if is_current else ids.index(after) + 1]
        await self._describe(most, history)
        return _shown(bucket, history.older, await self._versions.newest_file(bucket, key))


@dataclass(slots=True)
class _History:
    """A key or a common prefix of a page, and as much of its versions as has been read."""

    key: bytes
    entry: Entry | None
    has_older: bool
    is_common: bool
    names: list[Kept] = field(default_factory=list)
    """Of the noncurrent versions that are not in `older` yet."""
    older: list[Version] = field(default_factory=list)

    def all(self) -> list[Version]:
        """Return the versions that have been read, from the latest on."""
        versions = list(self.older)
        if (entry := self.entry) is not None:
            versions.insert(0, Version(self.key, entry.notes.id or NULL, entry.attr, entry.notes))
        return [one._replace(latest=not at) for at, one in enumerate(versions)]


def _histories(page: Page) -> list[_History]:
    current = {entry.key: entry for entry in page.entries}
    older, common = set(page.with_history), set(page.common)
    return [
        _History(key, current.get(key), has_older=key in older, is_common=key in common)
        for key in sorted({*current, *older, *common})
    ]


def _shown(bucket: Bucket, versions: list[Version], newest: Attr | None = None) -> list[Version]:
    """Conceal the digests of versions that the visitor may not read.

    `newest`: the key's newest version that is no delete marker, unless it is among `versions`.
    """
    caller = bucket.visitor.caller
    newest = newest or next((one.attr for one in versions if not one.notes.deleted), None)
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
