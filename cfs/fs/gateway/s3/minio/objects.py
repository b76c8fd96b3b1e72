"""Copies the versions of a bucket's objects from MinIO, with their times, tags and locks.

A pass keeps no state: it compares each key's versions with those in CFS, and copies what differs.
A version's id in CFS is derived from its time and its id in MinIO (`metadata.imported_id`), so the
versions keep their order in whichever order they arrive. The newest is copied first, so that a pass
that dies never leaves an older one current.

A key that has a version which no import has stored was written in CFS, and is left alone. MinIO
may take long to answer, so this is checked again before a version is replaced, hidden or deleted.

A listing is no evidence for a deletion: MinIO serves `a/b` beside an object `a`, but omits it
(`hidden`). The copy of a key goes when MinIO answers that the key does not exist. The copy of one
version goes when a listing of just its key has other versions, but not that one.
"""

from __future__ import annotations

import re
import stat
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, closing
from functools import partial
from typing import TypeVar, TypeVarTuple

import trio

from cfs.core import levels
from cfs.core.api.meta import Attr
from cfs.core.api.protection import UNPROTECTED
from cfs.core.errors import CfsError, Corrupt, Refused
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.object_operations import parse_metadata
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.minio.hidden import Search
from cfs.fs.gateway.s3.minio.source import Download, Rejected, Source, Version
from cfs.fs.gateway.s3.minio.tally import Tally
from cfs.fs.gateway.s3.objects import leftovers, locks
from cfs.fs.gateway.s3.objects.listing import Lister, ListQuery
from cfs.fs.gateway.s3.objects.metadata import (
    EMPTY,
    XATTR,
    ObjectMetadata,
    imported_id,
    key_digest,
    origin_of,
    read_metadata,
)
from cfs.fs.gateway.s3.objects.new_objects import NewObject
from cfs.fs.gateway.s3.objects.tree import Destination, Location, ObjectFile, Tree
from cfs.fs.gateway.s3.objects.versions import NULL, Versions
from cfs.fs.gateway.s3.objects.versions import Version as Held
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.net.http.message import Request
from cfs.net.ports import Entropy, Threads, WallClock
from cfs.net.retry import retry
from cfs.net.tasks import open_tasks, run_all

