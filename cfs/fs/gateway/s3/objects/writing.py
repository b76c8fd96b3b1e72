"""Stores S3 objects atomically and durably.

A body is read and verified before anything changes. One operation of the shard then stores it under
its name; the data of a large one is uploaded while it arrives. Below level 13, and in the few cases
that `_one_operation` lists, a temporary file is written and renamed instead. A large body that
cannot stay in memory is written to an unnamed file. Its parent directories are created, and the
file is linked, only once the body is complete and verified.
A failed request removes those directories again. `leftovers` covers a gateway crash between these
steps.

A body can take hours, and the last step can wait for an election. Whatever depends on the bucket's
settings or on the key's history is therefore decided after the body (`Destination.decide`), and the
last step replaces only the file that this decision has seen.
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import NamedTuple

import trio
from msgspec.structs import replace

from cfs.core.api.meta import Attr, Caller, Create, Store
from cfs.core.errors import CfsError, Condemned, FsError, suppress_errno
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import access, protection
from cfs.fs.client.early_upload import EarlyUpload
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.client.receive_buffer import ReceiveBuffer
from cfs.fs.client.whole_files import Contents, Joined
from cfs.fs.gateway.s3.objects import inheritance
from cfs.fs.gateway.s3.objects.metadata import XATTR, ObjectMetadata, read_metadata
from cfs.fs.gateway.s3.objects.permissions import Permissions
from cfs.fs.gateway.s3.objects.tree import (
    TRIES,
    UMASK,
    Destination,
    DirEntry,
    Location,
    Route,
    Tree,
    busy,
    retry_on_enoent,
)
from cfs.fs.gateway.s3.objects.unfinished import Unfinished
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.checking import DUE_MAX, Checks
from cfs.fs.gateway.s3.protocol.conditions import check_write
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.net.keyed_locks import KeyedLocks
from cfs.net.ports import Entropy, Threads

SMALL_BYTES = 1 << 20
"""Largest S3 upload body, in bytes, that is read whole before any of it is uploaded."""
PIECE_BYTES = 1 << 20
OBJECT_BYTES_MAX = 5 << 40
EXACT_TRIES = TRIES // 2
"""The lost races after which a plain overwrite replaces any file, so that it cannot starve."""

Fill = Callable[[int], Awaitable[ObjectMetadata]]
"""Callback that writes an S3 object's data to an open file and returns its metadata."""


class Stored(NamedTuple):
    """The attributes and metadata of a newly stored object."""

    attr: Attr
    metadata: ObjectMetadata


