"""Objects as files: finds the file of a key, chooses the place of a new one, removes an old one.

An object is the file that its key names as a path, or else a file in a hidden area (`areas`).
Either way the permissions of the innermost directory on the key's path apply to it.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access, protection
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.areas import Areas

# ruff: noqa: PLC0414 - these names are given on
from cfs.fs.gateway.s3.objects.routes import ITSELF as ITSELF
from cfs.fs.gateway.s3.objects.routes import LEFT_MAX, Routes
from cfs.fs.gateway.s3.objects.routes import TRIES as TRIES
from cfs.fs.gateway.s3.objects.routes import UMASK as UMASK
from cfs.fs.gateway.s3.objects.routes import Bucket as Bucket
from cfs.fs.gateway.s3.objects.routes import Place as Place
from cfs.fs.gateway.s3.objects.routes import Route as Route
from cfs.fs.gateway.s3.objects.routes import Visitor as Visitor
from cfs.fs.gateway.s3.objects.routes import anew as anew
from cfs.fs.gateway.s3.objects.routes import busy as busy
from cfs.fs.gateway.s3.objects.routes import unless as unless
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.ports import Entropy, WallClock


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
    route: Route | None = None
    """Of the key. None: the file is a part or a delete marker, which only its owner may read."""
    occupied: bool = False
    """The spot is right only while a file has the name: new files belong elsewhere."""


class Goal(NamedTuple):
    """How to get to the spot of an object; asked again when others have changed the way."""

    find: Callable[[], Awaitable[Spot]]
    """Gives the spot, and makes the directories that lead there."""
    near: Callable[[], Awaitable[Spot]] | None = None
    """Gives it without making any; see `Tree.near`. None: `find` makes none that shows."""
    leave: Callable[[], Awaitable[None]] | None = None
    """Removes what `find` has made, if no object came."""
    prepare: Callable[[Attr, Attr | None], Awaitable[None]] | None = None
    """Changes the new file after `inheritance`, before it has its name; also gets the old one."""
    finish: Callable[[Attr], Awaitable[None]] | None = None
    """Locks the file once it is durable under its name."""


class Found(NamedTuple):
    """An object, or a version of it."""

    place: Place
    attr: Attr
    caller: Caller | None
    """On whose behalf the directory of `place` is changed."""
    aside: bool = False
    """It is in a hidden area."""
    older: bool = False
    """It is not the current version."""


class Tree(Routes):
    """The files below buckets."""

    def __init__(
        self, files: Files, clock: WallClock | None = None, entropy: Entropy | None = None
    ) -> None:
        super().__init__(files, clock, entropy)
        self.areas = Areas(self)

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

        An empty directory may be an object, too (`folders`): of no bytes, its key ending with `/`.
        """
        route = await self.route(bucket, key)
        found = await self._look(bucket, route)
        if found is None and await self._has_changed(route.guard):  # it may have left an area
            found = await self._look(bucket, await self.route(bucket, key))
        return found

    async def _has_changed(self, directory: Attr) -> bool:
        with unless(errno.ENOENT):
            return (await self.files.getattr(directory.ino)).data_version != directory.data_version
        return True

    async def _look(self, bucket: Bucket, route: Route) -> Found | None:
        visitor, guard = bucket.visitor, route.guard
        if route.is_complete:
            name, attr = await self.step(guard.ino, route.parts[-1], visitor)
            if attr is not None and stat.S_ISREG(attr.mode):
                return Found(Place(guard.ino, name), attr, visitor.caller)
        if hidden := await self._hidden(bucket, route):
            return hidden[0]
        if _is_folder(route) and not guard.size:
            with unless(errno.ENOENT):
                if not await folders.is_prefix(self.files, guard.ino):
                    return Found(route.way[-1], guard, visitor.caller)
        return None

    async def _hidden(self, bucket: Bucket, route: Route) -> list[Found]:
        """Find the files of a key in areas. Only races and renames leave more than one."""
        found = []
        async for area, rest in self.areas.on(bucket, route):
            *names, last = keys.names_aside(rest)
            parent = await self.areas.directory(area, [keys.KEYS, *names])
            attr = None if parent is None else await self.child(parent, last, area.visitor)
            if parent is not None and attr is not None and stat.S_ISREG(attr.mode):
                found.append(Found(Place(parent, last), attr, area.visitor.caller, aside=True))
        return found

    # --- making

    async def check_writable(self, bucket: Bucket, key: bytes) -> Route:
        """Refuse a key whose object the visitor may not make or remove. Raises AccessDenied."""
        route = await anew(partial(self.route, bucket, key))
        route.check_addition(bucket.visitor.caller)
        return route

    async def near(self, bucket: Bucket, key: bytes) -> Spot:
        """Give where an object is; of a new one a directory to inherit from, and no name.

        Makes nothing. Raises AccessDenied; ENOENT when something went meanwhile.
        """
        visitor = bucket.visitor
        route = await self.check_writable(bucket, key)
        found = await self._look(bucket, route)
        if found is not None and stat.S_ISREG(found.attr.mode):
            return Spot(*found.place, visitor, found.caller, route=route)
        if not self.files.annexes.available and not all(map(keys.is_part, route.parts)):
            return Spot(bucket.ino, b"", visitor, None, route=route)  # the quota tree of `.s3`
        return Spot(route.guard.ino, b"", visitor, visitor.caller, route=route)

    async def place(self, bucket: Bucket, key: bytes) -> Spot:
        """Give where an object is to be; its directories are there on return."""
        return await anew(partial(self._place, bucket, key))

    async def _place(self, bucket: Bucket, key: bytes) -> Spot:
        route = await self.route(bucket, key, make=True)
        found = await self._look(bucket, route)
        if found is None or stat.S_ISDIR(found.attr.mode):
            return await self.new_spot(bucket, route)
        return Spot(*found.place, bucket.visitor, found.caller, route=route, occupied=found.aside)

    async def new_spot(self, bucket: Bucket, route: Route) -> Spot:
        """Return the place that a new object gets. The caller has checked permissions."""
        visitor, parent, last = bucket.visitor, route.guard.ino, route.parts[-1]
        if route.is_complete and keys.is_part(last):
            there = await self.child(parent, last, visitor)
            if there is None or stat.S_ISREG(there.mode):
                return Spot(parent, last, visitor, visitor.caller, route=route)
        area, rest = await self.areas.home(bucket, route)
        *names, last = keys.names_aside(rest)
        parent = await self.areas.enter(area, [keys.KEYS, *names])
        return Spot(parent, last, visitor, area.visitor.caller, route=route)

    # --- removing

    async def check_removable(self, bucket: Bucket, key: bytes, found: Found) -> Route:
        """Refuse to remove an object or a version. Raises AccessDenied."""
        route, caller = await self.route(bucket, key), bucket.visitor.caller
        if found.aside:
            route.check_removal(found.attr, caller)
        else:
            parent = await self.files.getattr(found.place.parent)
            access.may_remove(parent, found.attr, caller)
            protection.check_entries(parent.ino, parent, removes=True)
        return route

    async def remove_found(self, bucket: Bucket, key: bytes, found: Found) -> bool:
        """Remove this file of a key and no other; False: it does not have the name any more.

        Directories made for keys go with it if they are empty then.
        """
        route = await self.check_removable(bucket, key, found)
        for hidden in await self._hidden(bucket, route):
            if hidden.place != found.place:  # it would take the place of the object
                with unless(errno.EPERM):
                    route.check_removal(hidden.attr, bucket.visitor.caller)
                    await self._remove(hidden)
        if not await self._remove(found):
            return False
        await self.leave(bucket, key, deleted=True, emptied=True)
        return True

    async def _remove(self, found: Found) -> bool:
        try:
            if stat.S_ISDIR(found.attr.mode):
                await self.files.rmdir(*found.place, caller=found.caller)
            else:
                await self.files.unlink(*found.place, ino=found.attr.ino, caller=found.caller)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTEMPTY, errno.ESTALE, errno.EISDIR}:
                raise
            return False
        return True

    async def leave(
        self, bucket: Bucket, key: bytes, *, deleted: bool = False, emptied: bool = False
    ) -> None:
        """Remove the directories of a key that hold nothing any more, hidden and visible.

        `deleted`: the request deletes the key, so a directory that the key names goes whoever made
        it. `emptied`: a file was removed, which must not turn its directory into an object.
        """
        route = await self.route(bucket, key)
        async for area, rest in self.areas.on(bucket, route):
            names = keys.names_aside(rest)
            await self.areas.clear(area, [keys.KEYS, *names[:-1]])
            await self.areas.clear(area, [keys.OLDER, *names])
        named = deleted and _is_folder(route)
        with unless(errno.ENOENT):
            for depth in range(len(route.way), 0, -1):
                place = route.way[depth - 1]
                attr = await self.files.lookup(*place)
                own_key = b"/".join([*route.parts[:depth], b""])
                if not await self._clear(bucket, own_key, place, attr, named=named):
                    if emptied and await self._shows_nothing(attr):
                        await folders.mark_emptied(self.files, attr)
                    return
                named, emptied = False, True

    async def _clear(
        self, bucket: Bucket, key: bytes, place: Place, attr: Attr, *, named: bool
    ) -> bool:
        """Remove a directory that is empty and has no key of its own; tell whether it went."""
        if not stat.S_ISDIR(attr.mode) or attr.size > LEFT_MAX:
            return False
        if not named and not await folders.is_disposable(self.files, attr):
            return False
        if not await self.is_vacant(attr) or await self._hidden(
            bucket, await self.route(bucket, key)
        ):
            return False
        return await self.try_rmdir(place, bucket.visitor)

    async def _shows_nothing(self, directory: Attr) -> bool:
        if not stat.S_ISDIR(directory.mode) or directory.size > 1:
            return False
        return not directory.size or await self.areas.annex(directory.ino) is not None


def _is_folder(route: Route) -> bool:
    """Tell whether a key ends with `/` and names a directory that exists."""
    return route.is_complete and not route.parts[-1]
