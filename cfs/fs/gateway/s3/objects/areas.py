"""The hidden directories for S3 keys that are not valid paths, old versions and uploads.

From level 4 on an *area* is the annex of a directory (`cfs.core.api.annex`), and a key is stored in
the area of the innermost directory on its path. Below that level a bucket has one area, the
ordinary directory `.s3`, which earlier releases read and write too. Both have the layout described
in `keys`. A key is looked for in every area on its path, so it stays readable while `relocation`
moves it, and when directories appear on its path later.

Permissions are never decided here: callers check the requester against `Route.guard`. The gateway
acts as root only in areas that no user can change. In a `.s3` that a user owns it acts as the
requester, and stores nothing there for other users.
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
from cfs.fs.gateway.s3.objects.routes import GATEWAY, Bucket, DirEntry, Principal, Route, Routes
from cfs.fs.gateway.s3.protocol.errors import S3Error

_MODE = 0o700


class Area(NamedTuple):
    """A hidden directory for S3 keys that are not valid paths, old versions and uploads."""

    dentry: DirEntry
    attr: Attr
    principal: Principal
    """The user identity with which the S3 gateway accesses its hidden state directory."""

    @property
    def is_annex(self) -> bool:
        """Whether this S3 state directory serves one directory, rather than a whole bucket.

        The latter is a bucket's legacy `.s3`.
        """
        return self.dentry.name == ANNEX


class Areas:
    """Finds, creates and removes hidden S3 state directories and their subdirectories."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._files = routes.files

    async def on(self, bucket: Bucket, route: Route) -> AsyncIterator[tuple[Area, bytes]]:
        """Yield the S3 gateway's hidden state directories along an object key's path.

        Each comes with the key.

        The key is relative to the directory that the hidden one belongs to.

        They come in the order in which entries move, so a reader misses none that is moving.
        """
        legacy = await self.legacy(bucket)
        if legacy is not None:
            yield legacy, route.rest(0)
        for depth, directory in enumerate(route.directories):
            if directory.nlink > 2 or depth < len(route.dentries) or legacy is not None:
                annex = await self.annex(directory.ino)
                if annex is not None:
                    yield annex, route.rest(depth)

    async def of(self, bucket: Bucket) -> AsyncIterator[Area]:
        """Yield the S3 gateway's hidden state directories at the top level of a bucket.

        The legacy `.s3` comes first.
        """
        if (legacy := await self.legacy(bucket)) is not None:
            yield legacy
        if (annex := await self.annex(bucket.ino)) is not None:
            yield annex

    async def annex(self, directory: int) -> Area | None:
        """Return a directory's hidden subdirectory for S3 state, if it has one."""
        attr = await self._routes.child(directory, ANNEX)
        return None if attr is None else Area(DirEntry(directory, ANNEX), attr, GATEWAY)

    async def legacy(self, bucket: Bucket) -> Area | None:
        """Return a bucket's old-format state directory, `.s3`, if present and accessible."""
        attr = await self._routes.child(bucket.ino, keys.LEGACY_AREA)
        if attr is None or not stat.S_ISDIR(attr.mode):
            return None
        dentry, marked = DirEntry(bucket.ino, keys.LEGACY_AREA), await self._is_marked(attr)
        if not attr.uid and marked and not attr.mode & 0o066:
            return Area(dentry, attr, GATEWAY)
        if attr.uid and not marked and self._files.annexes.available:
            return None  # a user made it
        principal = bucket.principal
        return Area(dentry, attr, principal) if principal.uid in {0, attr.uid} else None

    async def _is_marked(self, attr: Attr) -> bool:
        try:
            return await folders.is_prefix(self._files, attr.ino)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return True  # it was just removed, so it holds nothing

    async def home(self, bucket: Bucket, route: Route) -> tuple[Area, bytes]:
        """Return the hidden directory in which the S3 gateway stores new state for an object key.

        The key relative to that directory is returned with it.
        """
        if self._files.annexes.available:
            return await self.make(bucket, route.guard.ino), route.rest(len(route.dentries))
        return await self.make(bucket, bucket.ino), route.rest(0)

    async def make(self, bucket: Bucket, directory: int) -> Area:
        """Return a directory's hidden S3 state subdirectory, creating it if needed.

        Raises AccessDenied, ENOENT.
        """
        if self._files.annexes.available:
            attr = await self._routes.enter(directory, ANNEX, GATEWAY, marked=False)
            return Area(DirEntry(directory, ANNEX), attr, GATEWAY)
        attr = await self._routes.enter(bucket.ino, keys.LEGACY_AREA, GATEWAY, mode=_MODE)
        area = await self.legacy(bucket)
        if area is None and await self._routes.child(bucket.ino, keys.LEGACY_AREA) is None:
            raise FsError(errno.ENOENT)
        if area is None or area.principal.uid != area.attr.uid:
            raise S3Error(
                "AccessDenied",
                f"the gateway did not make .s3 in bucket {bucket.name}, or it belongs to user "
                f"{attr.uid}: remove it, or as root run chown -R root and chmod 700 on it",
            )
        await self.close(area)
        return area

    async def close(self, area: Area) -> None:
        """Remove other users' search permission from a bucket's hidden `.s3` directory.

        Earlier releases granted it.
        """
        if area.principal is GATEWAY and area.attr.mode & 0o077:
            await self._files.setattr(area.attr.ino, mode=_MODE)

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
        return steps

    async def enter(self, area: Area, names: Sequence[bytes]) -> int:
        """Return a subdirectory of the S3 gateway's hidden state, creating it like `mkdir -p`.

        Raises ENOENT.
        """
        parent = area.attr.ino
        for name in names:
            attr = await self._routes.enter(
                parent, name, area.principal, mode=_MODE, marked=not area.is_annex
            )
            if not stat.S_ISDIR(attr.mode):
                raise S3Error(
                    "InternalError", f"{name!r} in {area.dentry.name!r} is not a directory"
                )
            parent = attr.ino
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
                dentry, area.principal
            ):
                return