class Writer:
    """Writes S3 objects to the file system atomically."""

    def __init__(self, tree: Tree, threads: Threads, entropy: Entropy) -> None:
        self._files: Files = tree.files
        self.threads = threads
        self._checks = Checks(threads)
        self._unfinished = Unfinished(tree.files, entropy)
        self._names = KeyedLocks()
        self._buffers: list[ReceiveBuffer] = []

    async def put(
        self,
        destination: Destination,
        payload: Payload,
        metadata: ObjectMetadata,
        conditions: Mapping[str, str],
    ) -> Stored:
        """Store a request's body as an object. Raises S3Error or another CfsError."""
        length = payload.length
        if length is not None and length > OBJECT_BYTES_MAX:
            raise _too_large()
        if length is not None and length <= SMALL_BYTES:
            data = await payload.read(SMALL_BYTES)
            return await self.put_bytes(destination, data, summed(metadata, payload), conditions)
        if length is not None and (upload := await self._begin(destination, length, conditions)):
            await self._receive_whole(payload, upload)
            return await self.put_bytes(destination, upload, summed(metadata, payload), conditions)

        async def fill(handle: int) -> ObjectMetadata:
            await self.receive(payload, handle)
            return summed(metadata, payload)

        return await self.put_filled(destination, fill, conditions)

    async def put_bytes(
        self,
        destination: Destination,
        data: Contents,
        metadata: ObjectMetadata,
        conditions: Mapping[str, str],
    ) -> Stored:
        """Store an object whose contents are complete."""

        async def store(location: Location, existing: Attr | None, replaces: int) -> Stored:
            op = await self._one_operation(destination, location, existing, replaces)
            if op is not None:
                return await self._put_whole(op, data, metadata)
            if isinstance(data, Joined):
                raise _NeedsCopy
            body = data.data if isinstance(data, EarlyUpload) else data
            async with self._unfinished.name(location.parent) as name:
                return await self._put_bytes(
                    destination, location, name, existing, body, metadata, replaces
                )

        return await self._store_retrying(destination, conditions, store)

    async def put_joined(
        self,
        destination: Destination,
        parts: Sequence[Attr],
        reader: Caller | None,
        metadata: ObjectMetadata,
        conditions: Mapping[str, str],
    ) -> Stored | None:
        """Store the concatenation of some files with one operation; None if that is impossible."""
        if not self._may_store_whole(destination):
            return None
        location, _ = await retry_on_enoent(lambda: self._check_near(destination, conditions))
        if location.discards:
            return None
        joined = await self._files.whole_files.join(parts, reader)
        with suppress(_NeedsCopy, Condemned):
            return joined and await self.put_bytes(destination, joined, metadata, conditions)
        return None

    async def _store_retrying(
        self,
        destination: Destination,
        conditions: Mapping[str, str],
        store: Callable[[Location, Attr | None, int], Awaitable[Stored]],
    ) -> Stored:
        """Store an S3 object at its destination, retrying if that changes concurrently."""
        async with _cleanup_on_failure(destination):
            if destination.confirm is not None:
                await destination.confirm()
            try:
                return await self._try_storing(destination, conditions, store, is_locked=False)
            except _NeedsLock as needed:
                lock = needed.lock
            async with lock():
                return await self._try_storing(destination, conditions, store, is_locked=True)

    async def _try_storing(
        self,
        destination: Destination,
        conditions: Mapping[str, str],
        store: Callable[[Location, Attr | None, int], Awaitable[Stored]],
        *,
        is_locked: bool,
    ) -> Stored:
        for attempt in range(TRIES):
            location = await destination.find()
            with suppress(_Moved):
                # Requests for one key take turns, or all but one would have to start again.
                async with self._names.hold((location.parent, location.name)):
                    existing = await self._check(location, conditions)
                    if existing is None and location.occupied:
                        continue
                    location = await _decided(destination, location, existing)
                    if location.lock is not None and not is_locked:
                        raise _NeedsLock(location.lock)
                    replaces = _replaces(location, existing, conditions, attempt)
                    stored = await store(location, existing, replaces)
                if destination.finish is not None:
                    await destination.finish(stored.attr, location.settings)
                return stored
        raise busy()

    async def _one_operation(
        self,
        destination: Destination,
        location: Location,
        existing: Attr | None,
        replaces: int,
    ) -> Store | None:
        """Return the operation that stores an object, without its contents, if one can."""
        files, parent = self._files, location.parent
        # An operation meets the quotas last, when a discarded version would be gone already.
        if location.discards or not self._may_store_whole(destination):
            return None
        try:
            kept_as = None if location.keep is None else await location.keep(existing)
            others = (existing and existing.ino, kept_as and kept_as.parent)
            if any(ino and shard_of(Ino(ino)) != shard_of(Ino(parent)) for ino in others):
                return None
            directory = await files.getattr(parent)
            permissions = await _permissions(destination, directory, location, existing)
        except FsError as error:
            raise _moved(error) from None
        return Store(
            parent=parent,
            name=location.name,
            ino=await files.whole_files.new_number(parent),
            mode=permissions.mode,
            uid=permissions.uid,
            gid=permissions.gid,
            xattrs=tuple(permissions.xattrs()),
            mtime_ns=destination.modified_ns,
            kept_as=kept_as and (kept_as.parent, kept_as.name),
            replaces=0 if existing is None else replaces,
            caller=location.caller,
        )

    def _may_store_whole(self, destination: Destination) -> bool:
        return destination.prepare is None and self._files.whole_files.available

    async def _put_whole(self, op: Store, data: Contents, metadata: ObjectMetadata) -> Stored:
        metadata.ino, metadata.version = op.ino, 1 + bool(data)
        op = replace(op, xattrs=(*op.xattrs, (XATTR, metadata.encoded())))
        try:
            return Stored(await self._files.whole_files.store(op, data), metadata)
        except FsError as error:
            is_far = error.errno == errno.EXDEV and op.replaces == -1  # another file has the name
            raise (_Moved() if is_far else _moved(error)) from None

    async def keep(self, attr: Attr | None, version: DirEntry | None) -> None:
        """Link an object as a noncurrent version, if it needs a name there and that is free."""
        if attr is not None and version is not None:
            with suppress_errno(errno.EEXIST):
                await self._files.link(attr.ino, *version)

    async def _put_bytes(
        self,
        destination: Destination,
        location: Location,
        name: bytes,
        existing: Attr | None,
        data: bytes | memoryview,
        metadata: ObjectMetadata,
        replaces: int,
    ) -> Stored:
        files, parent = self._files, location.parent
        try:
            handle, attr = await files.create_file(
                parent,
                name,
                inheritance.first_mode(location, existing),
                os.O_WRONLY | os.O_EXCL,
                uid=location.owner.uid,
                gid=location.owner.gid,
                umask=UMASK,
                caller=location.caller,
            )
        except FsError as error:
            raise _moved(error) from None
        try:
            await self._prepare(destination, location, attr, existing)
            for at in range(0, len(data), PIECE_BYTES):
                await files.write(handle, at, bytes(data[at : at + PIECE_BYTES]))
            await self._date(destination, attr)
            metadata.ino, metadata.version = attr.ino, attr.data_version + bool(data)
            await files.setxattr(attr.ino, XATTR, metadata.encoded())
            await self._rename(location, name, existing, replaces)
            await files.fsync(handle)
            attr = await files.getattr(attr.ino)
            if attr.data_version != metadata.version:  # the data was committed in several steps
                metadata.version = attr.data_version
                await files.setxattr(attr.ino, XATTR, metadata.encoded())
                await files.fsync(handle)
            return Stored(attr, metadata)
        finally:
            with trio.CancelScope(shield=True):
                await files.release(handle)

    async def put_filled(
        self, destination: Destination, fill: Fill, conditions: Mapping[str, str]
    ) -> Stored:
        """Store a large object: `fill` writes an unnamed file, which is then linked into place."""
        files = self._files

        async def begin() -> tuple[int, Attr]:
            location, existing = await self._check_near(destination, conditions)
            return await files.create_unnamed(
                location.parent,
                inheritance.first_mode(location, existing),
                os.O_RDWR,
                uid=location.owner.uid,
                gid=location.owner.gid,
                umask=UMASK,
                caller=location.caller,
            )

        handle, attr = await retry_on_enoent(begin)
        try:
            metadata = await fill(handle)
            await self._date(destination, attr)
            await files.fsync(handle)
            attr = await files.getattr(attr.ino)
            metadata.ino, metadata.version = attr.ino, attr.data_version

            async def name(location: Location, existing: Attr | None, replaces: int) -> Stored:
                await files.setxattr(attr.ino, XATTR, metadata.encoded())
                await self._prepare(destination, location, await files.getattr(attr.ino), existing)
                await self._name(location, attr.ino, existing, replaces)
                await files.fsync(handle)
                return Stored(await files.getattr(attr.ino), metadata)

            return await self._store_retrying(destination, conditions, name)
        finally:
            with trio.CancelScope(shield=True):
                await files.release(handle)

    async def _date(self, destination: Destination, attr: Attr) -> None:
        if destination.modified_ns is not None:
            await self._files.setattr(attr.ino, mtime_ns=destination.modified_ns)

    async def _prepare(
        self, destination: Destination, location: Location, attr: Attr, existing: Attr | None
    ) -> None:
        try:
            directory = await self._files.getattr(location.parent)
        except FsError as error:
            raise _moved(error) from None
        permissions = await _permissions(destination, directory, location, existing)
        await inheritance.settle(self._files, attr, permissions)
        if destination.prepare is not None:
            await destination.prepare(await self._files.getattr(attr.ino), existing)

    async def _name(
        self, location: Location, ino: int, existing: Attr | None, replaces: int
    ) -> None:
        """Link a newly written unnamed file into place as an S3 object.

        Raises _Moved.
        """
        if existing is None:
            if location.keep is not None:
                await location.keep(None)
            await self._link(location, ino, location.name)
            return
        async with self._unfinished.name(location.parent) as name:
            await self._link(location, ino, name)
            await self._rename(location, name, existing, replaces)

    async def _link(self, location: Location, ino: int, name: bytes) -> None:
        try:
            await self._files.link(ino, location.parent, name, caller=location.caller)
        except FsError as error:
            raise _moved(error) from None

    async def _rename(
        self, location: Location, name: bytes, existing: Attr | None, replaces: int
    ) -> None:
        """Rename a temporary file over the S3 object whose preconditions were checked."""
        flags = 0 if replaces else RENAME_NOREPLACE
        try:
            if location.keep is not None:
                await self.keep(existing, await location.keep(existing))
            await self._files.rename(
                location.parent,
                name,
                location.parent,
                location.name,
                flags,
                replaces=replaces,
                caller=location.caller,
            )
        except FsError as error:
            raise _moved(error) from None

    async def _check_near(
        self, destination: Destination, conditions: Mapping[str, str]
    ) -> tuple[Location, Attr | None]:
        """Like `_check`, at the tentative location, which needs no new directories."""
        location = await (destination.near or destination.find)()
        return location, await self._check(location, conditions)

    async def _check(self, location: Location, conditions: Mapping[str, str]) -> Attr | None:
        """Check write preconditions and return the file to replace, if any. Raises S3Error."""
        return await retry_on_enoent(lambda: self._replaced(location, conditions))

    async def _replaced(self, location: Location, conditions: Mapping[str, str]) -> Attr | None:
        existing = None
        if location.name:
            with suppress_errno(errno.ENOENT):
                existing = await self._files.lookup(
                    location.parent, location.name, caller=location.caller
                )
        if existing is not None and location.route is not None:
            _check_replaceable(location, location.route, existing)
        if "if-match" in conditions or "if-none-match" in conditions:
            etag = None if existing is None else (await read_metadata(self._files, existing)).etag
            check_write(conditions, etag)
        return existing

    # --- bodies

    async def _begin(
        self, destination: Destination, length: int, conditions: Mapping[str, str]
    ) -> EarlyUpload | None:
        """Check a large object before its body is read; return its upload, if it can have one."""

        async def begin() -> EarlyUpload | None:
            location, _ = await self._check_near(destination, conditions)
            if location.discards:
                return None
            owner = location.owner
            new = Create(parent=location.parent, name=b"", mode=0, uid=owner.uid, gid=owner.gid)
            return await self._files.whole_files.begin(length, new)

        return await retry_on_enoent(begin) if self._may_store_whole(destination) else None

    async def _receive_whole(self, payload: Payload, upload: EarlyUpload) -> None:
        """Read a body into an upload; checked and durable on return. Raises S3Error."""
        whole_files = self._files.whole_files
        async with whole_files.uploading(upload), self._checks.of(payload) as check:
            while (at := payload.received) < len(upload.data):
                count = await _fill(payload, upload.data[at : at + PIECE_BYTES])
                await check.throttle()
                await whole_files.received(upload, count)
            await payload.expect_end()

    async def receive(self, payload: Payload, handle: int) -> None:
        """Write a body to an open file; checked and durable on return. Raises S3Error."""
        limits = self._files.client.limits  # the dirty data limit covers all bodies together
        receive_buffer = (
            self._buffers.pop()
            if self._buffers
            else ReceiveBuffer(
                request_bytes=PIECE_BYTES, bytes_max=limits.dirty + limits.receive_spare
            )
        )
        offset = 0
        async with self._checks.of(payload) as check:
            while count := await _fill(payload, receive_buffer.free_area):
                buffer = receive_buffer.free_area[:count]
                kept = receive_buffer.keep(count)
                await self._files.write(handle, offset, kept or bytes(buffer))
                if kept is None:
                    await check.drain()  # the next read reuses the buffer
                else:
                    await check.throttle()
                offset += count
                if offset > OBJECT_BYTES_MAX:
                    raise _too_large()
            check.submit()
            await self._files.fsync(handle)  # until then dirty bytes hold on to the slabs
        receive_buffer.trim()
        self._buffers.append(receive_buffer)


