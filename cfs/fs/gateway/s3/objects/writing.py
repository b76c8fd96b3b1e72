"""Storing objects: whole or not at all, and durable when it returns.

A short body is read and checked before anything changes. Then a file is made beside the place of
the object, filled, and renamed to it; where this gateway works alone in the directory all that is
one entry of the shard's log. A long body goes to a file without a name, which gets one, and the
directories that lead there, when all is there and right. A request that fails takes those away
again; for what a gateway leaves that dies between these steps, see `leftovers`.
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
"""Writes the bytes of an object to an open file; gives what is to be noted of it."""


class Stored(NamedTuple):
    """An object as it was stored."""

    attr: Attr
    notes: Notes


class Writer:
    """Puts objects in their places."""

    def __init__(self, tree: Tree, threads: Threads, entropy: Entropy) -> None:
        self._files: Files = tree.files
        self.threads = threads
        self._checks = Checks(threads)
        self._unfinished = Unfinished(tree.files, entropy)
        self._landings: list[Landing] = []

    async def put(
        self, goal: Goal, payload: Payload, notes: Notes, conditions: Mapping[str, str]
    ) -> Stored:
        """Store the body of a request. Raises S3Error and the error tree."""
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
        """Store a few bytes; see the module."""

        async def store(spot: Spot, there: Attr | None) -> Stored:
            async with self._unfinished.name(spot.parent) as name:
                return await self._put_bytes(goal, spot, name, there, data, notes, conditions)

        return await self._settle(goal, conditions, store)

    async def _settle(
        self, goal: Goal, conditions: Mapping[str, str],
        store: Callable[[Spot, Attr | None], Awaitable[Stored]],
    ) -> Stored:  # fmt: skip
        """Store at the goal, in place of what is there; anew when that has moved meanwhile."""
        async with _making_way(goal):
            for _ in range(TRIES):
                spot = await goal.find()
                there = await self._check(spot, conditions)
                if there is None and spot.occupied:
                    continue
                with suppress(_Moved):
                    stored = await store(spot, there)
                    if goal.finish is not None:
                        await goal.finish(stored.attr)
                    return stored
            raise busy()

    async def _put_bytes(
        self, goal: Goal, spot: Spot, name: bytes, there: Attr | None, data: bytes, notes: Notes,
        conditions: Mapping[str, str],
    ) -> Stored:  # fmt: skip
        files, parent = self._files, spot.parent
        try:
            handle, attr = await files.create_file(
                parent, name, inheritance.first_mode(spot, there), os.O_WRONLY | os.O_EXCL,
                uid=spot.owner.uid, gid=spot.owner.gid, umask=UMASK, caller=spot.caller,
            )  # fmt: skip
        except FsError as error:
            raise _moved(error) from None
        try:
            await self._prepare(goal, spot, attr, there)
            if data:
                await files.write(handle, 0, data)
            notes.ino, notes.version = attr.ino, attr.data_version + bool(data)
            await files.setxattr(attr.ino, XATTR, notes.encoded())
            await self._rename(spot, name, there, conditions)
            await files.fsync(handle)
            attr = await files.getattr(attr.ino)
            if attr.data_version != notes.version:  # its bytes went in several steps
                notes.version = attr.data_version
                await files.setxattr(attr.ino, XATTR, notes.encoded())
                await files.fsync(handle)
            return Stored(attr, notes)
        finally:
            with trio.CancelScope(shield=True):
                await files.release(handle)

    async def put_filled(self, goal: Goal, fill: Fill, conditions: Mapping[str, str]) -> Stored:
        """Store what `fill` writes; see the module."""
        files = self._files

        async def begin() -> tuple[int, Attr]:
            spot = await (goal.near or goal.find)()
            there = await self._check(spot, conditions)
            return await files.create_unnamed(
                spot.parent, inheritance.first_mode(spot, there), os.O_RDWR, uid=spot.owner.uid,
                gid=spot.owner.gid, umask=UMASK, caller=spot.caller,
            )  # fmt: skip

        handle, attr = await anew(begin)
        try:
            notes = await fill(handle)
            await files.fsync(handle)
            attr = await files.getattr(attr.ino)
            notes.ino, notes.version = attr.ino, attr.data_version
            await files.setxattr(attr.ino, XATTR, notes.encoded())

            async def name(spot: Spot, there: Attr | None) -> Stored:
                await self._prepare(goal, spot, await files.getattr(attr.ino), there)
                await self._name(spot, attr.ino, there, conditions)
                await files.fsync(handle)
                return Stored(await files.getattr(attr.ino), notes)

            return await self._settle(goal, conditions, name)
        finally:
            with trio.CancelScope(shield=True):
                await files.release(handle)

    async def _prepare(self, goal: Goal, spot: Spot, attr: Attr, there: Attr | None) -> None:
        await inheritance.settle(self._files, attr, spot, there)
        if goal.prepare is not None:
            await goal.prepare(await self._files.getattr(attr.ino), there)

    async def _name(
        self, spot: Spot, ino: int, there: Attr | None, conditions: Mapping[str, str]
    ) -> None:
        """Give a file without a name its place. Raises _Moved."""
        if there is None:
            await self._link(spot, ino, spot.name)
            return
        async with self._unfinished.name(spot.parent) as name:
            await self._link(spot, ino, name)
            await self._rename(spot, name, there, conditions)

    async def _link(self, spot: Spot, ino: int, name: bytes) -> None:
        try:
            await self._files.link(ino, spot.parent, name, caller=spot.caller)
        except FsError as error:
            raise _moved(error) from None

    async def _rename(
        self, spot: Spot, name: bytes, there: Attr | None, conditions: Mapping[str, str]
    ) -> None:
        """Let a file take the place of the object that conditions were held against."""
        must = "if-match" in conditions or "if-none-match" in conditions
        must |= spot.keep is not None or _is_hidden(spot)
        replaces = -1 if not must else 0 if there is None else there.ino
        flags = RENAME_NOREPLACE if must and there is None else 0
        try:
            if spot.keep is not None and there is not None:
                await spot.keep(there)
            await self._files.rename(
                spot.parent, name, spot.parent, spot.name, flags, replaces=replaces,
                caller=spot.caller,
            )  # fmt: skip
        except FsError as error:
            raise _moved(error) from None

    async def _check(self, spot: Spot, conditions: Mapping[str, str]) -> Attr | None:
        """Give the file that is to be replaced, if conditions allow it. Raises S3Error."""
        return await anew(lambda: self._replaced(spot, conditions))

    async def _replaced(self, spot: Spot, conditions: Mapping[str, str]) -> Attr | None:
        there = None
        if spot.name:
            with unless(errno.ENOENT):
                there = await self._files.lookup(spot.parent, spot.name, caller=spot.caller)
        if there is not None and spot.route is not None:
            _check_replaceable(spot, spot.route, there)
        if "if-match" in conditions or "if-none-match" in conditions:
            etag = None if there is None else (await read_notes(self._files, there)).etag
            check_write(conditions, etag)
        return there

    # --- bodies

    async def receive(self, payload: Payload, handle: int) -> None:
        """Write a body to an open file; checked and durable on return. Raises S3Error."""
        limits = self._files.client.limits  # its bound on dirty bytes holds for all bodies together
        landing = self._landings.pop() if self._landings else Landing(
            room_bytes=PIECE_BYTES, bytes_max=limits.dirty + limits.landing_spare
        )  # fmt: skip
        offset = 0
        async with self._checks.of(payload) as check:
            while count := await _fill(payload, landing.room):
                room = landing.room[:count]
                kept = landing.keep(count)
                await self._files.write(handle, offset, kept or bytes(room))
                if kept is None:
                    await check.caught_up()  # the next bytes come to the same place
                else:
                    await check.keep_near()
                offset += count
                if offset > OBJECT_BYTES_MAX:
                    raise _too_large()
            check.hand_on()
            await self._files.fsync(handle)  # until then dirty bytes hold on to the slabs
        landing.trim()
        self._landings.append(landing)


@asynccontextmanager
async def _making_way(goal: Goal) -> AsyncIterator[None]:
    """Leave no directory behind if no object comes."""
    try:
        yield
    except BaseException:
        if goal.leave is not None:
            with trio.CancelScope(shield=True), suppress(CfsError):
                await goal.leave()
        raise


async def _fill(payload: Payload, room: memoryview) -> int:
    """Read until there is no room, nothing more, or much is due; give how much."""
    size = 0
    while size < len(room) and (count := await payload.receive_into(room[size:])):
        size += count
        if len(payload.due) >= DUE_MAX:
            break
    return size


def summed(notes: Notes, payload: Payload) -> Notes:
    """Note the ETag and the checksum of a body that has come."""
    assert payload.md5 is not None
    notes.etag = payload.md5.digest().hex()
    if payload.checksum is not None:
        name, digest = payload.checksum
        notes.checksum = {name: digests.encode(digest.digest())}
    return notes


class _Moved(Exception):
    """What was there when it was looked at has changed: look again."""


def _moved(error: FsError) -> Exception:
    """Tell what another's change may bring from what stays an error."""
    if error.errno in {errno.ENOENT, errno.EEXIST, errno.ESTALE, errno.EISDIR}:
        return _Moved()
    return error


def _is_hidden(spot: Spot) -> bool:
    """Tell whether an object is stored in a hidden area, where no shard checks permissions."""
    return spot.route is not None and spot.parent != spot.route.guard.ino


def _check_replaceable(spot: Spot, route: Route, there: Attr) -> None:
    """Refuse early what the rename would refuse, or would if it were checked. Raises FsError."""
    if _is_hidden(spot):
        route.check_removal(there, spot.owner.caller)
    else:
        access.may_remove(route.guard, there, spot.owner.caller)
        protection.check_entries(route.guard.ino, route.guard, removes=True)


def _too_large() -> S3Error:
    return S3Error("EntityTooLarge", f"an object has at most {OBJECT_BYTES_MAX} bytes")
