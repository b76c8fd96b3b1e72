"""Stores S3 objects atomically and durably.

A small body is read and verified before anything changes. A temporary file is then created in the
object's directory, written and renamed; if no other client uses the directory, all of that is one
entry in the shard's log. A large body is written to an unnamed file. Its parent directories are
created, and the file is linked, only once the body is complete and verified. A failed request
removes those directories again. `leftovers` covers a gateway crash between these steps.
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import CfsError, FsError
from cfs.core.meta import access, protection
from cfs.fs.client.files import Files
from cfs.fs.client.landing import Landing
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.gateway.s3.objects import inheritance
from cfs.fs.gateway.s3.objects.metadata import XATTR, Notes, read_notes
from cfs.fs.gateway.s3.objects.tree import TRIES, UMASK, Goal, Route, Spot, Tree, anew, busy, unless
from cfs.fs.gateway.s3.objects.unfinished import Unfinished
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.checking import DUE_MAX, Checks
from cfs.fs.gateway.s3.protocol.conditions import check_write
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.net.ports import Entropy, Threads

SMALL_BYTES = 1 << 20
"""A body up to this length is held in memory."""
PIECE_BYTES = 1 << 20
OBJECT_BYTES_MAX = 5 << 40

Fill = Callable[[int], Awaitable[Notes]]
"""Callback that writes an object's data to an open file and returns its metadata."""


class Stored(NamedTuple):
    """The attributes and metadata of a newly stored object."""

    attr: Attr
    notes: Notes