async def _decided(destination: Destination, location: Location, existing: Attr | None) -> Location:
    if destination.decide is None:
        return location
    try:
        return await destination.decide(location, existing)
    except FsError as error:
        raise _moved(error) from None


async def _permissions(
    destination: Destination, directory: Attr, location: Location, existing: Attr | None
) -> Permissions:
    wanted = inheritance.wanted(directory, location, existing)
    if destination.permit is None:
        return wanted
    return await destination.permit(wanted, location, existing)


def _replaces(
    location: Location, existing: Attr | None, conditions: Mapping[str, str], attempt: int
) -> int:
    """Return the only inode that a new object may replace; 0 for none, and -1 for any."""
    conditional = "if-match" in conditions or "if-none-match" in conditions
    conditional |= location.keep is not None or _is_hidden(location)
    # Versioning can be enabled, and a version stored, while the operation is on its way.
    conditional |= location.settings is not None and attempt < EXACT_TRIES
    return -1 if not conditional else 0 if existing is None else existing.ino


@asynccontextmanager
async def _cleanup_on_failure(destination: Destination) -> AsyncIterator[None]:
    """Remove the directories created for an S3 object if storing it fails."""
    try:
        yield
    except BaseException:
        if destination.clean_up is not None:
            with trio.CancelScope(shield=True), suppress(CfsError):
                await destination.clean_up()
        raise


