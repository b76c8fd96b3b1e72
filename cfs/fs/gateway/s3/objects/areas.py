"""The hidden directories for S3 keys that are not valid paths, old versions and uploads.

From level 4 on an *area* is the annex of a directory (`cfs.core.api.annex`), and a key is stored in
the area of the innermost directory on its path. Below that level a bucket has one area, the
ordinary directory `.s3` (`legacy_areas`). Both have the layout described in `keys`. A key is looked
for in every area on its path, so it stays readable while `relocation` moves it, and when
directories appear on its path later.

Permissions are never decided here: callers check the requester against `Route.guard`. The gateway
acts as root only in areas that no user can change.
"""

from __future__ import annotations

import stat
from collections.abc import AsyncIterator, Sequence

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr
from cfs.fs.gateway.s3.objects.legacy_areas import LegacyAreas
from cfs.fs.gateway.s3.objects.routes import (
    AREA_MODE,
    GATEWAY,
    Area,
    Bucket,
    DirEntry,
    Route,
    Routes,
)
from cfs.fs.gateway.s3.protocol.errors import S3Error


class Areas:
    """Finds, creates and removes hidden S3 state directories and their subdirectories."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._files = routes.files
        self._contended = routes.files.client.cache.contended
        self.legacy = LegacyAreas(routes)

    async def on(self, bucket: Bucket, route: Route) -> AsyncIterator[tuple[Area, bytes]]:
        """Yield the S3 gateway's hidden state directories along an object key's path.

        Each comes with the key.

        The key is relative to the directory that the hidden one belongs to.

        They come in the order in which entries move, so a reader misses none that is moving.
        """
        legacy = await self.legacy.find(bucket)
        if legacy is not None:
            yield legacy, route.rest(0)
        for depth, directory in enumerate(route.directories):
            if directory.nlink > 2 or depth < len(route.dentries) or legacy is not None:
                annex = await self.annex(directory.ino)
                if annex is not None:
                    yield annex, route.rest(depth)

    async def exist_on(self, bucket: Bucket, route: Route) -> bool:
        """Return whether there is any hidden state directory along an object key's path."""
        return bool([area async for area in self.on(bucket, route)])

    async def of(self, bucket: Bucket) -> AsyncIterator[Area]:
        """Yield the S3 gateway's hidden state directories at the top level of a bucket.

        The legacy `.s3` comes first.
        """
        if (legacy := await self.legacy.find(bucket)) is not None:
            yield legacy
        if (annex := await self.annex(bucket.ino)) is not None:
            yield annex

    async def annex(self, directory: int) -> Area | None:
        """Return a directory's hidden subdirectory for S3 state, if it has one."""
        attr = await self._routes.child(directory, ANNEX)
        return None if attr is None else Area(DirEntry(directory, ANNEX), attr, GATEWAY)

    async def home(
        self, bucket: Bucket, route: Route, *, outside: bool = False
    ) -> tuple[Area, bytes]:
        """Return the hidden directory in which the S3 gateway stores new state for an object key.

        The key relative to that directory is returned with it. `outside` means that the innermost
        directory on the key's path is about to be removed.
        """
        if self._files.annexes.available:
            depth = max(0, len(route.dentries) - outside)
            return await self.make(bucket, route.directories[depth].ino), route.rest(depth)
        return await self.make(bucket, bucket.ino), route.rest(0)

    async def make(self, bucket: Bucket, directory: int) -> Area:
        """Return a directory's hidden S3 state subdirectory, creating it if needed.

        Raises AccessDenied, ENOENT.
        """
        if self._files.annexes.available:
            attr = await self._routes.enter(directory, ANNEX, GATEWAY, marked=False)
            return Area(DirEntry(directory, ANNEX), attr, GATEWAY)
        return await self.legacy.make(bucket)

    async def find(self, area: Area, names: Sequence[bytes]) -> Attr | None:
        """Stat a path within a hidden state directory of the S3 gateway; None if it is missing."""
        steps = await self._follow(area, names)
        return steps[-1][1] if len(steps) > len(names) else None

    async def directory(self, area: Area, names: Sequence[bytes]) -> int | None:
        """Return the inode of a subdirectory of the S3 gateway's hidden state, if it exists."""
        attr = await self.find(area, names)
        return attr.ino if attr is not None and stat.S_ISDIR(attr.mode) else None

    async def _follow(self, area: Area, names: Sequence[bytes]) -> list[tuple[DirEntry, Attr]]:
        steps = [(area.dentry, area.attr)]
        for name in names:
            parent = steps[-1][1].ino
            attr = await self._routes.child(parent, name, area.principal)
            if attr is None:
                break
            steps.append((DirEntry(parent, name), attr))
        self._contended.forget()  # an entry may have moved from here to its path
        return steps

    async def enter(self, area: Area, names: Sequence[bytes]) -> int:
        """Return a subdirectory of the S3 gateway's hidden state, creating it like `mkdir -p`.

        Raises ENOENT.
        """
        parent = area.attr.ino
        for name in names:
            attr = await self._routes.enter(
                parent, name, area.principal, mode=AREA_MODE, marked=not area.is_annex
            )
            if not stat.S_ISDIR(attr.mode):
                raise S3Error(
                    "InternalError", f"{name!r} in {area.dentry.name!r} is not a directory"
                )
            parent = attr.ino
        self._contended.forget()  # the caller checks its key again
        return parent

    async def clear(self, area: Area, names: Sequence[bytes]) -> None:
        """Remove empty directories along a path in the S3 gateway's hidden state directory.

        The state directory itself is removed too if it is empty.
        """
        routes = self._routes
        for dentry, _ in reversed(await self._follow(area, names)):
            attr = await routes.child(*dentry)
            if attr is None:
                continue
            if not await routes.is_vacant(attr) or not await routes.try_rmdir(
                dentry, area.principal, is_hidden=True
            ):
                return