CONCURRENCY = 16
RETRY_S = 60.0
"""How long a request or a key is tried again while MinIO or the cluster does not answer."""
PAUSE_S = 1.0
_MD5 = re.compile(r"[0-9a-f]{32}")
_MOVE = "Move that other object in MinIO, and delete all its versions"
_WRITTEN = "it was written in CFS, and is left as it is; delete it to copy it again"
_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class Copier:
    """Brings the objects of buckets up to date. `delete` also removes what MinIO has deleted."""

    def __init__(
        self,
        *,
        files: Files,
        source: Source,
        tally: Tally,
        clock: WallClock,
        threads: Threads,
        entropy: Entropy,
        delete: bool = False,
    ) -> None:
        self.files, self.source, self.tally = files, source, tally
        self._clock, self._threads, self.delete = clock, threads, delete
        self.tree = Tree(files, clock, entropy)
        self._writer = Writer(self.tree, threads, entropy)
        self._versions = Versions(self.tree, self._writer, clock, entropy)
        self._lister = Lister(self.tree)

    @property
    def has_users(self) -> bool:
        """Whether the cluster's feature level has S3 users."""
        return self.files.client.router.level() >= levels.S3_USERS

    async def ask(self, call: Callable[[*_Args], _T], *arguments: *_Args) -> _T:
        """Make a blocking call to MinIO, and repeat it while that cannot be reached."""
        attempt = partial(self._threads.run, call, *arguments)
        return await retry(attempt, pause_s=PAUSE_S, deadline=trio.current_time() + RETRY_S)

    async def copy_bucket(self, bucket: Admitted) -> int:
        """Copy all keys, and count them. Raises CfsError if a listing fails.

        A key's failure goes to the tally.
        """
        await leftovers.sweep(self.tree, bucket)  # of an interrupted pass
        send, receive = trio.open_memory_channel[tuple[bytes, list[Version] | None]](0)
        search = Search(lambda pattern: self.ask(self.source.inspect, bucket.name, pattern))
        listed = 0

        async def work() -> None:
            nonlocal listed
            async for key, history in receive:
                listed += history is not None
                await self._try_key(bucket, key, history)

        async with open_tasks() as workers:
            for _ in range(CONCURRENCY):
                workers.start_soon(work)
            failure = await self._produce(bucket, send, search)
        await self.files.sync_names()
        if failure is not None:
            raise failure
        await self._copy_hidden(bucket, search)
        return listed + len(search.found)

    async def empty_bucket(self, bucket: Admitted) -> None:
        """Remove the imported keys of a bucket that MinIO has removed. Raises CfsError."""

        async def remove(key: bytes) -> None:
            try:
                versions = await self._held(bucket, key)
                if all(_is_copy(bucket, one) for one in versions):
                    for held in reversed(versions):
                        await self._remove(bucket, held)
                        self.tally.counts.deleted += 1
            except CfsError as error:
                self.tally.fail(f"{bucket.name}/{key.decode(errors='replace')}: {error}")

        async for page in self._held_pages(bucket):
            await run_all(remove, page, at_once=CONCURRENCY)
        await leftovers.remove(self.tree, bucket)

    async def has_other_name(self, bucket: Admitted) -> bool:
        """Return whether a bucket's objects were imported under another bucket's name."""
        page = await self._lister.page(bucket, ListQuery())
        imported = [entry for entry in page.entries if entry.metadata.imported]
        return bool(imported) and all(
            entry.metadata.key != key_digest(bucket.name, entry.key) for entry in imported
        )

    # --- listing

    async def _produce(
        self,
        bucket: Admitted,
        send: trio.MemorySendChannel[tuple[bytes, list[Version] | None]],
        search: Search,
    ) -> CfsError | None:
        """Send MinIO's keys with their versions, and those that only CFS lists with None."""
        histories, held_keys = self._histories(bucket, {}), self._held_keys(bucket)
        try:
            async with send, aclosing(histories), aclosing(held_keys):
                held = await anext(held_keys, None) if self.delete else None
                async for history in histories:
                    key = history[0].key
                    while held is not None and held <= key:
                        if held < key:
                            await send.send((held, None))
                        held = await anext(held_keys, None)
                    await send.send((key, history))
                    await search.add(key)
                await search.finish()
                while held is not None:
                    await send.send((held, None))
                    held = await anext(held_keys, None)
        except CfsError as error:
            return error
        return None

    async def _copy_hidden(self, bucket: Admitted, search: Search) -> None:
        """Copy the keys below others that MinIO lists when asked for them, and report the rest."""

        async def copy(key: bytes) -> None:
            if history := await self._history(bucket, key):
                await self._try_key(bucket, key, history)
            elif not await self.ask(self.source.is_gone, bucket.name, key):
                self.tally.fail(
                    f"bucket {bucket.name}: {key.decode(errors='replace')} cannot be copied, since "
                    f"MinIO does not list it below the key of another object. {_MOVE}"
                )

        await run_all(copy, sorted(search.found), at_once=CONCURRENCY)
        await self.files.sync_names()
        if search.failure is not None:
            self.tally.fail(
                f"bucket {bucket.name}: objects below the key of another may be missing, because "
                f"the search for them has stopped: {search.failure}"
            )

    async def _histories(
        self, bucket: Admitted, first: dict[str, str]
    ) -> AsyncGenerator[list[Version], None]:
        """Yield the versions of each of MinIO's keys, newest first."""
        after: dict[str, str] | None = first
        history: dict[str, Version] = {}
        key = b""
        while after is not None:
            versions, after = await self.ask(self.source.versions, bucket.name, after)
            for version in versions:
                if history and version.key != key:
                    yield list(history.values())
                    history = {}
                key = version.key
                history.setdefault(version.id, version)
        if history:
            yield list(history.values())

    async def _held_keys(self, bucket: Admitted) -> AsyncGenerator[bytes, None]:
        async with aclosing(self._held_pages(bucket)) as pages:
            async for page in pages:
                for key in page:
                    yield key

    async def _held_pages(self, bucket: Admitted) -> AsyncGenerator[list[bytes], None]:
        query = ListQuery(versions=True)
        while True:
            page = await self._lister.page(bucket, query)
            yield sorted({*(entry.key for entry in page.entries), *page.with_history})
            if not page.last:
                return
            query = query._replace(after=page.last, continued=True)

    async def _history(self, bucket: Admitted, key: bytes) -> list[Version]:
        """List the versions of one key."""
        prefix = {"prefix": key.decode("utf-8", "surrogateescape")}
        async with aclosing(self._histories(bucket, prefix)) as histories:
            first = await anext(histories, None)
        return first if first and first[0].key == key else []

    # --- one key

    async def _try_key(self, bucket: Admitted, key: bytes, history: list[Version] | None) -> None:
        try:
            if history is None:
                if not any(_is_copy(bucket, one) for one in await self._held(bucket, key)):
                    return
                history = []
            attempt = partial(self._copy_key, bucket, key, history)
            await retry(attempt, pause_s=PAUSE_S, deadline=trio.current_time() + RETRY_S)
        except CfsError as error:
            is_gone = isinstance(error, Rejected) and error.status in {404, 412}
            if is_gone and await self._has_changed(bucket, history):
                self.tally.counts.postponed += 1
            else:
                self.tally.fail(f"{bucket.name}/{key.decode(errors='replace')}: {error}")

    async def _has_changed(self, bucket: Admitted, history: list[Version] | None) -> bool:
        """Return whether MinIO now lists other versions of a key, so that a later pass can help."""
        if not history:
            return False
        try:
            now = await self._history(bucket, history[0].key)
        except CfsError:
            return False
        before, after = ([(v.id, v.etag, v.modified_ns) for v in each] for each in (history, now))
        return before != after

    async def _copy_key(self, bucket: Admitted, key: bytes, history: list[Version]) -> None:
        counts, held = self.tally.counts, await self._copies(bucket, key)
        by_origin = {origin_of(one.id): one for one in held}
        for version, version_id in zip(history, self._ids(history), strict=True):
            is_newest = version is history[0]
            if version.headers is None and not version.is_marker:
                version = await self._threads.run(self.source.described, bucket.name, version)  # noqa: PLW2901
            same = by_origin.pop(origin_of(version_id or NULL), None)
            if same is not None and (version_id or _is_same(same, version)):
                changed = await self._describe(bucket, same, version)
                counts.updated += changed
                counts.unchanged += not changed
            else:
                if same is not None and (version.is_marker or not is_newest):
                    await self._remove(bucket, same)
                stored = await self._store(bucket, version, version_id, is_newest=is_newest)
                await self._describe(bucket, stored, version)
                counts.copied += 1
                counts.copied_bytes += version.size
            if is_newest and version.is_marker:
                await self._versions.retire(bucket, key, partial(self._check_copy, bucket, key))
        if self.delete and by_origin:
            await self._remove_deleted(bucket, key, by_origin)

    async def _remove_deleted(
        self, bucket: Admitted, key: bytes, unlisted: dict[str, Held]
    ) -> None:
        """Remove those versions of a key, given by origin, whose deletion MinIO confirms."""
        history = await self._history(bucket, key)
        if not history and not await self.ask(self.source.is_gone, bucket.name, key):
            raise Refused(
                "MinIO has it but does not list it, as happens below the key of another object; "
                f"its copy stays, and may be outdated. {_MOVE}"
            )
        kept = {origin_of(version_id or NULL) for version_id in self._ids(history)}
        for origin, held in sorted(unlisted.items(), key=lambda item: item[1].latest):
            if origin not in kept:
                await self._remove(bucket, held)
                self.tally.counts.deleted += 1

    async def _copies(self, bucket: Admitted, key: bytes) -> list[Held]:
        """Return a key's versions in CFS. Raises Refused unless an import has stored them all."""
        held = await self._held(bucket, key)
        if not all(_is_copy(bucket, one) for one in held):
            raise Refused(_WRITTEN)
        return held

    async def _check_copy(self, bucket: Admitted, key: bytes, file: ObjectFile) -> None:
        """Raise Refused unless an import has stored the file that is about to be removed."""
        if stat.S_ISREG(file.attr.mode):
            metadata = await read_metadata(self.files, file.attr)
            if not _is_copy(bucket, Held(key, metadata.id, file.attr, metadata, "")):
                raise Refused(_WRITTEN)

    async def _held(self, bucket: Admitted, key: bytes) -> list[Held]:
        file = await self.tree.lookup(bucket, key)
        if file is None or not stat.S_ISREG(file.attr.mode):
            return await self._versions.of(bucket, key)
        metadata = await read_metadata(self.files, file.attr)
        current = Held(key, metadata.id or NULL, file.attr, metadata, "", latest=True)
        return [current, *await self._versions.of(bucket, key, exclude=file.attr.ino)]

    def _ids(self, history: list[Version]) -> list[str]:
        """Return the versions' ids in CFS, which sort as they do, and before any later write."""
        ids, time_ns, now_ns = [], 0, self._clock.time_ns()
        for version in reversed(history):
            time_ns = max(min(version.modified_ns, now_ns), time_ns + 1)
            ids.append("" if version.id == NULL else imported_id(time_ns, version.id))
        return ids[::-1]

    async def _store(
        self, bucket: Admitted, version: Version, version_id: str, *, is_newest: bool
    ) -> Held:
        async def place(metadata: ObjectMetadata) -> Destination:
            destination = await self._versions.begin_imported(
                bucket, version.key, metadata, version_id, version.modified_ns,
                is_current=is_newest and not version.is_marker,
            )  # fmt: skip
            if (decide := destination.decide) is not None:

                async def checked(location: Location, existing: Attr | None) -> Location:
                    await self._copies(bucket, version.key)
                    return await decide(location, existing)

                destination = destination._replace(decide=checked)
            owner = bucket.principal
            return NewObject(self.files, bucket, owner.uid, owner.gid, None).at(destination)

        if version.is_marker:
            metadata = ObjectMetadata(deleted=True, etag=EMPTY)
            stored = await self._writer.put_bytes(await place(metadata), b"", metadata, {})
        else:
            with closing(
                await self._threads.run(self.source.download, bucket.name, version)
            ) as got:
                metadata = parse_metadata(got.headers)
                metadata.tags = dict(version.tags)
                advance = partial(self._advance, bucket.name)
                payload = _verified(
                    _Body(got, version.size, self._threads, advance), metadata, version
                )
                try:
                    stored = await self._writer.put(await place(metadata), payload, metadata, {})
                except S3Error as error:
                    if error.name != "BadDigest":
                        raise
                    raise Corrupt("the bytes that MinIO sends do not match its checksum") from None
        return Held(version.key, version_id or NULL, stored.attr, stored.metadata, "")

    def _advance(self, bucket: str, count: int) -> None:
        self.tally.advance(count, bucket)

    async def _describe(self, bucket: Admitted, held: Held, version: Version) -> bool:
        """Set MinIO's tags and lock on a stored version; return whether any differed."""
        if version.is_marker:
            return False
        if has_other_tags := held.metadata.tags != version.tags:
            held.metadata.tags = dict(version.tags)
            await self.files.setxattr(held.attr.ino, XATTR, held.metadata.encoded())
        return await self._lock(bucket, held, version.headers or {}) or has_other_tags

    async def _lock(self, bucket: Admitted, held: Held, headers: Mapping[str, str]) -> bool:
        mode, until, hold = (headers.get(name, "") for name in locks.HEADERS)
        wanted = locks.read_retention(mode.upper(), until, "InvalidArgument") if mode else None
        protection, now_ns = held.attr.protection or UNPROTECTED, self._clock.time_ns()
        wanted, has = (
            one if one is not None and one.until_ns > now_ns else None
            for one in (wanted, protection.retention)
        )
        is_held = hold.upper() == locks.ON
        if (has, protection.legal_hold) == (wanted, is_held):
            return False
        await locks.anchor(self.tree, bucket, held.key)
        retention, ino = self.files.retention, held.attr.ino
        if has is not None and wanted is None:
            await retention.clear(ino, bypass_governance=True)
        await retention.set(ino, retention=wanted, legal_hold=is_held, bypass_governance=True)
        return True

    async def _remove(self, bucket: Admitted, held: Held) -> None:
        await self._lock(bucket, held, {})
        is_copy = partial(self._check_copy, bucket, held.key)
        await self._versions.remove_version(bucket, held.key, held.id, is_copy)