class Writer:
    """Writes S3 objects to the file system atomically."""

    def __init__(self, tree: Tree, threads: Threads, entropy: Entropy) -> None:
        self._files: Files = tree.files
        self.threads = threads
        self._checks = Checks(threads)
        self._unfinished = Unfinished(tree.files, entropy)
        self._buffers: list[Landing] = []

    async def put(
        self, goal: Goal, payload: Payload, notes: Notes, conditions: Mapping[str, str]
    ) -> Stored:
        """Store a request's body as an object. Raises S3Error or another CfsError."""
        length = payload.length
        if length is not None and length > OBJECT_BYTES_MAX:
            raise _too_large()
        if length is not None and length <= SMALL_BYTES:
            data = await payload.read(SMALL_BYTES)
            return await self.put_bytes(goal, data, summed(notes, payload), conditions)

        async def fill(handle: int) -> Notes:
            await self.receive(payload, handle)
            return summed(notes, payload)

        return await self.put_filled(goal, fill, conditions)

    async def put_bytes(
        self, goal: Goal, data: bytes, notes: Notes, conditions: Mapping[str, str]
    ) -> Stored:
        """Store a small object through a temporary file and a rename."""

        async def store(spot: Spot, existing: Attr | None) -> Stored:
            async with self._unfinished.name(spot.parent) as name:
                return await self._put_bytes(goal, spot, name, existing, data, notes, conditions)

        return await self._store_retrying(goal, conditions, store)

    async def _store_retrying(
        self, goal: Goal, conditions: Mapping[str, str],
        store: Callable[[Spot, Attr | None], Awaitable[Stored]],
    ) -> Stored:  # fmt: skip
        """Store an object at its destination, retrying if that changes concurrently."""
        async with _cleanup_on_failure(goal):
            for _ in range(TRIES):
                spot = await goal.find()
                existing = await self._check(spot, conditions)
                if existing is None and spot.occupied:
                    continue
                with suppress(_Moved):
                    stored = await store(spot, existing)
                    if goal.finish is not None:
                        await goal.finish(stored.attr)
                    return stored
            raise busy()

    async def _put_bytes(
        self, goal: Goal, spot: Spot, name: bytes, existing: Attr | None, data: bytes, notes: Notes,
        conditions: Mapping[str, str],
    ) -> Stored:  # fmt: skip
        files, parent = self._files, spot.parent
        try:
            handle, attr = await files.create_file(
                parent, name, inheritance.first_mode(spot, existing), os.O_WRONLY | os.O_EXCL,
                uid=spot.owner.uid, gid=spot.owner.gid, umask=UMASK, caller=spot.caller,
            )  # fmt: skip
        except FsError as error:
            raise _moved(error) from None
        try:
            await self._prepare(goal, spot, attr, existing)
            if data:
                await files.write(handle, 0, data)
            notes.ino, notes.version = attr.ino, attr.data_version + bool(data)
            await files.setxattr(attr.ino, XATTR, notes.encoded())
            await self._rename(spot, name, existing, conditions)
            await files.fsync(handle)
            attr = await files.getattr(attr.ino)
            if attr.data_version != notes.version:  # the data was committed in several steps
                notes.version = attr.data_version
                await files.setxattr(attr.ino, XATTR, notes.encoded())
                await files.fsync(handle)
            return Stored(attr, notes)
        finally:
            with trio.CancelScope(shield=True):
                await files.release(handle)

    async def put_filled(self, goal: Goal, fill: Fill, conditions: Mapping[str, str]) -> Stored:
        """Store a large object: `fill` writes an unnamed file, which is then linked into place."""
        files = self._files

        async def begin() -> tuple[int, Attr]:
            spot = await (goal.near or goal.find)()
            existing = await self._check(spot, conditions)
            return await files.create_unnamed(
                spot.parent, inheritance.first_mode(spot, existing), os.O_RDWR, uid=spot.owner.uid,
                gid=spot.owner.gid, umask=UMASK, caller=spot.caller,
            )  # fmt: skip

        handle, attr = await anew(begin)
        try:
            notes = await fill(handle)
            await files.fsync(handle)
            attr = await files.getattr(attr.ino)
            notes.ino, notes.version = attr.ino, attr.data_version
            await files.setxattr(attr.ino, XATTR, notes.encoded())

            async def name(spot: Spot, existing: Attr | None) -> Stored:
                await self._prepare(goal, spot, await files.getattr(attr.ino), existing)
                await self._name(spot, attr.ino, existing, conditions)
                await files.fsync(handle)
                return Stored(await files.getattr(attr.ino), notes)

            return await self._store_retrying(goal, conditions, name)
        finally:
            with trio.CancelScope(shield=True):
                await files.release(handle)

    async def _prepare(self, goal: Goal, spot: Spot, attr: Attr, existing: Attr | None) -> None:
        await inheritance.settle(self._files, attr, spot, existing)
        if goal.prepare is not None:
            await goal.prepare(await self._files.getattr(attr.ino), existing)

    async def _name(
        self, spot: Spot, ino: int, existing: Attr | None, conditions: Mapping[str, str]
    ) -> None:
        """Link an unnamed file at the object's location. Raises _Moved."""
        if existing is None:
            await self._link(spot, ino, spot.name)
            return
        async with self._unfinished.name(spot.parent) as name:
            await self._link(spot, ino, name)
            await self._rename(spot, name, existing, conditions)

    async def _link(self, spot: Spot, ino: int, name: bytes) -> None:
        try:
            await self._files.link(ino, spot.parent, name, caller=spot.caller)
        except FsError as error:
            raise _moved(error) from None

    async def _rename(
        self, spot: Spot, name: bytes, existing: Attr | None, conditions: Mapping[str, str]
    ) -> None:
        """Rename a temporary file over the object whose preconditions were checked."""
        conditional = "if-match" in conditions or "if-none-match" in conditions
        conditional |= spot.keep is not None or _is_hidden(spot)
        replaces = -1 if not conditional else 0 if existing is None else existing.ino
        flags = RENAME_NOREPLACE if conditional and existing is None else 0
        try:
            if spot.keep is not None and existing is not None:
                await spot.keep(existing)
            await self._files.rename(
                spot.parent, name, spot.parent, spot.name, flags, replaces=replaces,
                caller=spot.caller,
            )  # fmt: skip
        except FsError as error:
            raise _moved(error) from None

    async def _check(self, spot: Spot, conditions: Mapping[str, str]) -> Attr | None:
        """Check write preconditions and return the file to replace, if any. Raises S3Error."""
        return await anew(lambda: self._replaced(spot, conditions))

    async def _replaced(self, spot: Spot, conditions: Mapping[str, str]) -> Attr | None:
        existing = None
        if spot.name:
            with unless(errno.ENOENT):
                existing = await self._files.lookup(spot.parent, spot.name, caller=spot.caller)
        if existing is not None and spot.route is not None:
            _check_replaceable(spot, spot.route, existing)
        if "if-match" in conditions or "if-none-match" in conditions:
            etag = None if existing is None else (await read_notes(self._files, existing)).etag
            check_write(conditions, etag)
        return existing

    # --- bodies

    async def receive(self, payload: Payload, handle: int) -> None:
        """Write a body to an open file; checked and durable on return. Raises S3Error."""
        limits = self._files.client.limits  # the dirty data limit covers all bodies together
        landing = self._buffers.pop() if self._buffers else Landing(
            room_bytes=PIECE_BYTES, bytes_max=limits.dirty + limits.landing_spare
        )  # fmt: skip
        offset = 0
        async with self._checks.of(payload) as check:
            while count := await _fill(payload, landing.room):
                buffer = landing.room[:count]
                kept = landing.keep(count)
                await self._files.write(handle, offset, kept or bytes(buffer))
                if kept is None:
                    await check.caught_up()  # the next read reuses the buffer
                else:
                    await check.keep_near()
                offset += count
                if offset > OBJECT_BYTES_MAX:
                    raise _too_large()
            check.hand_on()
            await self._files.fsync(handle)  # until then dirty bytes hold on to the slabs
        landing.trim()
        self._buffers.append(landing)


