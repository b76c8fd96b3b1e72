"""Objects as files: finds the file of a key, makes the way to a new one, clears the way of an old.

`Visitor` says for whom: every step is checked as for a program of that user on a mount. Symbolic
links are neither objects nor ways to them, so no key leads out of its bucket.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeVar

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.gate.s3 import keys
from cfs.fs.gate.s3.errors import S3Error
from cfs.fs.gate.s3.notes import FOLDER
from cfs.fs.gate.s3.unfinished import Unfinished
from cfs.net.ports import Entropy, WallClock
from cfs.net.system import SystemClock, SystemEntropy

_T = TypeVar("_T")

UMASK = 0o022
TRIES = 16
"""Directories that go while something is put in them are made again so often."""
LEFT_MAX = 16
"""A directory with no more entries is read when one goes: a gateway may have left them all."""


@dataclass(frozen=True, slots=True)
class Visitor:
    """On whose behalf a request is carried out."""

    uid: int
    gid: int
    caller: Caller | None
    """None: root's, nothing is checked."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """A bucket, open to a visitor."""

    name: str
    ino: int
    visitor: Visitor


ITSELF = Visitor(0, 0, None)
"""The gateway, in the directories that only it uses."""


class Place(NamedTuple):
    """A name in a directory."""

    parent: int
    name: bytes


class Spot(NamedTuple):
    """Where an object is to be."""

    parent: int
    name: bytes
    owner: Visitor
    """Whose the file is to be."""
    caller: Caller | None
    """On whose behalf the directory is changed."""
    keep: Callable[[Attr], Awaitable[None]] | None = None
    """Sees to what is replaced, before that loses its name."""


class Goal(NamedTuple):
    """How to get to the spot of an object; asked again when others have changed the way."""

    find: Callable[[], Awaitable[Spot]]
    """Gives the spot, and makes the directories that lead there."""
    near: Callable[[], Awaitable[Spot]] | None = None
    """Gives it without making any; see `Tree.near`. None: `find` makes none that shows."""
    leave: Callable[[], Awaitable[None]] | None = None
    """Removes what `find` has made, if no object came."""


class Found(NamedTuple):
    """An object."""

    place: Place
    attr: Attr
    way: tuple[Place, ...]
    """The directories below the bucket's that lead there, outermost first."""
    aside: bool
    """It lies where only the gateway looks; see `keys`."""


