"""Noncurrent versions of objects, in buckets whose owner wants them kept.

    versions/=REST/ID     in a hidden area (`areas`): a version that was replaced or removed once

An object that is replaced or removed gets its name there before it loses the other, so it is never
without one. Ids begin with the time, counted backwards, so that the newest comes first. What a
program wrote, and what was put before the bucket kept versions, has the id `null`. A removal leaves
a marker: an empty version that says so.

Any number of requests may work on one key. Each removes the very file that it looked at, and looks
again when another has moved or removed that. A name here goes only with its version, for a request
that is about to replace the object relies on it: so a version that is the object again has both.

A user may remove a version who could remove it from the key's directory. Reading another user's
version also needs read permission on the newest one, so that `chmod` closes a file's history too.
Programs on a mount that change a file or remove it leave no version.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.metadata import (
    EMPTY,
    XATTR,
    Notes,
    is_word,
    key_digest,
    notes_of,
    read_notes,
)
from cfs.fs.gateway.s3.objects.relocation import Relocation
from cfs.fs.gateway.s3.objects.settings import read_settings
from cfs.fs.gateway.s3.objects.tree import (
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
from cfs.fs.gateway.s3.objects.unfinished import Unfinished
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error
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


class Kept(NamedTuple):
    """The name of a version in an area; the newest sorts first."""

    name: bytes
    ino: int
    parent: int
    caller: Caller | None
    """On whose behalf the area is changed."""

    @property
    def id(self) -> str:
        """The version id."""
        text = self.name.decode()
        return NULL if text.endswith(NULL) else text


class Versions:
    """The versions of one file system's objects."""

    def __init__(self, tree: Tree, writer: Writer, clock: WallClock, entropy: Entropy) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._writer = writer
        self._clock = clock
        self._entropy = entropy
        self._unfinished = Unfinished(tree.files, entropy)
        self._relocation = Relocation(tree)

    def new_id(self) -> str:
        """Give an id that sorts before all earlier ones."""
        return f"{_TIME_MAX - self._clock.time_ns():016x}{self._entropy.random_bytes(4).hex()}"

    async def begin(self, bucket: Bucket, key: bytes, notes: Notes) -> Goal:
        """Say where a new object is to be, and what becomes of the one there; name its version."""
        versioning = (await read_settings(self._files, bucket.ino)).versioning
        notes.id = self.new_id() if versioning == ENABLED else ""
        notes.key, notes.upload = key_digest(bucket.name, key), ""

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
            await self._forget_null(bucket, key)
            if not version:
                return
        if not version and any(one.ino == attr.ino for one in await self._kept(bucket, key)):
            return  # under the time that it had then
        name = version or f"{_TIME_MAX - attr.mtime_ns:016x}{NULL}"
        directory, _ = await self._enter(bucket, key)
        with unless(errno.EEXIST):
            await self._files.link(attr.ino, directory, name.encode())

    async def _enter(self, bucket: Bucket, key: bytes) -> tuple[int, Caller | None]:
        """Return the directory for new versions of a key, and on whose behalf it is changed."""

        async def enter() -> tuple[int, Caller | None]:
            areas = self._tree.areas
            area, rest = await areas.home(bucket, await self._tree.route(bucket, key))
            names = [keys.OLDER, *keys.names_aside(rest)]
            return await areas.enter(area, names), area.visitor.caller

        return await anew(enter)

    # --- finding

    async def find(self, bucket: Bucket, key: bytes, version: str) -> Found:
        """Find a version of an object to read it. Raises NoSuchVersion, AccessDenied."""
        found = await self.locate(bucket, key, version)
        caller = bucket.visitor.caller
        if found.older and caller is not None and caller.uid != found.attr.uid:
            access.check(await self.newest_file(bucket, key) or found.attr, caller, access.READ)
        return found

    async def locate(self, bucket: Bucket, key: bytes, version: str) -> Found:
        """Find a version, whether or not the visitor may read it. Raises NoSuchVersion."""
        found = await self._look(bucket, key, version)
        if found is None:
            raise S3Error("NoSuchVersion", f"there is no version {version} of this object")
        return found

    async def newest_file(self, bucket: Bucket, key: bytes) -> Attr | None:
        """Return the newest version that is no delete marker."""
        if (current := await self._tree.look(bucket, key)) is not None:
            return current.attr
        for one in await self._kept(bucket, key):
            with unless(errno.ENOENT):
                if not await self._is_marker(one.ino):
                    return await self._files.getattr(one.ino)
        return None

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
        for one in await self._kept(bucket, key):
            if one.id == version:
                with unless(errno.ENOENT):
                    attr, place = await self._files.getattr(one.ino), Place(one.parent, one.name)
                    return Found(place, attr, one.caller, aside=True, older=True)
        return None

    async def _kept(self, bucket: Bucket, key: bytes) -> list[Kept]:
        """List the names of an object's versions in all areas, newest first."""
        tree, found = self._tree, []
        async for area, rest in tree.areas.on(bucket, await tree.route(bucket, key)):
            directory = await tree.areas.directory(area, [keys.OLDER, *keys.names_aside(rest)])
            if directory is None:
                continue
            with unless(errno.ENOENT):  # it goes with its last version
                found += [
                    Kept(name, ino, directory, area.visitor.caller)
                    for name, ino, is_directory in await tree.entries(directory)
                    if not is_directory and is_word(name.decode("latin-1"))
                ]
        return sorted(found, key=lambda one: one.name)

    async def newest(self, bucket: Bucket, key: bytes) -> Notes | None:
        """Give what is noted of the newest version that is kept, if there is one."""
        kept = await self._kept(bucket, key)
        if not kept:
            return None
        return await read_notes(self._files, await self._files.getattr(kept[0].ino))

    async def of(self, bucket: Bucket, key: bytes, but: int = 0) -> list[Version]:
        """Give the versions that are kept of an object, the newest first; see `names`."""
        return await self.described(key, await self.names(bucket, key, but))

    async def names(self, bucket: Bucket, key: bytes, but: int = 0) -> list[Kept]:
        """Name the versions that are kept of an object, the newest first.

        `but`: the inode that is the object now.
        """
        kept = await self._kept(bucket, key)
        return list({one.name: one for one in kept if one.ino != but}.values())

    async def described(self, key: bytes, kept: list[Kept]) -> list[Version]:
        """Read the attributes of versions; those that went meanwhile are left out."""
        known = await describe(self._files, [one.ino for one in kept], XATTR)
        return [
            Version(key, one.id, known[one.ino].attr, notes_of(*known[one.ino]))
            for one in kept
            if one.ino in known
        ]

    # --- removing

    async def remove(self, bucket: Bucket, key: bytes, condition: Condition | None = None) -> str:
        """Remove an object; give the id of the marker that it leaves where versions are kept."""
        versioning = (await read_settings(self._files, bucket.ino)).versioning
        if versioning:
            await self._tree.check_writable(bucket, key)
        gone = await self._displace(bucket, key, versioning, condition)
        marker = await self._mark(bucket, key, versioning) if versioning else ""
        if gone is not None:
            if versioning:
                await self._hide(bucket, key, gone.attr.ino)
            await self._relocation.unblock(bucket, key)
        return marker

    async def _mark(self, bucket: Bucket, key: bytes, versioning: str) -> str:
        """Store a delete marker; return its id."""
        version = self.new_id() if versioning == ENABLED else ""
        name = version or f"{self.new_id()[:16]}{NULL}"

        async def find() -> Spot:
            directory, caller = await self._enter(bucket, key)
            return Spot(directory, name.encode(), bucket.visitor, caller)

        marker = Notes(id=version, deleted=True, etag=EMPTY)
        await self._writer.put_bytes(Goal(find), b"", marker, {})
        return version or NULL

    async def _displace(
        self, bucket: Bucket, key: bytes, versioning: str, condition: Condition | None
    ) -> Found | None:
        """Take the object's name away; it stays as an older version where those are kept."""
        for _ in range(TRIES):
            found = await self._tree.look(bucket, key)
            if found is None:
                await self._tree.leave(bucket, key, deleted=True)  # see `leftovers`
                return None
            with unless(errno.ENOENT):
                await self._tree.check_removable(bucket, key, found)
                if condition is not None:
                    await condition(found)
                if versioning and stat.S_ISREG(found.attr.mode):
                    await self._keep(bucket, key, found.attr, versioning)
                removed = await self._tree.remove_found(bucket, key, found)
                if removed or not (versioning or condition or found.aside):  # or it was replaced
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
                await self._tree.check_removable(bucket, key, found)
                if condition is not None:
                    await condition(found)
                await self._check_unlocked(found.attr.ino)
                marker = (await read_notes(self._files, found.attr)).deleted
                await self._step_back(bucket, key, found)
                await self._unname(bucket, key, found.attr.ino)
        await anew(lambda: self._restore(bucket, key))
        await self._tree.leave(bucket, key)  # see `leftovers`
        await self._relocation.unblock(bucket, key)
        return marker

    async def _check_unlocked(self, ino: int) -> None:
        """Refuse to take any name from a locked version: the shard guards only the last one."""
        if self._files.retention.is_locked(await self._files.getattr(ino)):
            raise FsError(errno.EPERM, "the version is protected by Object Lock", protected=True)

    async def _step_back(self, bucket: Bucket, key: bytes, found: Found) -> None:
        """Let the next version replace one that is the object, so that there is one all the time.

        Whoever moves either of them meanwhile comes first; `_restore` sees to the rest.
        """
        if found.older or stat.S_ISDIR(found.attr.mode):
            return
        older = [one for one in await self._kept(bucket, key) if one.ino != found.attr.ino]
        with unless(errno.ENOENT, errno.ESTALE):
            if not older or await self._is_marker(older[0].ino):
                return
            parent, name = found.place
            # unchecked: the visitor may remove the object, and the next version may be another's
            async with self._unfinished.name(parent) as unfinished:
                await self._files.link(older[0].ino, parent, unfinished)
                await self._files.rename(parent, unfinished, parent, name, replaces=found.attr.ino)
            await self._confirm(bucket, key, older[0])

    async def _unname(self, bucket: Bucket, key: bytes, ino: int) -> None:
        """Take all its names from a version, also those that others give it meanwhile."""
        for _ in range(TRIES):
            names = [one for one in await self._kept(bucket, key) if one.ino == ino]
            found = await self._tree.look(bucket, key)
            if found is not None and found.attr.ino == ino:
                await self._tree.remove_found(bucket, key, found)
            elif not names:
                return
            for one in names:
                await self._unlink(one)
        raise busy()

    async def _unlink(self, kept: Kept) -> None:
        with unless(errno.ENOENT):
            await self._files.unlink(kept.parent, kept.name, caller=kept.caller)

    async def _restore(self, bucket: Bucket, key: bytes) -> None:
        """Let the newest version be the object, where there is none and it is no marker.

        Raises ENOENT when that version went meanwhile.
        """
        kept = await self._kept(bucket, key)
        if not kept or await self._tree.look(bucket, key) or await self._is_marker(kept[0].ino):
            return
        spot = await self._tree.place(bucket, key)
        with unless(errno.EEXIST):
            await self._files.link(kept[0].ino, spot.parent, spot.name)
            await self._confirm(bucket, key, kept[0])

    async def _confirm(self, bucket: Bucket, key: bytes, back: Kept) -> None:
        """Take a version that came back away again if a removal crossed that. Raises ENOENT."""
        kept = await self._kept(bucket, key)
        if back[:2] not in [one[:2] for one in kept]:  # a link takes from the trash, too
            await self._unname(bucket, key, back.ino)
            raise FsError(errno.ENOENT)
        if kept[0].name < back.name and await self._is_marker(kept[0].ino):
            await self._hide(bucket, key, back.ino)

    async def _is_marker(self, ino: int) -> bool:
        return (await read_notes(self._files, await self._files.getattr(ino))).deleted

    async def _forget_null(self, bucket: Bucket, key: bytes) -> None:
        route = await self._tree.route(bucket, key)
        for one in await self._kept(bucket, key):
            if one.id == NULL:
                with unless(errno.ENOENT):
                    route.check_removal(await self._files.getattr(one.ino), bucket.visitor.caller)
                    await self._check_unlocked(one.ino)
                    await self._unlink(one)