class _Body:
    """A download from MinIO as the body of an upload."""

    def __init__(
        self, download: Download, length: int, threads: Threads, advance: Callable[[int], None]
    ) -> None:
        self.length: int | None = length
        self.download, self._threads, self._advance = download, threads, advance

    async def receive_into(self, buffer: memoryview) -> int:
        count = await self._threads.run(self.download.read_into, buffer)
        self._advance(count)
        return count

    async def line(self, limit: int) -> bytes:
        raise NotImplementedError

    async def read(self, limit: int) -> bytes:
        raise NotImplementedError


def _verified(body: _Body, metadata: ObjectMetadata, version: Version) -> Payload:
    """Keep a version's ETag and checksum, and verify those that describe its bytes as a whole."""
    received, expected = body.download.headers, {}
    metadata.etag = version.etag
    if _MD5.fullmatch(version.etag) and "x-amz-server-side-encryption" not in received:
        expected["content-md5"] = digests.encode(bytes.fromhex(version.etag))
    for name in [name for name in digests.named_in(received) if name in digests.ALGORITHMS][:1]:
        value = received[digests.PREFIX + name]
        if "-" in value or received.get("x-amz-checksum-type") == "COMPOSITE":
            metadata.checksum, metadata.composite = {name: value}, True
        elif "-" not in version.etag or "x-amz-checksum-type" in received:
            expected[digests.PREFIX + name] = value
    request = Request(
        id="", method="PUT", path="", query="", headers=expected, body=body, peer="", secure=False
    )
    return Payload(request, None, md5=True)


def _is_copy(bucket: Admitted, held: Held) -> bool:
    """Return whether a version was imported under its key, and not moved or cloned there."""
    return held.metadata.imported and held.metadata.key == key_digest(bucket.name, held.key)


def _is_same(held: Held, version: Version) -> bool:
    """Return whether a `null` version, whose id says nothing, is still the one that MinIO has."""
    if (held.attr.mtime_ns, held.metadata.deleted) != (version.modified_ns, version.is_marker):
        return False
    return version.is_marker or (held.metadata.etag, held.attr.size) == (version.etag, version.size)