class Tree:
    """The files below buckets."""

    def __init__(
        self, files: Files, clock: WallClock | None = None, entropy: Entropy | None = None
    ) -> None:
        self.files = files
        self._clock = clock or SystemClock()
        self._unfinished = Unfinished(files, entropy or SystemEntropy())

    # --- finding

    async def find(self, bucket: Bucket, key: bytes) -> Found:
        """Find an object. Raises NoSuchKey, AccessDenied."""
        found = await self.look(bucket, key)
        if found is None:
            text = key.decode("utf-8", "replace")
            raise S3Error("NoSuchKey", f"there is no object {text}", Key=text)
        return found

    async def look(self, bucket: Bucket, key: bytes) -> Found | None:
        """Find an object; None when there is none. Raises AccessDenied.

        An empty directory that nobody made for a key is an object, too: of no bytes, its key with
        a `/` at the end.
        """
        *directories, last = _parts(key)
        visitor = bucket.visitor
        way, parent = await self.follow(bucket.ino, directories, visitor)
        if parent is not None and last:
            attr = await self._lookup(parent, last, visitor)
            if attr is not None and stat.S_ISREG(attr.mode):
                return Found(Place(parent, last), attr, way, aside=False)
        found = await self._look_aside(bucket, key)
        if found is None and parent is not None and not last and way:
            attr = await self.files.getattr(parent)
            if not attr.size and not await self.is_made(parent):
                return Found(way[-1], attr, way[:-1], aside=False)
        return found

    async def is_made(self, ino: int) -> bool:
        """Tell whether a directory was made for a key."""
        return FOLDER in await self.files.listxattr(ino)

    async def _look_aside(self, bucket: Bucket, key: bytes) -> Found | None:
        *directories, last = keys.names_aside(key)
        way, parent = await self.follow(bucket.ino, directories, ITSELF)
        attr = None if parent is None else await self._lookup(parent, last, ITSELF)
        if parent is None or attr is None or not stat.S_ISREG(attr.mode):
            return None
        return Found(Place(parent, last), attr, way, aside=True)

    async def follow(
        self, parent: int, names: list[bytes], visitor: Visitor
    ) -> tuple[tuple[Place, ...], int | None]:
        """Go as far as there are directories; None: not to the last one."""
        way, reached = await self._descend(parent, names, visitor)
        return way, reached if len(way) == len(names) else None

    async def _descend(
        self, parent: int, names: list[bytes], visitor: Visitor
    ) -> tuple[tuple[Place, ...], int]:
        """Give the way as far as there are directories, and the one that it ends in."""
        way: list[Place] = []
        for name in names:
            attr = await self._lookup(parent, name, visitor)
            if attr is None or not stat.S_ISDIR(attr.mode):
                break
            way.append(Place(parent, name))
            parent = attr.ino
        return tuple(way), parent

    async def entries(self, ino: int, *, unfinished: bool = False) -> list[tuple[bytes, int, bool]]:
        """List a directory that only the gateway uses: name, inode, whether it is a directory."""
        return [
            (entry.name, entry.ino, stat.S_ISDIR(entry.kind))
            async for page in self.files.pages(ino, plain=True)
            for entry in page
            if unfinished or not entry.name.startswith(keys.UNFINISHED)
        ]

    async def _lookup(self, parent: int, name: bytes, visitor: Visitor) -> Attr | None:
        if visitor is not ITSELF and not keys.is_part(name):
            return None
        try:
            return await self.files.lookup(parent, name, caller=visitor.caller)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTDIR}:
                raise
            return None

    # --- making

    async def check_writable(self, bucket: Bucket, key: bytes) -> None:
        """Refuse a key whose object the visitor may not make or remove. Raises AccessDenied."""
        await anew(partial(self._writable, bucket, key))

    async def _writable(self, bucket: Bucket, key: bytes) -> Place:
        """Give `_nearest`, if the visitor may add to that directory."""
        nearest = await self._nearest(bucket, key)
        access.may_add(await self.files.getattr(nearest.parent), bucket.visitor.caller)
        return nearest

    async def _nearest(self, bucket: Bucket, key: bytes) -> Place:
        """Give the last directory that there is on the way to a key, and the key's name in it."""
        names = _parts(key)
        way, parent = await self._descend(bucket.ino, names[:-1], bucket.visitor)
        return Place(parent, names[len(way)])

    async def near(self, bucket: Bucket, key: bytes) -> Spot:
        """Give where an object is; of a new one a directory to inherit from, and no name.

        Makes nothing. Raises AccessDenied; ENOENT when something went meanwhile.
        """
        visitor = bucket.visitor
        parent, name = await self._writable(bucket, key)
        found = await self.look(bucket, key)
        if found is not None and stat.S_ISREG(found.attr.mode):
            return Spot(*found.place, visitor, None if found.aside else visitor.caller)
        if all(map(keys.is_part, _parts(key))) and not await self._lookup(parent, name, visitor):
            return Spot(parent, b"", visitor, visitor.caller)
        return Spot(bucket.ino, b"", visitor, None)  # it will lie aside

    async def place(self, bucket: Bucket, key: bytes) -> Spot:
        """Give where an object is to be; its directories are there on return."""
        return await anew(partial(self._place, bucket, key))

    async def _place(self, bucket: Bucket, key: bytes) -> Spot:
        *directories, last = _parts(key)
        visitor = bucket.visitor
        parent: int | None = bucket.ino
        for name in directories:
            if parent is None or not keys.is_part(name):
                parent = None
                break
            parent = await self._enter(parent, name, visitor)
        if parent is not None and keys.is_part(last):
            there = await self._lookup(parent, last, visitor)
            taken = there is not None and not stat.S_ISREG(there.mode)
            if there is None:  # the object may lie aside still, where something else had its name
                taken = await self._look_aside(bucket, key) is not None
            if not taken:
                return Spot(parent, last, visitor, visitor.caller)
        await self._writable(bucket, key)  # nobody checks where only the gateway looks
        *directories, last = keys.names_aside(key)
        return Spot(await self._enter_aside(bucket, directories), last, visitor, None)

    async def enter_aside(self, bucket: Bucket, names: list[bytes]) -> int:
        """Give a directory that only the gateway uses; it and those above are made if missing."""
        return await anew(partial(self._enter_aside, bucket, names))

    async def _enter_aside(self, bucket: Bucket, names: list[bytes]) -> int:
        parent = bucket.ino
        for name in names:
            made = await self._enter(parent, name, ITSELF)
            if made is None:
                raise S3Error("InternalError", f"{name!r} in bucket {bucket.name} is no directory")
            parent = made
        return parent

    async def _enter(self, parent: int, name: bytes, visitor: Visitor) -> int | None:
        """Give a directory, made if it is missing; None when something else has the name.

        Raises ENOENT when it, or `parent`, has gone with its last key.
        """
        for _ in range(TRIES):
            attr = await self._lookup(parent, name, visitor)
            if attr is not None:
                return attr.ino if stat.S_ISDIR(attr.mode) else None
            with unless(errno.EEXIST):
                return await self._make(parent, name, visitor)
        raise S3Error("ServiceUnavailable", f"directory {name!r} comes and goes")

    async def _make(self, parent: int, name: bytes, visitor: Visitor) -> int:
        """Make a directory for keys. It is marked before it has its name, or it were an object."""
        files, caller = self.files, visitor.caller
        async with self._unfinished.name(parent, is_directory=True) as unfinished:
            attr = await files.mkdir(
                parent, unfinished, 0o711 if visitor is ITSELF else 0o777, uid=visitor.uid,
                gid=visitor.gid, umask=UMASK, caller=caller,
            )  # fmt: skip
            await files.setxattr(attr.ino, FOLDER, b"1")
            await files.rename(parent, unfinished, parent, name, RENAME_NOREPLACE, caller=caller)
        return attr.ino

    # --- removing

    async def remove_found(self, bucket: Bucket, key: bytes, found: Found) -> bool:
        """Remove this file of a key and no other; False: it does not have the name any more.

        Directories made for keys go with it if they are empty then.
        """
        if not found.aside and (hidden := await self._look_aside(bucket, key)) is not None:
            await self.remove_found(bucket, key, hidden)  # of when a directory stood in its way
        if found.aside:
            await self.check_writable(bucket, key)
        caller = None if found.aside else bucket.visitor.caller
        try:
            if stat.S_ISDIR(found.attr.mode):
                await self.files.rmdir(*found.place, caller=caller)
            else:
                await self.files.unlink(*found.place, ino=found.attr.ino, caller=caller)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTEMPTY, errno.ESTALE, errno.EISDIR}:
                raise
            return False
        await (self.leave(bucket, key) if found.aside else self._clear_shown(bucket, found.way))
        return True

    async def leave(self, bucket: Bucket, key: bytes) -> None:
        """Clear both ways to a key: the one aside, and the one that programs see."""
        way, _ = await self.follow(bucket.ino, keys.names_aside(key)[:-1], ITSELF)
        await self.clear(way, ITSELF)
        way, _ = await self.follow(bucket.ino, _parts(key)[:-1], bucket.visitor)
        await self._clear_shown(bucket, way)

    async def _clear_shown(self, bucket: Bucket, way: tuple[Place, ...]) -> None:
        """Clear a way up to a directory that has a key of its own."""
        for depth in range(len(way), 0, -1):
            place, key = way[depth - 1], b"".join(step.name + b"/" for step in way[:depth])
            if not await self._is_unused(place) or await self._look_aside(bucket, key) is not None:
                return
            if not await self._rmdir(place, bucket.visitor):
                return

    async def clear(self, way: tuple[Place, ...], visitor: Visitor) -> None:
        """Remove directories that were made for keys and are empty, innermost first."""
        for place in reversed(way):
            if not (await self._is_unused(place) and await self._rmdir(place, visitor)):
                return

    async def _is_unused(self, place: Place) -> bool:
        """Tell whether a directory was made for keys and is empty, once it is swept."""
        try:
            attr = await self.files.lookup(*place)
            if attr.size > LEFT_MAX or not await self.is_made(attr.ino):
                return False
            entries = await self.entries(attr.ino, unfinished=True) if attr.size else []
            return await self._unfinished.sweep(attr.ino, entries, self._clock.time_ns())
        except FsError:
            return False  # it has gone

    async def _rmdir(self, place: Place, visitor: Visitor) -> bool:
        try:
            await self.files.rmdir(*place, caller=visitor.caller)
        except FsError:
            return False  # somebody uses it
        return True


async def anew(work: Callable[[], Awaitable[_T]]) -> _T:
    """Do work that begins at a bucket; again when a file or directory that it found has gone.

    Objects are replaced, and directories go with their last key, between any two steps.
    """
    for _ in range(TRIES):
        with unless(errno.ENOENT):
            return await work()
    raise busy()


@contextmanager
def unless(number: int) -> Iterator[None]:
    """Let one errno pass: somebody else did it."""
    try:
        yield
    except FsError as error:
        if error.errno != number:
            raise


def busy() -> S3Error:
    """Give the error for an object that was another at each of `TRIES` looks."""
    return S3Error("ServiceUnavailable", "others change this object all the time; try again")


def _parts(key: bytes) -> list[bytes]:
    """Take a key apart at its slashes. Raises KeyTooLongError, InvalidArgument."""
    if not key:
        raise S3Error("InvalidArgument", "the request names no key")
    if len(key) > keys.KEY_BYTES_MAX:
        raise S3Error("KeyTooLongError", f"a key has at most {keys.KEY_BYTES_MAX} bytes")
    return key.split(b"/")
