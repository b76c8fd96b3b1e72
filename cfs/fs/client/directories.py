"""Lists directories: from the cache if complete there, otherwise in batches from the shard.

A page carries the entries' attributes and leases. A directory that was listed from start to end
under one continuous lease is complete in the cache from then on.
"""

from __future__ import annotations

import errno
import math
import stat
from bisect import bisect_right
from collections.abc import AsyncGenerator, Mapping
from typing import TypeVar

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.annex import ANNEX
from cfs.core.api.entry_checks import CHECKED_MAX, CheckEntries
from cfs.core.api.meta import Attr, Caller
from cfs.core.api.methods import META_CHECK_ENTRIES, META_READDIR
from cfs.core.api.volumes import DIRECTORY as VOLUMES_DIRECTORY
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_INO, Ino, ShardId, group_of, shard_of
from cfs.core.meta import access
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Directory, Handles
from cfs.fs.client.inodes.directory_prefetch import DirectoryPrefetcher
from cfs.fs.client.inodes.name import COOKIE, CachedEntry
from cfs.fs.client.leases.queue_journal import QueueJournal
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT, identity
from cfs.fs.client.snapshots import Snapshots
from cfs.net.tasks import open_tasks

_Entry = TypeVar("_Entry", Listed, CachedEntry)

READDIR_ENTRIES = 1024
PROMPT_S = 2.0
"""How long a prompt listing waits for the attributes of inodes in other shards."""


