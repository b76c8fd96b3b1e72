"""The directory `.s3`, which holds all hidden state of a bucket below feature level 4.

Earlier releases read and write it too, and `migration` empties it once the level allows. Unlike an
annex, it is an ordinary directory that a user may have created. In a `.s3` that a user owns, the
gateway acts as the requester, and stores nothing for other users.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.routes import AREA_MODE, GATEWAY, Area, Bucket, DirEntry, Routes
from cfs.fs.gateway.s3.protocol.errors import S3Error


class LegacyAreas:
    """Finds and creates the `.s3` of buckets."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._files = routes.files

    async def find(self, bucket: Bucket) -> Area | None:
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

    async def make(self, bucket: Bucket) -> Area:
        """Return a bucket's `.s3`, creating it if needed. Raises AccessDenied, ENOENT."""
        attr = await self._routes.enter(bucket.ino, keys.LEGACY_AREA, GATEWAY, mode=AREA_MODE)
        area = await self.find(bucket)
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
            await self._files.setattr(area.attr.ino, mode=AREA_MODE)

    async def _is_marked(self, attr: Attr) -> bool:
        try:
            return await folders.is_prefix(self._files, attr.ino)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return True  # it was just removed, so it holds nothing
