"""The hidden directories that hold unusual keys, noncurrent versions and multipart uploads.

From level 4 on an *area* is the annex of a directory (`cfs.core.api.annex`), and a key is stored in
the area of the innermost directory on its path. Below that level a bucket has one area, the
ordinary directory `.s3`, which earlier releases read and write too. Both have the layout described
in `keys`. A key is looked for in every area on its path, so it stays readable while `relocation`
moves it, and when directories appear on its path later.

Permissions are never decided here: callers check the visitor against `Route.guard`. The gateway
acts as root only in areas that no user can change. In a `.s3` that a user owns it acts as the
visitor, and stores nothing there for other users.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.routes import ITSELF, Bucket, Place, Route, Routes, Visitor
from cfs.fs.gateway.s3.protocol.errors import S3Error

_MODE = 0o700


class Area(NamedTuple):
    """An area that exists."""

    place: Place
    attr: Attr
    visitor: Visitor
    """On whose behalf it is read and changed."""

    @property
    def is_annex(self) -> bool:
        """Whether it is an annex, not the `.s3` of a bucket."""
        return self.place.name == ANNEX


class Areas:
    """Finds, makes and removes areas and the directories in them."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._files = routes.files

    async def on(self, bucket: Bucket, route: Route) -> AsyncIterator[tuple[Area, bytes]]:
        """Yield the areas on the path of a key, each with the key relative to its directory.

        They come in the order in which entries move, so a reader misses none that is moving.
        """
        legacy = await self.legacy(bucket)
        if legacy is not None:
            yield legacy, route.rest(0)
        for depth, directory in enumerate(route.directories):
            if directory.nlink > 2 or depth < len(route.way) or legacy is not None:
                annex = await self.annex(directory.ino)
                if annex is not None:
                    yield annex, route.rest(depth)

    async def of(self, bucket: Bucket) -> AsyncIterator[Area]:
        """Yield the areas of the bucket's own directory, in the same order."""
        if (legacy := await self.legacy(bucket)) is not None:
            yield legacy
        if (annex := await self.annex(bucket.ino)) is not None:
            yield annex

    async def annex(self, directory: int) -> Area | None:
        """Return the annex of a directory, if it has one."""
        attr = await self._routes.child(directory, ANNEX)
        return None if attr is None else Area(Place(directory, ANNEX), attr, ITSELF)

    async def legacy(self, bucket: Bucket) -> Area | None:
        """Return the `.s3` of a bucket, if it has one that the visitor can use."""
        attr = await self._routes.child(bucket.ino, keys.ASIDE)
        if attr is None or not stat.S_ISDIR(attr.mode):
            return None
        place, marked = Place(bucket.ino, keys.ASIDE), await self._is_marked(attr)
        if not attr.uid and marked and not attr.mode & 0o066:
            return Area(place, attr, ITSELF)
        if attr.uid and not marked and self._files.annexes.available:
            return None  # a user made it
        visitor = bucket.visitor
        return Area(place, attr, visitor) if visitor.uid in {0, attr.uid} else None

    async def _is_marked(self, attr: Attr) -> bool:
        try:
            return await folders.is_prefix(self._files, attr.ino)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return True  # it has just gone, and so holds nothing

    async def home(self, bucket: Bucket, route: Route) -> tuple[Area, bytes]:
        """Return the area in which new entries of a key are stored, and the rest of the key."""
        if self._files.annexes.available:
            return await self.make(bucket, route.guard.ino), route.rest(len(route.way))
        return await self.make(bucket, bucket.ino), route.rest(0)

    async def make(self, bucket: Bucket, directory: int) -> Area:
        """Return the area for new entries in a directory. Raises AccessDenied, ENOENT."""
        if self._files.annexes.available:
            attr = await self._routes.enter(directory, ANNEX, ITSELF, marked=False)
            return Area(Place(directory, ANNEX), attr, ITSELF)
        attr = await self._routes.enter(bucket.ino, keys.ASIDE, ITSELF, mode=_MODE)
        area = await self.legacy(bucket)
        if area is None and await self._routes.child(bucket.ino, keys.ASIDE) is None:
            raise FsError(errno.ENOENT)
        if area is None or area.visitor.uid != area.attr.uid:
            raise S3Error(
                "AccessDenied",
                f"the gateway did not make .s3 in bucket {bucket.name}, or it belongs to user "
                f"{attr.uid}: remove it, or as root run chown -R root and chmod 700 on it",
            )
        await self.close(area)
        return area

    async def close(self, area: Area) -> None:
        """Take search permission on `.s3` away from other users; earlier releases gave it."""
        if area.visitor is ITSELF and area.attr.mode & 0o077:
            await self._files.setattr(area.attr.ino, mode=_MODE)

    async def find(self, area: Area, names: Sequence[bytes]) -> Attr | None:
        """Return what some names lead to in an area."""
        found = await self._follow(area, names)
        return found[-1][1] if len(found) > len(names) else None

    async def directory(self, area: Area, names: Sequence[bytes]) -> int | None:
        """Return the directory that some names lead to in an area."""
        attr = await self.find(area, names)
        return attr.ino if attr is not None and stat.S_ISDIR(attr.mode) else None

    async def _follow(self, area: Area, names: Sequence[bytes]) -> list[tuple[Place, Attr]]:
        found = [(area.place, area.attr)]
        for name in names:
            parent = found[-1][1].ino
            attr = await self._routes.child(parent, name, area.visitor)
            if attr is None:
                break
            found.append((Place(parent, name), attr))
        return found

    async def enter(self, area: Area, names: Sequence[bytes]) -> int:
        """Return a directory in an area; it and those above are made if missing. Raises ENOENT."""
        parent = area.attr.ino
        for name in names:
            attr = await self._routes.enter(
                parent, name, area.visitor, mode=_MODE, marked=not area.is_annex
            )
            if not stat.S_ISDIR(attr.mode):
                raise S3Error("InternalError", f"{name!r} in {area.place.name!r} is no directory")
            parent = attr.ino
        return parent

    async def clear(self, area: Area, names: Sequence[bytes]) -> None:
        """Remove the directories that some names lead through, and the area, if they are empty."""
        routes = self._routes
        for place, _ in reversed(await self._follow(area, names)):
            attr = await routes.child(*place)
            if attr is None:
                continue
            if not await routes.is_vacant(attr) or not await routes.try_rmdir(place, area.visitor):
                return
