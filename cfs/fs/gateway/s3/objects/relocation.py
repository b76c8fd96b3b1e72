"""Moves S3 objects out of, or between, the gateway's hidden directories while requests continue.

Two things leave a file in the wrong area. A key that was blocked by another object (`a/b` by the
file `a`) can become a visible file once the blocker is deleted. And a bucket written below level 4
has its state in `.s3`, which `migration` moves into annexes.

Each step is one rename, and readers search every area on a key's path. So any number of gateways
may do this at once, and any of them may die at any step.
"""

from __future__ import annotations

import errno
import itertools
import stat
from collections.abc import AsyncIterator
from dataclasses import replace

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, suppress_errno
from cfs.core.meta import access
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.order import Order
from cfs.fs.gateway.s3.objects.routes import Area
from cfs.fs.gateway.s3.objects.tree import Bucket, DirEntry, Principal, Route, Tree

RACED = (errno.ENOENT, errno.EEXIST, errno.ESTALE)


class Relocation:
    """Moves the files of S3 objects out of, and between, the gateway's hidden directories."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._files = tree.files
        self._areas = tree.areas
        self._order = Order(tree.files)

    # --- keys that are no longer blocked

    async def unblock(self, bucket: Bucket, key: bytes) -> None:
        """Move S3 objects such as `a/b` to their real paths once the blocking file `a` is deleted.

        Until then they are in hidden storage.
        """
        if not self._files.annexes.available:
            return
        route = await self._tree.route(bucket, key)
        depth = len(route.dentries)
        name, base = route.parts[depth], key.removesuffix(route.rest(depth))
        annex = await self._areas.annex(route.guard.ino) if route.guard.nlink > 2 else None
        if annex is None or not keys.is_part(name):
            return
        if await self._tree.child(route.guard.ino, name) is not None:
            return
        async for rest in self.relative_keys(annex, keys.KEYS, name):
            if rest == name or rest.startswith(name + b"/"):
                with suppress_errno(*RACED, errno.EACCES, errno.EPERM, errno.EDQUOT, errno.EXDEV):
                    await self._make_visible(bucket, base + rest, annex, rest)

    async def _make_visible(self, bucket: Bucket, key: bytes, area: Area, rest: bytes) -> None:
        """Move an S3 object from the gateway's hidden directory to the path that its key names.

        The move uses its owner's credentials.
        """
        source, attr = await self._entry(area, keys.KEYS, rest)
        if attr.uid != bucket.principal.uid:
            caller = Caller(attr.uid, attr.gid) if attr.uid else None
            bucket = replace(bucket, principal=Principal(attr.uid, attr.gid, caller), guest=None)
        route = await self._tree.route(bucket, key, make=True)
        held = (await self._files.getattr(area.dentry.parent)).protection
        if held is not None and held.anchored:  # the key may have locked versions
            await self._files.retention.anchor(route.guard.ino, area.dentry.parent)
        location = await self._tree.new_location(bucket, route)
        await self._files.rename(*source, location.parent, location.name, RENAME_NOREPLACE)
        await self._areas.clear(area, [keys.KEYS, *keys.encode_hidden(rest)[:-1]])
        if route.dentries and route.guard.ino != area.dentry.parent:
            await self.move(area, keys.NONCURRENT, rest, bucket, route)

    # --- moving between areas

    async def move(
        self, area: Area, section: bytes, rest: bytes, bucket: Bucket, route: Route
    ) -> None:
        """Move an S3 object or its versions to the hidden state directory nearest to its path.

        Names cannot move between quota trees, so it is the innermost one of the same tree.
        """
        depth = max(
            (
                at
                for at, directory in enumerate(route.directories)
                if directory.project == area.attr.project
            ),
            default=0,
        )
        with suppress_errno(errno.ENOENT):
            source, attr = await self._entry(area, section, rest)
            annex = await self._areas.make(bucket, route.directories[depth].ino)
            *names, last = keys.encode_hidden(route.rest(depth))
            target = DirEntry(await self._areas.enter(annex, [section, *names]), last)
            if source != target:
                await self.rename(area, source, attr, target)
        await self._areas.clear(area, [section, *keys.encode_hidden(rest)])

    async def rename(self, area: Area, source: DirEntry, attr: Attr, target: DirEntry) -> None:
        """Move a file or directory. It replaces a file, and is merged with a directory."""
        parent = await self._files.getattr(source.parent)
        access.may_remove(parent, attr, area.principal.caller)
        try:
            await self._files.rename(*source, *target)
        except FsError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            existing = await self._files.lookup(*target)
            for name, ino, _ in await self._tree.entries(attr.ino):
                inner = await self._files.getattr(ino)
                await self.rename(
                    area, DirEntry(attr.ino, name), inner, DirEntry(existing.ino, name)
                )
            await self._tree.try_rmdir(source, area.principal, is_hidden=True)
        else:
            if attr.nlink > 1 and not stat.S_ISDIR(attr.mode):
                with suppress_errno(
                    errno.ENOENT, errno.ESTALE
                ):  # rename(2) keeps two names of one file
                    if (await self._files.lookup(*target)).ino == attr.ino:
                        await self._files.unlink(*source, ino=attr.ino)

    async def _entry(self, area: Area, section: bytes, rest: bytes) -> tuple[DirEntry, Attr]:
        """Find the directory entry that stores an S3 key in the gateway's hidden state.

        Raises ENOENT.
        """
        *names, last = keys.encode_hidden(rest)
        parent = await self._areas.directory(area, [section, *names])
        if parent is None:
            raise FsError(errno.ENOENT)
        return DirEntry(parent, last), await self._files.lookup(
            parent, last, caller=area.principal.caller
        )

    async def relative_keys(
        self, area: Area, section: bytes, prefix: bytes
    ) -> AsyncIterator[bytes]:
        """Yield the S3 keys with a given prefix that a hidden gateway directory stores.

        The keys are relative, and come from one `section` of it.
        """
        ino, first = await self._areas.directory(area, [section]), prefix
        while ino is not None:
            try:
                window, at, _ = await self._order.names(ino, first, continued=False, quoted=True)
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
                return
            for rest in itertools.islice(window.names, at, None):
                if not rest.startswith(prefix):
                    return
                yield rest
            if window.whole:
                return
            first = window.names[-1] + b"\0"
