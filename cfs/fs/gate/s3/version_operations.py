"""The operation on versions: listing them."""

from __future__ import annotations

from cfs.fs.gate.s3.ask import Ask, xml
from cfs.fs.gate.s3.bucket_operations import BucketOperations, encoding_of, folding
from cfs.fs.gate.s3.conditions import xml_date
from cfs.fs.gate.s3.documents import Content
from cfs.fs.gate.s3.listing import AT_ONCE, KEYS_MAX, Lister, Wish, folded
from cfs.fs.gate.s3.notes import size_of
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
        wish = Wish(prefix, delimiter, marker, most, going_on=bool(marker))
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
        page = await self._lister.page(bucket, wish)
        kept = await self._versions.directories(bucket)
        current = {entry.key: entry for entry in page.entries}
        if after and (entry := await self._lister.entry(bucket, wish.after)) is not None:
            current[wish.after] = entry
        folds = set(page.common)
        ahead = _ahead({*kept, *current}, folds, wish, page.last, within=bool(after))
        begun = ahead[: wish.most + 1]
        older: dict[bytes, list[Version]] = {}

        async def look(key: bytes) -> None:
            but = current[key].attr.ino if key in current else 0
            older[key] = await self._versions.of(key, kept[key], but)

        await run_all(look, [key for key in begun if key in kept and key not in folds],
                      at_once=AT_ONCE)  # fmt: skip
        found: list[Version | bytes] = []
        for one in begun:
            if one in folds:
                found.append(one)
                continue
            versions = older.get(one, [])
            if one in current:
                entry = current[one]
                versions.insert(0, Version(one, entry.notes.id or NULL, entry.attr, entry.notes))
            if versions:
                versions[0] = versions[0]._replace(latest=True)
            if one == wish.after:
                ids = [version.id for version in versions]
                del versions[: ids.index(after) + 1 if after in ids else 0]
            found += versions
        more = bool(page.last) or len(ahead) > len(begun) or len(found) > wish.most
        if more and begun and not found:  # all of these went at this very moment
            return await self._from(bucket, wish._replace(after=begun[-1]), "")
        return found, wish.most > 0 and more


def _ahead(
    known: set[bytes], folds: set[bytes], wish: Wish, last: bytes, *, within: bool
) -> list[bytes]:
    """Give the keys and common prefixes of a page in order; `folds`: those known, more are added.

    `last`: where the page ends. `within`: the one before it ended within the versions of a key.
    """
    names = []
    for key in known:
        over = key < wish.after or (key == wish.after and not within)
        fold = folded(key, wish.prefix, wish.delimiter)
        if over or not key.startswith(wish.prefix) or (last and key > last):
            continue
        if not fold:
            names.append(key)
        elif fold > wish.after:
            folds.add(fold)
    return sorted([*folds, *names])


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
