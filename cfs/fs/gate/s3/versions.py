"""Older versions of objects, in buckets whose owner wants them kept.

    .s3/versions/=KEY/ID     in the bucket's directory: a version that was replaced or removed once

`KEY` is quoted, and in pieces if it is long, as in `keys`. An object that is replaced or removed
gets its name there before it loses the other, so it is never without one. Ids begin with the time,
counted backwards, so that the newest comes first. What a program wrote, and what was put before the
bucket kept versions, has the id `null`. A removal leaves a marker: an empty version that says so.

Any number of requests may work on one key. Each removes the very file that it looked at, and looks
again when another has moved or removed that. A name here goes only with its version, for a request
that is about to replace the object relies on it: so a version that is the object again has both.

Programs on a mount that change a file or remove it leave no version.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.gate.s3 import keys
from cfs.fs.gate.s3.errors import S3Error
from cfs.fs.gate.s3.notes import EMPTY, XATTR, Notes, notes_of, read_notes
from cfs.fs.gate.s3.settings import read_settings
from cfs.fs.gate.s3.tree import (
    ITSELF,
    TRIES,
    Bucket,
    Found,
    Goal,
    Place,
    Spot,
    Tree,
    anew,
    busy,
    unless,
)
from cfs.fs.gate.s3.unfinished import Unfinished
from cfs.fs.gate.s3.writing import Writer
from cfs.net.ports import Entropy, WallClock

NULL = "null"
ENABLED, SUSPENDED = "Enabled", "Suspended"
_TIME_MAX = (1 << 64) - 1

Condition = Callable[[Found], Awaitable[None]]
"""Raises unless a file is one that may be removed."""


class Version(NamedTuple):
    """A version of an object."""

    key: bytes
    id: str
    attr: Attr
    notes: Notes
    latest: bool = False


class Versions:
    """The versions of one file system's objects."""

    def __init__(self, tree: Tree, writer: Writer, clock: WallClock, entropy: Entropy) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._writer = writer
        self._clock = clock
        self._entropy = entropy
        self._unfinished = Unfinished(tree.files, entropy)

    def new_id(self) -> str:
        """Give an id that sorts before all earlier ones."""
        return f"{_TIME_MAX - self._clock.time_ns():016x}{self._entropy.random_bytes(4).hex()}"

    async def begin(self, bucket: Bucket, key: bytes, notes: Notes) -> Goal:
        """Say where a new object is to be, and what becomes of the one there; name its version."""
        versioning = (await read_settings(self._files, bucket.ino)).versioning
        notes.id = self.new_id() if versioning == ENABLED else ""

        async def keep(attr: Attr) -> None:
            await self._keep(bucket, key, attr, versioning)

        async def find() -> Spot:
            spot = await self._tree.place(bucket, key)
            return spot._replace(keep=keep) if versioning else spot

        tree = self._tree
        return Goal(find, partial(tree.near, bucket, key), partial(tree.leave, bucket, key))

    async def _keep(self, bucket: Bucket, key: bytes, attr: Attr, versioning: str) -> None:
        """Give an object that is about to lose its name another; SUSPENDED keeps no `null`."""
        version = (await read_notes(self._files, attr)).id
        if versioning == SUSPENDED:
            await self._forget(bucket, key, NULL)
            if not version:
                return
        name = version or f"{_TIME_MAX - attr.mtime_ns:016x}{NULL}"
        directory = await self._tree.enter_aside(bucket, _names(key))
        if not version and any(ino == attr.ino for _, ino in await self._kept(directory)):
            return  # under the time that it had then
        with unless(errno.EEXIST):
            await self._files.link(attr.ino, directory, name.encode())

    # --- finding

    async def find(self, bucket: Bucket, key: bytes, version: str) -> Found:
        """Find a version of an object. Raises NoSuchVersion."""
        found = await self._look(bucket, key, version)
        if found is None:
            raise S3Error("NoSuchVersion", f"there is no version {version} of this object")
        return found

    async def _look(self, bucket: Bucket, key: bytes, version: str) -> Found | None:
        """Look where the object is first: a version leaves that place for the other."""
        return await self._current(bucket, key, version) or await self._older(bucket, key, version)

    async def _current(self, bucket: Bucket, key: bytes, version: str) -> Found | None:
        found = await self._tree.look(bucket, key)
        with unless(errno.ENOENT):
            if found and ((await read_notes(self._files, found.attr)).id or NULL) == version:
                return found
        return None

    async def _older(self, bucket: Bucket, key: bytes, version: str) -> Found | None:
        way, directory = await self._tree.follow(bucket.ino, _names(key), ITSELF)
        for name, ino in await self._kept(directory):
            if _id(name) == version:
                with unless(errno.ENOENT):
                    attr = await self._files.getattr(ino)
                    return Found(Place(directory or 0, name), attr, way, aside=True)
        return None

    async def _kept(self, directory: int | None) -> list[tuple[bytes, int]]:
        """List the versions kept of an object, newest first."""
        found = []
        with unless(errno.ENOENT):  # it goes with its last version
            found = [] if directory is None else await self._tree.entries(directory)
        return sorted((name, ino) for name, ino, is_directory in found if not is_directory)

    async def newest(self, bucket: Bucket, key: bytes) -> Notes | None:
        """Give what is noted of the newest version that is kept, if there is one."""
        _, directory = await self._tree.follow(bucket.ino, _names(key), ITSELF)
        kept = await self._kept(directory)
        return (
            await read_notes(self._files, await self._files.getattr(kept[0][1])) if kept else None
        )

    async def directories(self, bucket: Bucket) -> dict[bytes, int]:
        """Give the keys of which versions are kept, and the directory that has them."""
        _, top = await self._tree.follow(bucket.ino, [keys.ASIDE, keys.OLDER], ITSELF)
        found: dict[bytes, int] = {}
        todo: list[tuple[int, list[bytes]]] = [] if top is None else [(top, [])]
        while todo:
            ino, way = todo.pop()
            for name, child, _ in await self._tree.entries(ino):
                if name.startswith(keys.MORE):
                    todo.append((child, [*way, name]))
                else:
                    found[keys.key_aside([*way, name])] = child
        return found

    async def of(self, key: bytes, directory: int, but: int = 0) -> list[Version]:
        """Give the versions that are kept in an object's directory, the newest first.

        `but`: the inode that is the object now.
        """
        kept = [(name, ino) for name, ino in await self._kept(directory) if ino != but]
        known = await describe(self._files, [ino for _, ino in kept], XATTR)
        return [
            Version(key, _id(name), known[ino].attr, notes_of(*known[ino]))
            for name, ino in kept
            if ino in known
        ]

    # --- removing

    async def remove(self, bucket: Bucket, key: bytes, condition: Condition | None = None) -> str:
        """Remove an object; give the id of the marker that it leaves where versions are kept."""
        versioning = (await read_settings(self._files, bucket.ino)).versioning
        if versioning:
            await self._tree.check_writable(bucket, key)
        gone = await self._displace(bucket, key, versioning, condition)
        if not versioning:
            return ""
        version = self.new_id() if versioning == ENABLED else ""
        name = version or f"{self.new_id()[:16]}{NULL}"

        async def find() -> Spot:
            directory = await self._tree.enter_aside(bucket, _names(key))
            return Spot(directory, name.encode(), bucket.visitor, None)

        marker = Notes(id=version, deleted=True, etag=EMPTY)
        await self._writer.put_bytes(Goal(find), b"", marker, {})
        if gone is not None:
            await self._hide(bucket, key, gone.attr.ino)
        return version or NULL

    async def _displace(
        self, bucket: Bucket, key: bytes, versioning: str, condition: Condition | None
    ) -> Found | None:
        """Take the object's name away; it stays as an older version where those are kept."""
        for _ in range(TRIES):
            found = await self._tree.look(bucket, key)
            if found is None:
                await self._tree.leave(bucket, key)  # see `leftovers`
                return None
            with unless(errno.ENOENT):
                if condition is not None:
                    await condition(found)
                if versioning and stat.S_ISREG(found.attr.mode):
                    await self._keep(bucket, key, found.attr, versioning)
                removed = await self._tree.remove_found(bucket, key, found)
                if removed or not (versioning or condition):  # or it was replaced: gone as well
                    return found
        raise busy()

    async def _hide(self, bucket: Bucket, key: bytes, ino: int) -> None:
        """Let a version that came back while a marker was made be an older one again."""
        found = await self._tree.look(bucket, key)
        if found is not None and found.attr.ino == ino and stat.S_ISREG(found.attr.mode):
            with unless(errno.ENOENT):
                await self._keep(bucket, key, found.attr, ENABLED)
                await self._tree.remove_found(bucket, key, found)

    async def remove_version(
        self, bucket: Bucket, key: bytes, version: str, condition: Condition | None = None
    ) -> bool:
        """Remove a version for ever; what is newest then is the object. Tell if it was a marker."""
        await self._tree.check_writable(bucket, key)
        marker = False
        with unless(errno.ENOENT):
            if (found := await self._look(bucket, key, version)) is not None:
                if condition is not None:
                    await condition(found)
                marker = (await read_notes(self._files, found.attr)).deleted
                await self._step_back(bucket, key, found)
                await self._unname(bucket, key, found.attr.ino)
        await anew(lambda: self._restore(bucket, key))
        await self._tree.leave(bucket, key)  # see `leftovers`
        return marker

    async def _step_back(self, bucket: Bucket, key: bytes, found: Found) -> None:
        """Let the next version replace one that is the object, so that there is one all the time.

        Whoever moves either of them meanwhile comes first; `_restore` sees to the rest.
        """
        _, directory = await self._tree.follow(bucket.ino, _names(key), ITSELF)
        if directory is None or directory == found.place.parent or stat.S_ISDIR(found.attr.mode):
            return
        older = [(name, ino) for name, ino in await self._kept(directory) if ino != found.attr.ino]
        with unless(errno.ENOENT), unless(errno.ESTALE):
            if not older or await self._is_marker(older[0][1]):
                return
            (kept, ino), (parent, name) = older[0], found.place
            caller = None if found.aside else bucket.visitor.caller
            access.may_remove(await self._files.getattr(parent), found.attr, caller)
            async with self._unfinished.name(parent) as unfinished:
                await self._files.link(ino, parent, unfinished)
                await self._files.rename(parent, unfinished, parent, name, replaces=found.attr.ino)
            await self._confirm(bucket, key, Place(directory, kept), ino)

    async def _unname(self, bucket: Bucket, key: bytes, ino: int) -> None:
        """Take all its names from a version, also those that others give it meanwhile."""
        for _ in range(TRIES):
            _, directory = await self._tree.follow(bucket.ino, _names(key), ITSELF)
            names = [name for name, kept in await self._kept(directory) if kept == ino]
            found = await self._tree.look(bucket, key)
            if found is not None and found.attr.ino == ino:
                await self._tree.remove_found(bucket, key, found)
            elif not names:
                return
            for name in names:
                with unless(errno.ENOENT):
                    await self._files.unlink(directory or 0, name)
        raise busy()

    async def _restore(self, bucket: Bucket, key: bytes) -> None:
        """Let the newest version be the object, where there is none and it is no marker."""
        way, directory = await self._tree.follow(bucket.ino, _names(key), ITSELF)
        kept = await self._kept(directory)
        if directory is not None and kept and await self._tree.look(bucket, key) is None:
            await self._bring_back(bucket, key, Place(directory, kept[0][0]), kept[0][1])
        await self._tree.clear(way, ITSELF)

    async def _bring_back(self, bucket: Bucket, key: bytes, place: Place, ino: int) -> None:
        """Let a kept version be the object, unless another is by now. Raises ENOENT: it went."""
        if await self._is_marker(ino):
            return
        spot = await self._tree.place(bucket, key)
        with unless(errno.EEXIST):
            await self._files.link(ino, spot.parent, spot.name)
            await self._confirm(bucket, key, place, ino)

    async def _confirm(self, bucket: Bucket, key: bytes, place: Place, ino: int) -> None:
        """Take a version that came back away again if a removal crossed that. Raises ENOENT."""
        kept = await self._kept(place.parent)
        if (place.name, ino) not in kept:  # removed meanwhile; a link takes from the trash, too
            await self._unname(bucket, key, ino)
            raise FsError(errno.ENOENT)
        if kept[0][0] < place.name and await self._is_marker(kept[0][1]):
            await self._hide(bucket, key, ino)

    async def _is_marker(self, ino: int) -> bool:
        return (await read_notes(self._files, await self._files.getattr(ino))).deleted

    async def _forget(self, bucket: Bucket, key: bytes, version: str) -> None:
        _, directory = await self._tree.follow(bucket.ino, _names(key), ITSELF)
        for name, _ in await self._kept(directory):
            if _id(name) == version and directory is not None:
                with unless(errno.ENOENT):
                    await self._files.unlink(directory, name)


def _names(key: bytes) -> list[bytes]:
    return [keys.ASIDE, keys.OLDER, *keys.names_aside(key)[2:]]


def _id(name: bytes) -> str:
    text = name.decode("ascii", "replace")
    return NULL if text.endswith(NULL) else text