@asynccontextmanager
async def _cleanup_on_failure(goal: Goal) -> AsyncIterator[None]:
    """Remove the directories created for an object if storing it fails."""
    try:
        yield
    except BaseException:
        if goal.leave is not None:
            with trio.CancelScope(shield=True), suppress(CfsError):
                await goal.leave()
        raise


async def _fill(payload: Payload, buffer: memoryview) -> int:
    """Read a request body into a buffer and return the byte count.

    Stops when the buffer is full, the body ends, or too much checksum work is pending.
    """
    size = 0
    while size < len(buffer) and (count := await payload.receive_into(buffer[size:])):
        size += count
        if len(payload.due) >= DUE_MAX:
            break
    return size


def summed(notes: Notes, payload: Payload) -> Notes:
    """Record the ETag and checksum of a fully received body in the object's metadata."""
    assert payload.md5 is not None
    notes.etag = payload.md5.digest().hex()
    if payload.checksum is not None:
        name, digest = payload.checksum
        notes.checksum = {name: digests.encode(digest.digest())}
    return notes


class _Moved(Exception):
    """Raised to retry a write whose destination changed concurrently."""


def _moved(error: FsError) -> Exception:
    """Convert an error that a concurrent change can cause to `_Moved`; keep any other."""
    if error.errno in {errno.ENOENT, errno.EEXIST, errno.ESTALE, errno.EISDIR}:
        return _Moved()
    return error


def _is_hidden(spot: Spot) -> bool:
    """Return whether an object is in a hidden area, where the shard checks no permissions."""
    return spot.route is not None and spot.parent != spot.route.guard.ino


def _check_replaceable(spot: Spot, route: Route, existing: Attr) -> None:
    """Check in advance that the user may replace an existing object. Raises FsError."""
    if _is_hidden(spot):
        route.check_removal(existing, spot.owner.caller)
    else:
        access.may_remove(route.guard, existing, spot.owner.caller)
        protection.check_entries(route.guard.ino, route.guard, removes=True)


def _too_large() -> S3Error:
    return S3Error("EntityTooLarge", f"the object exceeds the limit of {OBJECT_BYTES_MAX} bytes")