async def _fill(payload: Payload, buffer: memoryview) -> int:
    """Read an S3 request body into a buffer and return the byte count.

    Stops when the buffer is full, the body ends, or too much checksum work is pending.
    """
    size = 0
    while size < len(buffer) and (count := await payload.receive_into(buffer[size:])):
        size += count
        if len(payload.due) >= DUE_MAX:
            break
    return size


def summed(metadata: ObjectMetadata, payload: Payload) -> ObjectMetadata:
    """Record the ETag and checksum of a fully received body in the S3 object's metadata.

    An imported object keeps the ETag that it has.
    """
    assert payload.md5 is not None
    metadata.etag = metadata.etag or payload.md5.digest().hex()
    if payload.sums:
        metadata.checksum = {n: digests.encode(sum_.digest()) for n, sum_ in payload.sums.items()}
    return metadata


class _Moved(Exception):
    """Raised to retry a write whose destination changed concurrently."""


class _NeedsLock(Exception):
    """Raised to start a write again under the lock of its location."""

    def __init__(self, lock: Callable[[], AbstractAsyncContextManager[None]]) -> None:
        self.lock = lock


class _NeedsCopy(Exception):
    """Raised if one operation cannot store joined parts at their destination."""


def _moved(error: FsError) -> Exception:
    """Convert an S3 write's error to a retry signal if a concurrent change may have caused it."""
    if error.errno in {errno.ENOENT, errno.EEXIST, errno.ESTALE, errno.EISDIR}:
        return _Moved()
    return error


def _is_hidden(location: Location) -> bool:
    """Return whether an S3 object is stored in a hidden gateway directory, not at its path.

    The shard checks no permissions there.
    """
    return location.route is not None and location.parent != location.route.guard.ino


def _check_replaceable(location: Location, route: Route, existing: Attr) -> None:
    """Check in advance that the user may replace an existing object. Raises FsError."""
    if _is_hidden(location):
        route.check_removal(existing, location.owner.caller)
    else:
        access.may_remove(route.guard, existing, location.owner.caller)
        protection.check_entries(route.guard.ino, route.guard, removes=True)


def _too_large() -> S3Error:
    return S3Error("EntityTooLarge", f"the object exceeds the limit of {OBJECT_BYTES_MAX} bytes")