class Directories:
    """The client's operations that open, list, sync and close directories."""

    def __init__(
        self, client: Client, names: Names, handles: Handles, snapshots: Snapshots
    ) -> None:
        self.client = client
        self._names = names
        self._handles = handles
        self._directories = handles.directories
        self._snapshots = snapshots
        self._prefetcher = DirectoryPrefetcher(client)
        self._journal = QueueJournal(client)

    async def opendir(self, ino: int, *, caller: Caller | None = None) -> int:
        """Open a directory and return a handle. Raises ENOTDIR, EACCES."""
        return self._open(ino, await self._names.getattr(ino), caller)

    def try_opendir(self, ino: int, *, caller: Caller | None = None) -> int | None:
        """Open a directory if that needs no waiting. Raises ENOTDIR, EACCES."""
        attr = self.client.cache.attr(ino)
        return None if attr is None else self._open(ino, attr, caller)

    def _open(self, ino: int, attr: Attr, caller: Caller | None) -> int:
        if not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)
        access.check(attr, caller, access.READ)
        self._prefetcher.opened(ino)
        self.client.delegations.trees.opened(ino)
        self.client.turns.opened_directory(ino)
        self.client.busy_directories.forget((ino,))
        return self._handles.open_directory(ino)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        self.try_releasedir(handle)

    def try_releasedir(self, handle: int) -> bool:
        """Close a directory handle without waiting; always succeeds."""
        self._handles.close_directory(handle)
        return True

    async def fsyncdir(self, handle: int) -> None:
        """Return when every change made in the directory is durable.

        Raises EIO after lost changes, once for each handle.
        """
        client, directory = self.client, self._directories[handle]
        await self._journal.sync(directory.ino, client.deadline())
        await client.queue.wait_for(client.local.directory_rename, client.deadline())
        client.ledger.unblock(directory.ino)
        client.ledger.check_fsync(handle, directory.ino)

    async def changed_entries(self, entries: Mapping[int, tuple[int, bytes]]) -> set[int]:
        """Return the inodes that the given directory entries may no longer name."""
        client = self.client
        changed: set[int] = set()
        uncached: dict[ShardId, list[tuple[int, bytes, int]]] = {}
        for ino, (parent, name) in entries.items():
            if (cached := client.cache.lookup(parent, name)) is None:
                uncached.setdefault(shard_of(Ino(parent)), []).append((parent, name, ino))
            elif cached.ino != ino:
                changed.add(ino)
        if client.router.level() < levels.ENTRY_CHECKS:
            return changed
        for shard, asked in uncached.items():
            for at in range(0, len(asked), CHECKED_MAX):
                request = CheckEntries(shard=shard, entries=tuple(asked[at : at + CHECKED_MAX]))
                reply = await client.router.call(
                    group_of(shard), META_CHECK_ENTRIES, request, deadline=client.deadline()
                )
                changed.update(reply.inos)
        return changed

    async def readdir(
        self,
        handle: int,
        cookie: int,
        limit: int = READDIR_ENTRIES,
        *,
        plain: bool = False,
        prompt: bool = False,
    ) -> list[Listed]:
        """List up to `limit` directory entries after `cookie` (0 for the start).

        Empty at the end.
        """
        listed = await self._read(handle, cookie, limit, plain=plain, prompt=prompt)
        visible = self._visible(self._directories[handle].ino, listed)
        if listed and not visible:  # an empty page would end the listing
            return await self._read(handle, listed[-1].cookie, limit, plain=plain, prompt=prompt)
        return visible

    def _visible(self, ino: int, entries: list[_Entry]) -> list[_Entry]:
        """Filter out the directory of volumes, and that of S3 state for unprivileged clients."""
        if identity(ino) == identity(ROOT_INO) and self.client.router.has_volumes():
            entries = [entry for entry in entries if entry.name != VOLUMES_DIRECTORY]
        if self._names.annexes.privileged:
            return entries
        return [entry for entry in entries if entry.name != ANNEX]

    async def _read(
        self, handle: int, cookie: int, limit: int, *, plain: bool, prompt: bool
    ) -> list[Listed]:
        directory = self._directories[handle]
        if directory.ino >= SNAPSHOT_BIT:
            return await self._snapshots.list_page(directory.ino, cookie, limit)
        listed = self._list_cached(directory.ino, cookie, limit)
        inode = self.client.inodes.get(directory.ino) if listed is None else None
        if inode is not None and await inode.wait_for_prefetch():
            listed = self._list_cached(directory.ino, cookie, limit)
        if listed is None:
            self.client.turns.listing(directory.ino)
            listed = await self._list_page(directory, cookie, limit, plain=plain, prompt=prompt)
        self._names.touch(directory.ino)
        return listed

    def try_readdir(
        self, handle: int, cookie: int, limit: int = READDIR_ENTRIES
    ) -> list[Listed] | None:
        """List directory entries if that needs no waiting."""
        ino = self._directories[handle].ino
        listed = self._list_cached(ino, cookie, limit)
        if listed is None:
            return None
        self._names.touch(ino)
        visible = self._visible(ino, listed)
        return (
            self.try_readdir(handle, listed[-1].cookie, limit)
            if listed and not visible
            else visible
        )

    def try_names(self, ino: int) -> list[CachedEntry] | None:
        """Return a fully cached directory's entries in cookie order; do not modify the list."""
        names = self.client.cache.listing(ino)
        if names is None:
            return None
        self._names.touch(ino)
        self.client.intents.listed(ino)
        hides = ino == ROOT_INO or ANNEX in self.client.inodes[ino].entries
        return self._visible(ino, names) if hides else names

    def fresh(self, listed: Listed) -> Attr | None:
        """Return the newest known attributes of a listed directory entry; None if deleted."""
        attr = self.client.cache.attr(listed.ino) or listed.attr
        return attr if attr is None else self._names.view(attr)

    async def pages(
        self, ino: int, *, plain: bool = False, caller: Caller | None = None
    ) -> AsyncGenerator[list[Listed], None]:
        """Yield a directory's entries in batches; exhaust or close the generator."""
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
        first = bisect_right(names, cookie, key=COOKIE) if cookie else 0
        page: list[Listed] = []
        for name in names[first : first + limit]:
            attr = cache.attr(name.ino)
            if attr is None:
                return page or None
            self._names.found_in(ino, name.ino)
            page.append(Listed(name.name, name.ino, name.kind, name.cookie, self._names.view(attr)))
        return page

    async def _list_page(
        self, directory: Directory, cookie: int, limit: int, *, plain: bool, prompt: bool
    ) -> list[Listed]:
        client, ino = self.client, directory.ino
        shard, changes = shard_of(Ino(ino)), client.cache.file_names.changes
        if plain:
            client.intents.listed(ino)
        with client.replies.request() as token:
            request = meta.ReadDir(
                shard=shard,
                session=client.session.id,
                ino=ino,
                cookie=cookie,
                limit=limit,
                lease=not client.inodes.recalled(ino),
                plain=plain,
                skips_overdue=prompt,
            )
            reply: meta.ReadDirReply = await client.session.read(
                shard, META_READDIR, request, deadline=client.deadline()
            )
            leased = client.cache.grant_directory(ino, reply.lease, token)
            for entry, modes in zip(reply.entries, reply.leased, strict=True):
                if leased:
                    client.cache.store_entry(ino, entry, reply.at, token)
                self._names.store_file(ino, entry, modes, token, None if leased else changes)
            self._track_progress(directory, cookie, reply, leased=leased, token=token)
        page = [
            Listed(
                e.name,
                e.ino,
                e.kind,
                e.cookie,
                self._names.view(e.attr) if e.attr and not self._names.outdated(e.attr) else None,
                prompt and e.attr is None and shard_of(Ino(e.ino)) == shard,
            )
            for e in reply.entries
        ]
        return (
            page if plain else await self._with_attributes(page, PROMPT_S if prompt else math.inf)
        )

    def _track_progress(
        self,
        directory: Directory,
        cookie: int,
        reply: meta.ReadDirReply,
        *,
        leased: bool,
        token: int,
    ) -> None:
        """Track a directory listing; at its end, mark the directory as fully cached.

        The whole listing must have been read under one lease.
        """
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

    async def _with_attributes(self, page: list[Listed], wait_s: float) -> list[Listed]:
        """Fetch the attributes missing from a batch of directory entries.

        Deleted inodes are left with None, and those that take longer than `wait_s` are delayed.
        """
        if all(listed.attr is not None for listed in page):
            return page
        out = list(page)
        failed: list[CfsError] = []

        async def fetch(index: int) -> None:
            try:
                attr = await self._names.getattr(page[index].ino)
            except CfsError as error:
                if not isinstance(error, FsError):
                    failed.append(error)
                attr = None
            out[index] = msgspec.structs.replace(page[index], attr=attr)

        with trio.move_on_after(wait_s):
            async with open_tasks() as nursery:
                for index, listed in enumerate(page):
                    if listed.attr is None and not listed.is_delayed:
                        out[index] = msgspec.structs.replace(listed, is_delayed=True)
                        nursery.start_soon(fetch, index)
        if failed:
            raise failed[0]
        return out
