"""Listing directories: from the cache where it is whole, else page by page from the shard.

A page brings attributes and leases with the entries. A directory that was listed from the start
to the end under one continuous lease on it is complete in the cache from then on.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncGenerator
from typing import TypeVar

import msgspec

from cfs.core.api import meta
from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import access
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Directory, Handles
from cfs.fs.client.inodes.listing_ahead import ListingAhead
from cfs.fs.client.inodes.name import Name
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import PAST
from cfs.fs.client.snapshots import Snapshots
from cfs.net.tasks import open_tasks

_Entry = TypeVar("_Entry", Listed, Name)

READDIR_ENTRIES = 1024


class Directories:
    """Directory operations of `Files`."""

    def __init__(
        self, client: Client, names: Names, handles: Handles, snapshots: Snapshots
    ) -> None:
        self.client = client
        self._names = names
        self._handles = handles
        self._directories = handles.directories
        self._snapshots = snapshots
        self._listing_ahead = ListingAhead(client)

    async def opendir(self, ino: int, *, caller: Caller | None = None) -> int:
        """Open a directory; give a handle. Raises ENOTDIR, EACCES."""
        return self._open(ino, await self._names.getattr(ino), caller)

    def try_opendir(self, ino: int, *, caller: Caller | None = None) -> int | None:
        """See `opendir`. Raises ENOTDIR, EACCES."""
        attr = self.client.cache.attr(ino)
        return None if attr is None else self._open(ino, attr, caller)

    def _open(self, ino: int, attr: Attr, caller: Caller | None) -> int:
        if not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)
        access.check(attr, caller, access.READ)
        self._listing_ahead.opened(ino)
        return self._handles.open_directory(ino)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        self.try_releasedir(handle)

    def try_releasedir(self, handle: int) -> bool:
        """See `releasedir`: it never waits."""
        self._directories.pop(handle, None)
        return True

    async def fsyncdir(self, handle: int) -> None:
        """Return when every change made in the directory is durable. Raises EIO after a loss."""
        client, ino = self.client, self._directories[handle].ino
        await client.queue.passed(ino, client.deadline())
        refused = client.delegations.unsynced.pop(ino, None)
        error = client.delegations.failed.pop(ino, refused)
        if error is not None:
            raise error

    async def readdir(
        self, handle: int, cookie: int, limit: int = READDIR_ENTRIES, *, plain: bool = False
    ) -> list[Listed]:
        """List up to `limit` entries after `cookie` (0: from the start); empty at the end.

        `plain`: attributes may be missing; it costs a quarter.
        """
        listed = await self._read(handle, cookie, limit, plain=plain)
        shown = self._shown(listed)
        if listed and not shown:  # an empty page would end the listing
            return await self._read(handle, listed[-1].cookie, limit, plain=plain)
        return shown

    def _shown(self, entries: list[_Entry]) -> list[_Entry]:
        """Leave the annex out, unless this client is privileged."""
        if self._names.annexes.privileged:
            return entries
        return [entry for entry in entries if entry.name != ANNEX]

    async def _read(self, handle: int, cookie: int, limit: int, *, plain: bool) -> list[Listed]:
        directory = self._directories[handle]
        if directory.ino >= PAST:
            return await self._snapshots.list_page(directory.ino, cookie, limit)
        listed = self._list_cached(directory.ino, cookie, limit)
        inode = self.client.inodes.get(directory.ino) if listed is None else None
        if inode is not None and await inode.arrived():
            listed = self._list_cached(directory.ino, cookie, limit)
        if listed is None:
            listed = await self._list_page(directory, cookie, limit, plain=plain)
        self._names.touch(directory.ino)
        return listed

    def try_readdir(
        self, handle: int, cookie: int, limit: int = READDIR_ENTRIES
    ) -> list[Listed] | None:
        """See `readdir`."""
        ino = self._directories[handle].ino
        listed = self._list_cached(ino, cookie, limit)
        if listed is None:
            return None
        self._names.touch(ino)
        shown = self._shown(listed)
        return self.try_readdir(handle, listed[-1].cookie, limit) if listed and not shown else shown

    def try_names(self, ino: int) -> list[Name] | None:
        """Give all entries of a directory in cookie order, without attributes; leave it alone."""
        names = self.client.cache.listing(ino)
        if names is None:
            return None
        self._names.touch(ino)
        return self._shown(names) if ANNEX in self.client.inodes[ino].entries else names

    def fresh(self, listed: Listed) -> Attr | None:
        """Give the newest attributes known of a listed entry; None when it has gone."""
        attr = self.client.cache.attr(listed.ino) or listed.attr
        return attr if attr is None else self._names.view(attr)

    async def pages(
        self, ino: int, *, plain: bool = False, caller: Caller | None = None
    ) -> AsyncGenerator[list[Listed], None]:
        """Give all entries of a directory, page by page; to be read to the end, or closed.

        `plain`: see `readdir`. Raises ENOTDIR, EACCES.
        """
        handle = await self.opendir(ino, caller=caller)
        try:
            cookie = 0
            while page := await self.readdir(handle, cookie, plain=plain):
                cookie = page[-1].cookie
                yield page
        finally:
            await self.releasedir(handle)

    def _list_cached(self, ino: int, cookie: int, limit: int) -> list[Listed] | None:
        cache = self.client.cache
        names = cache.listing(ino)
        if names is None:
            return None
        first = 0
        if cookie:
            low, high = 0, len(names)
            while low < high:
                middle = (low + high) // 2
                if names[middle].cookie <= cookie:
                    low = middle + 1
                else:
                    high = middle
            first = low
        page: list[Listed] = []
        for name in names[first : first + limit]:
            attr = cache.attr(name.ino)
            if attr is None:
                return page or None
            self._names.found_in(ino, name.ino)
            page.append(Listed(name.name, name.ino, name.kind, name.cookie, self._names.view(attr)))
        return page

    async def _list_page(
        self, directory: Directory, cookie: int, limit: int, *, plain: bool = False
    ) -> list[Listed]:
        client, ino = self.client, directory.ino
        shard = shard_of(Ino(ino))
        with client.fences.request() as token:
            request = meta.ReadDir(
                shard=shard, session=client.session.id, ino=ino, cookie=cookie, limit=limit,
                lease=not client.inodes.recalled(ino), plain=plain,
            )  # fmt: skip
            reply: meta.ReadDirReply = await client.session.read(
                shard, "meta.readdir", request, deadline=client.deadline()
            )
            leased = client.cache.grant_directory(ino, reply.lease, token)
            for entry, modes in zip(reply.entries, reply.leased, strict=True):
                if leased:
                    client.cache.learn_entry(ino, entry, reply.at, token)
                if entry.attr is not None:
                    self._names.learn(entry.attr, modes, token)
                    self._names.found_in(ino, entry.ino)
            self._follow(directory, cookie, reply, leased=leased, token=token)
        page = [
            Listed(
                e.name, e.ino, e.kind, e.cookie,
                self._names.view(e.attr) if e.attr and not self._names.outdated(e.attr) else None,
            )
            for e in reply.entries
        ]  # fmt: skip
        return page if plain else await self._with_attributes(page)

    def _follow(
        self, directory: Directory, cookie: int, reply: meta.ReadDirReply, *, leased: bool,
        token: int,
    ) -> None:  # fmt: skip
        """Keep track of how far a listing went under one lease; note when it is whole."""
        inode = self.client.inodes.get(directory.ino)
        if inode is None or not leased:
            directory.epoch = -1
            return
        if cookie == 0:
            directory.epoch = inode.epoch
        elif inode.epoch != directory.epoch or cookie != directory.reached:
            directory.epoch = -1
            return
        directory.reached = reply.entries[-1].cookie if reply.entries else cookie
        if reply.end:
            self.client.cache.complete(directory.ino, token)

    async def _with_attributes(self, page: list[Listed]) -> list[Listed]:
        """Ask other shards for the attributes of their inodes; drop those that went meanwhile."""
        if all(listed.attr is not None for listed in page):
            return page
        out = list(page)
        failed: list[CfsError] = []

        async def ask(index: int) -> None:
            try:
                attr = await self._names.getattr(page[index].ino)
            except CfsError as error:
                if not isinstance(error, FsError):
                    failed.append(error)
                attr = None
            out[index] = msgspec.structs.replace(page[index], attr=attr)

        async with open_tasks() as nursery:
            for index, listed in enumerate(page):
                if listed.attr is None:
                    nursery.start_soon(ask, index)
        if failed:
            raise failed[0]
        return out
