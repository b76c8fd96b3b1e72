"""Namespace operations of the client: lookup, getattr, create, link, unlink and rename.

Each operation is served from the cache if a lease allows it. Otherwise the shard of the (new)
parent runs it exactly once, and the reply is cached under the rules of `cache`. A file's dirty data
is committed before `rename` or `link`, so the new name never survives a crash without the data. A
locally open file is pinned before it is unlinked.

The shard checks permissions for mutations. Lookup, open and readdir are checked by the client,
against attributes held under a lease. `Files` explains `caller` and the `try_` methods.
"""

from __future__ import annotations

import contextlib
import errno
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TypeVar

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.annex import ANNEX
from cfs.core.api.gateways import GetReceipt
from cfs.core.api.meta import Attr, Caller, Lease
from cfs.core.api.methods import META_GETATTR, META_LOOKUP, META_RECEIPT
from cfs.core.api.protection import PROTECTION_LEVEL
from cfs.core.api.volumes import DIRECTORY as VOLUMES_DIRECTORY
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ALL_VOLUMES, ROOT_INO, Ino, shard_of
from cfs.core.meta import access, link_notes
from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX, RESERVED, SNAPSHOTS
from cfs.fs.client.annexes import Annexes
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.unlinked import ANY_INODE
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.contended import DirectoryState
from cfs.fs.client.inodes.name import UNKNOWN_COOKIE, CachedEntry
from cfs.fs.client.labeling import Label, Labeler
from cfs.fs.client.notifying import current_cause
from cfs.fs.client.numbers import SNAPSHOT_BIT, check_not_snapshot
from cfs.fs.client.publishing import Publisher
from cfs.fs.client.snapshots import Snapshots
from cfs.fs.client.trash import is_trash
from cfs.net import mandate
from cfs.net.log import LOG
from cfs.net.tasks import run_all

EXACT_REMOVAL_ATTEMPTS = 8
"""How often an unlink or rename is retried while other operations keep replacing its target."""
PINS_AT_ONCE = 64
"""The number of open files that are pinned concurrently before the last attempt."""

_T = TypeVar("_T")
_Op = TypeVar("_Op")

LOOKUP_ATTEMPTS_MAX = 16
"""Lookup attempts for a constantly changing directory entry; the last result is then accepted."""
RENAME_NOREPLACE = 1
RENAME_EXCHANGE = 2


class Names:
    """The client's operations that look up, create, link, remove and rename directory entries."""

    def __init__(self, client: Client, snapshots: Snapshots, annexes: Annexes) -> None:
        self.client = client
        self.check_target: Callable[[bytes], None] = lambda _target: None
        self.annexes = annexes
        self._snapshots = snapshots
        self.publisher = Publisher(client, self._renamed)
        self.labeler = Labeler(client)
        self.keeps_versions = False
        """Whether this client may rename files under retention or legal hold.

        See `Protections.keeps_versions`.
        """

    def _keeps_versions(self) -> bool:
        return self.keeps_versions and self.client.router.level() >= PROTECTION_LEVEL

    # --- lookup

    async def lookup(self, parent: int, name: bytes, *, caller: Caller | None = None) -> Attr:
        """Look up a name in a directory. Raises ENOENT, ENOTDIR, ENAMETOOLONG, EACCES."""
        self.annexes.check_name(name)
        if parent >= SNAPSHOT_BIT or name == SNAPSHOTS:
            return await self._snapshots.lookup(parent, name, caller)
        if len(name) > NAME_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG)
        if name in DOTS:  # sent when the kernel resolves a file handle, not a path
            return await self._dots(parent, name)
        if caller is not None:
            access.may_enter(await self.getattr(parent), caller)
        if name == VOLUMES_DIRECTORY and parent == ROOT_INO and not self.client.reaches_volumes:
            return await self._unless_of_volumes(parent, name)
        return await self.entry(parent, name)

    async def _unless_of_volumes(self, parent: int, name: bytes) -> Attr:
        """Look up the name that is an ordinary one until the first volume is created."""
        if not self.client.router.has_volumes():
            attr = await self.entry(parent, name)
            if attr.volume != ALL_VOLUMES:
                return attr
        raise FsError(errno.ENOENT)

    async def entry(self, parent: int, name: bytes) -> Attr:
        """Look up a directory entry, even a hidden one, without permission checks.

        Raises ENOENT.
        """
        if self.client.cache.contended.has(parent):
            return await self._contended_entry(parent, name)
        attr = self._lookup_cached(parent, name)
        if attr is None and await self._list_names(parent):
            attr = self._lookup_cached(parent, name)
        return attr if attr is not None else await self._lookup_uncached(parent, name)

    async def _contended_entry(self, parent: int, name: bytes) -> Attr:
        """Look up an entry of a contended directory, in its state if the name is on the path."""
        contended = self.client.cache.contended
        state = contended.state(parent)
        if state is None or name not in state.entries:
            if (attr := self._lookup_cached(parent, name)) is not None:
                return attr
            state = await self._read_state(parent) if name in contended.names() else None
        if state is not None and name in state.entries:
            if (entry := state.entries[name]) is None:
                raise FsError(errno.ENOENT)
            if entry.attr is not None and not self.outdated(entry.attr):
                return self.view(entry.attr)
            if (attr := await self._named(entry.ino)) is not None:
                return attr
        return await self._lookup_uncached(parent, name)

    async def _named(self, ino: int) -> Attr | None:
        """Return the attributes of an inode that had a name just now; None if it has lost it."""
        try:
            attr = await self.getattr(ino)
        except FsError as error:
            if not is_gone(error):
                raise
            return None
        return attr if attr.nlink else None

    async def _read_state(self, ino: int) -> DirectoryState | None:
        """Fetch the state of a contended directory for the running request, if possible."""
        contended = self.client.cache.contended
        name, *others = contended.names()
        try:
            with contended.reading():
                reply = await self._ask(ino, name, tuple(others))
        except FsError as error:
            if not is_gone(error):
                raise
            return None
        if reply.directory is None or self.outdated(reply.directory):
            contended.forget()
            return None
        entries = dict.fromkeys(others) | {e.name: e for e in reply.others} | {name: reply.entry}
        state = DirectoryState(reply.directory, reply.directory_xattrs, entries)
        contended.keep(state)
        return state

    def try_lookup(self, parent: int, name: bytes, *, caller: Caller | None = None) -> Attr | None:
        """Look up a name in a directory if that needs no waiting.

        Raises ENOENT, ENAMETOOLONG, EACCES.
        """
        if len(name) > NAME_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG)
        if name in RESERVED or name in (ANNEX, VOLUMES_DIRECTORY):
            return None
        if caller is not None:
            directory = self.client.cache.attr(parent)
            if directory is None:
                return None
            access.may_enter(directory, caller)
        return self._lookup_cached(parent, name)

    def _lookup_cached(self, parent: int, name: bytes) -> Attr | None:
        """Look up a directory entry in the client's cache; None on a miss.

        Raises ENOENT.
        """
        cache = self.client.cache
        cached = cache.lookup(parent, name)
        if cached is not None and not cached.ino:
            raise FsError(errno.ENOENT)
        if cached is not None:
            attr = cache.attr(cached.ino)
        elif (attr := cache.named_file(parent, name)) is not None:
            self.client.busy_directories.found(parent, attr.ino)
        return None if attr is None else self.view(attr)

    def is_absent(self, parent: int, name: bytes) -> bool:
        """Return whether a name is cached as nonexistent; does not check permissions."""
        cached = self.client.cache.lookup(parent, name)
        return (
            cached is not None
            and not cached.ino
            and len(name) <= NAME_BYTES_MAX
            and name not in RESERVED
        )

    def said(self, parent: int, name: bytes) -> int | None:
        """Return a cached directory entry's inode number, 0 if negative, or None if uncached."""
        cached = self.client.cache.lookup(parent, name)
        return None if cached is None else cached.ino

    async def _lookup_uncached(self, parent: int, name: bytes) -> Attr:
        known = self.said(parent, name)
        if known and (self.client.cache.contended.has(known) or self._wants_flush(known)):
            with contextlib.suppress(FsError):  # the lookup reports it
                directory = await self.getattr(known)  # a lookup would recall its delegation
                if self.said(parent, name) == known:
                    return directory
        for retries in reversed(range(LOOKUP_ATTEMPTS_MAX)):
            ino, attr = await self._lookup(parent, name)
            cached = self.client.cache.lookup(parent, name)
            if cached is not None and cached.ino not in (0, ino):
                # Changed locally in the meantime, perhaps repeatedly: the cache is current.
                ino, attr = cached.ino, self.client.cache.attr(cached.ino)
            if attr is not None:
                return self.view(attr)
            try:
                attr = await self.getattr(ino)
            except FsError as error:  # the inode, in another shard, was deleted
                if error.errno != errno.ENOENT or not retries:
                    raise
                continue
            cached = self.client.cache.lookup(parent, name)  # the entry may have changed since
            current = (await self._lookup(parent, name))[0] if cached is None else cached.ino
            if current == ino or not retries:
                return attr
        raise AssertionError("the last attempt always returns or raises")

    async def _dots(self, directory: int, name: bytes) -> Attr:
        attr = await self.getattr(directory)
        if not attr.nlink:
            raise FsError(errno.ENOENT)  # an old file handle of a removed directory
        goes_up = name == b".." and attr.parent and directory != self.client.root
        return await self.getattr(attr.parent) if goes_up else attr

    async def _lookup(self, parent: int, name: bytes) -> tuple[int, Attr | None]:
        entry = (await self._ask(parent, name)).entry
        if entry is None:
            raise FsError(errno.ENOENT)
        return entry.ino, None if entry.attr is None or self.outdated(entry.attr) else entry.attr

    async def _ask(
        self, parent: int, name: bytes, others: tuple[bytes, ...] | None = None
    ) -> meta.LookupReply:
        """Send a lookup, and cache what leases cover of its reply."""
        client, cache, intents = self.client, self.client.cache, self.client.intents
        shard, compound = shard_of(Ino(parent)), client.has_compounds
        changes = cache.file_names.changes
        with client.replies.request() as token:
            request = meta.Lookup(
                shard=shard,
                session=client.session.id,
                parent=parent,
                name=name,
                lease=not client.inodes.recalled(parent),
                layout=intents.layout_bytes() if compound else 0,
                following=intents.following(client.inodes.get(parent), name) if compound else 0,
                entry_only=client.busy_directories.looking_up(parent)
                or cache.contended.declines(parent),
                xattrs=client.xattr_names.is_eager,
                others=others,
            )
            reply: meta.LookupReply = await client.session.read(
                shard, META_LOOKUP, request, deadline=client.deadline()
            )
            entry = reply.entry
            leased = cache.grant_directory(parent, reply.directory_lease, token)
            if not (request.entry_only or reply.directory_lease):
                cache.contended.lost(parent)
            if leased and reply.directory is not None:
                self._store_directory(reply.directory, others or (), reply, token)
            if entry is None:
                if leased:
                    absent = CachedEntry(name, 0, 0, UNKNOWN_COOKIE, reply.at)
                    cache.store_name(parent, absent, token)
                    intents.absent(client.inodes[parent])
                return reply
            for found in (*reply.following, entry):
                if leased:
                    cache.store_entry(parent, found, reply.at, token)
                modes = reply.lease if found is entry else Lease.READ
                self.store_file(parent, found, modes, token, None if leased else changes)
            if reply.layout is not None:
                client.layouts.store(reply.layout, parent, token)
            if entry.attr is not None:
                client.xattr_names.store_all(entry.attr, reply.xattrs, token)
        attr = entry.attr
        self._fetched(attr)
        if attr is not None and attr.size and entry.kind == stat.S_IFREG:
            intents.found_file(attr.ino)
        return reply

    def _store_directory(
        self, attr: Attr, names: tuple[bytes, ...], reply: meta.LookupReply, token: int
    ) -> None:
        """Cache the leased directory that has come with a lookup, and its entries `names`."""
        cache, found = self.client.cache, {entry.name: entry for entry in reply.others}
        cache.store_attr(attr, 0, token)
        for name in names:
            if name in found:
                cache.store_entry(attr.ino, found[name], reply.at, token)
            else:
                cache.store_name(attr.ino, CachedEntry(name, 0, 0, UNKNOWN_COOKIE, reply.at), token)

    def store_file(
        self, parent: int, entry: meta.DirectoryEntry, modes: int, token: int, changes: int | None
    ) -> None:
        """Cache the attributes and the lease that came with a directory entry.

        If the directory is not leased, `changes` is `FileNames.changes` from before the request.
        """
        if entry.attr is None:
            return
        client, names = self.client, self.client.cache.file_names
        inode = client.cache.store_attr(entry.attr, modes & Lease.READ, token)
        self.found_in(parent, entry.ino)
        if inode and modes & Lease.READ and changes == names.changes and client.has_compounds:
            names.add(parent, entry.name, entry.ino, entry.kind)

    async def _list_names(self, parent: int) -> bool:
        """List a directory in which many lookups find nothing; return whether that was tried."""
        client = self.client
        attr = client.cache.attr(parent)
        if attr is None or not client.has_compounds:
            return False
        inode = client.inodes[parent]
        if inode.complete or inode.recall is not None:
            return False
        if not client.intents.wants_names(inode, attr.size):
            return False
        with contextlib.suppress(FsError):  # the lookup reports it
            await client.delegations.reader.list(inode, client.deadline(), plain=True)
        return True

    def found_in(self, directory: int, ino: int) -> None:
        """Record an inode's parent directory as a hint for prefetching its siblings."""
        if (inode := self.client.inodes.get(ino)) is not None:
            inode.parent = directory

    def try_getattr(self, ino: int) -> Attr | None:
        """Return an inode's attributes if that needs no waiting."""
        attr = self.client.cache.attr(ino)
        if attr is None:
            return None
        file = self.client.inodes[ino].file
        if file is not None:
            return None if file.suspect else file.view(attr)
        return self.view(attr)

    async def getattr(self, ino: int) -> Attr:
        """Return an inode's attributes, including uncommitted local changes. Raises ENOENT."""
        if ino >= SNAPSHOT_BIT:
            return await self._snapshots.getattr(ino)
        client = self.client
        file = client.inodes.file(ino)
        if file is not None and file.unclean:
            await client.ownership.revalidate(file, client.deadline())
        attr = client.cache.attr(ino)
        if client.cache.contended.has(ino):
            state = client.cache.contended.state(ino)
            if state is None and attr is None:
                state = await self._read_state(ino)
            attr = attr if state is None else state.attr
        while attr is None:
            fetched = await self._fetch_attr(ino)
            # If the reply raced with a local change, use the cache or fetch again.
            attr = client.cache.attr(ino) if self.outdated(fetched) else fetched
        return self.view(attr)

    async def _fetch_attr(self, ino: int) -> Attr:
        client, busy, shard = self.client, self.client.busy_directories, shard_of(Ino(ino))
        declines = client.inodes.recalled(ino) or busy.declines(ino)
        flushes = self._wants_flush(ino)
        changes = client.cache.file_names.changes
        with client.replies.request() as token:
            request = meta.GetAttr(
                shard=shard,
                session=client.session.id,
                ino=ino,
                lease=0 if declines else int(Lease.READ),
                flushes=flushes,
                layout=client.intents.layout_bytes() if flushes else 0,
            )
            reply: meta.GetAttrReply = await client.session.read(
                shard, META_GETATTR, request, deadline=client.deadline()
            )
            self.store_attr(reply.attr, reply.lease, token)
            self._fetched(reply.attr)
            if not (declines or reply.lease) and stat.S_ISDIR(reply.attr.mode):
                client.cache.contended.lost(ino)
            if (newest := reply.newest) is not None and newest.entry is not None:
                self.store_file(ino, newest.entry, newest.lease, token, changes)
                if newest.layout is not None:
                    client.layouts.store(newest.layout, ino, token)
                client.intents.found_file(newest.entry.ino)
                busy.offered(ino, newest.entry.ino)
        return reply.attr

    def _wants_flush(self, ino: int) -> bool:
        is_wanted = self.client.busy_directories.wants_flush(ino)
        return is_wanted and self.client.router.level() >= levels.READER_FLUSHES

    def _fetched(self, attr: Attr | None) -> None:
        if (
            attr
            and stat.S_ISDIR(attr.mode)
            and (level := self.client.router.level()) >= levels.DECLINED_LEASES
        ):
            self.client.busy_directories.fetched(attr, has_flushes=level >= levels.READER_FLUSHES)

    def outdated(self, attr: Attr) -> bool:
        """Return whether attributes predate a completed or queued change by this client."""
        inode = self.client.inodes.get(attr.ino)
        if inode is None:
            return False
        if inode.pending is not None:
            return True
        return inode.file is not None and attr.version < inode.file.version

    def view(self, attr: Attr) -> Attr:
        """Return `attr` updated with uncommitted local changes."""
        client = self.client
        inode = client.inodes.get(attr.ino)
        if inode is None:
            return attr
        if inode.file is not None:
            return inode.file.view(attr)
        if inode.atime_ns > attr.atime_ns:
            return replace(attr, atime_ns=inode.atime_ns)
        return attr

    def touch(self, ino: int) -> None:
        """Update the access time of a directory or symbolic link."""
        inode = self.client.inodes.get(ino)
        if inode is not None and inode.attr is not None:
            self.client.access_times.note(inode, inode.attr, inode.attr.mtime_ns)

    def store_attr(self, attr: Attr, modes: int, token: int) -> None:
        """Cache an inode's attributes and any READ lease granted with them.

        `acquire` and `create` handle WRITE leases.
        """
        self.client.cache.store_attr(attr, modes & Lease.READ, token)

    async def has_receipt(self, parent: int, request_id: bytes) -> bool:
        """Return whether a change with this id took effect in the (new) parent directory."""
        client, shard = self.client, shard_of(Ino(parent))
        request = GetReceipt(shard=shard, request_id=request_id)
        reply = await client.session.read(shard, META_RECEIPT, request, deadline=client.deadline())
        return bool(reply.exists)

    # --- creating

    def label_new_inodes(self, label: Label) -> None:
        """Create files and directories with an extended attribute; see `labeling`."""
        self.labeler.label = label

    async def create(  # noqa: C901 - applies each part of the reply in sequence
        self,
        parent: int,
        name: bytes,
        mode: int,
        *,
        uid: int = 0,
        gid: int = 0,
        rdev: int = 0,
        target: bytes = b"",
        opened: bool = False,
        umask: int = 0,
        caller: Caller | None = None,
        request_id: bytes = b"",
    ) -> tuple[Attr, File | None]:
        """Create an inode of the type in `mode`; return its attributes and any open-file state."""
        check_not_snapshot(parent)
        client = self.client
        shard, regular = shard_of(Ino(parent)), stat.S_ISREG(mode)
        lease = int(Lease.READ)
        if regular or client.limits.delegate:
            lease |= Lease.WRITE
        op = meta.Create(
            parent=parent,
            name=name,
            mode=mode,
            uid=uid,
            gid=gid,
            rdev=rdev,
            target=target,
            lease=int(lease),
            umask=umask,
            caller=caller,
            request_id=request_id,
            in_receipt=bool(request_id) and client.router.level() >= levels.RECEIPT_INODES,
        )
        created = await client.local.create(op, client.deadline())
        if created is not None:
            file = self.created(created, opened=opened) if regular else None
            if file is not None and opened and client.unlinked.needs_pin(file):
                await self._pin_new(file)
            return created, file
        with client.replies.request() as token:
            at, result, xattrs = await self.labeler.create(op, client.deadline())
            if not result.attrs:  # happens only for a directory created in another shard
                client.abandoned(op)
                return await self.getattr(result.ino), None
            attr, directory = result.attrs[0], result.attrs[1]
            client.cache.store_change(directory, token)
            entry = CachedEntry(name, attr.ino, stat.S_IFMT(mode), UNKNOWN_COOKIE, at)
            client.cache.change_name(parent, entry, token)
            known = client.inodes.get(attr.ino)  # another task may have found and changed it
            is_pristine = shard_of(Ino(attr.ino)) == shard and not (known and known.modes)
            inode = None
            if is_pristine and xattrs is not None:
                inode = client.cache.store_attr(attr, lease, token)
            if inode is not None and xattrs is not None:
                inode.xattr_names, inode.xattrs = frozenset(xattrs), xattrs
                inode.complete = stat.S_ISDIR(mode)
            if not regular:
                if inode is not None and inode.modes & Lease.WRITE:
                    client.delegations.keep(attr.ino)
                elif stat.S_ISDIR(mode):
                    client.delegations.created(attr.ino)
                return attr, None
            file = client.ownership.file(attr.ino)
            if inode is not None:
                file.begin(attr)
            if opened:
                file.opens += 1
        if opened and (inode is None or client.unlinked.needs_pin(file)):
            await self._pin_new(file)
        client.ownership.settle(file)
        return attr, file

    async def _pin_new(self, file: File) -> None:
        """Register a newly created file as open with its shard. Raises ESTALE if already freed."""
        try:
            await self.client.pin(file.ino, self.client.deadline())
        except BaseException as error:
            file.opens -= 1
            self.client.ownership.settle(file)
            if is_gone(error):
                raise FsError(
                    errno.ESTALE, "the new file was removed before it could be opened"
                ) from error
            raise

    def try_create(
        self,
        parent: int,
        name: bytes,
        mode: int,
        *,
        uid: int = 0,
        gid: int = 0,
        rdev: int = 0,
        target: bytes = b"",
        umask: int = 0,
        caller: Caller | None = None,
    ) -> Attr | None:
        """Create an inode if that needs no waiting; does not open the file."""
        created = self.client.local.try_create(
            meta.Create(
                parent=parent,
                name=name,
                mode=mode,
                uid=uid,
                gid=gid,
                rdev=rdev,
                target=target,
                umask=umask,
                caller=caller,
            )
        )
        if created is not None and stat.S_ISREG(mode):
            self.created(created, opened=False)
        return created

    def created(self, attr: Attr, *, opened: bool) -> File:
        """Set up the write state of a new file whose creation has not reached its shard yet."""
        file = self.client.ownership.file(attr.ino)
        file.begin(attr)
        file.opens += opened
        self.client.ownership.settle(file)
        return file

    async def mkdir(
        self,
        parent: int,
        name: bytes,
        mode: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> Attr:
        """Create a directory; privileged clients can also create the hidden S3 state directory."""
        if name == ANNEX and self.annexes.privileged:
            return await self.annexes.make(parent)
        mode = stat.S_IFDIR | stat.S_IMODE(mode)
        created = self.create(parent, name, mode, uid=uid, gid=gid, umask=umask, caller=caller)
        return (await created)[0]

    async def make_volume_root(self, parent: int, name: bytes, mode: int, volume: int) -> Attr:
        """Create the first directory of a volume. Only metadata nodes may."""
        client = self.client
        op = meta.Create(parent=parent, name=name, mode=mode, uid=0, gid=0, volume=volume)
        _, result = await client.session.mutate(
            shard_of(Ino(parent)), op, deadline=client.deadline()
        )
        client.abandoned(op)
        return result.attrs[0] if result.attrs else await self.getattr(result.ino)

    async def remove_volume_root(self, ino: int, name: bytes) -> None:
        """Remove the empty root of a volume. Only metadata nodes may."""
        client, root = self.client, await self.getattr(ino)
        op = meta.Rmdir(parent=root.parent, name=name, ino=ino, volume=root.volume)
        await client.session.mutate(shard_of(Ino(root.parent)), op, deadline=client.deadline())
        client.abandoned(op)

    async def mknod(
        self,
        parent: int,
        name: bytes,
        mode: int,
        rdev: int = 0,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> Attr:
        """Create a regular or special file; a mode without a type means a regular file."""
        mode = mode if stat.S_IFMT(mode) else mode | stat.S_IFREG
        created = self.create(
            parent, name, mode, uid=uid, gid=gid, rdev=rdev, umask=umask, caller=caller
        )
        return (await created)[0]

    async def symlink(
        self,
        parent: int,
        name: bytes,
        target: bytes,
        *,
        uid: int = 0,
        gid: int = 0,
        caller: Caller | None = None,
    ) -> Attr:
        """Create a symbolic link."""
        mode = stat.S_IFLNK | 0o777
        created = self.create(parent, name, mode, uid=uid, gid=gid, target=target, caller=caller)
        return (await created)[0]

    async def readlink(self, ino: int) -> bytes:
        """Return the target of a symbolic link. Raises EINVAL."""
        return self._target(ino, await self.getattr(ino))

    def try_readlink(self, ino: int) -> bytes | None:
        """Return a symbolic link's target if that needs no waiting. Raises EINVAL."""
        attr = self.client.cache.attr(ino)
        return None if attr is None else self._target(ino, attr)

    def _target(self, ino: int, attr: Attr) -> bytes:
        if not stat.S_ISLNK(attr.mode):
            raise FsError(errno.EINVAL)
        self.check_target(attr.target)
        self.touch(ino)
        return attr.target

    async def link(
        self,
        ino: int,
        parent: int,
        name: bytes,
        *,
        caller: Caller | None = None,
        request_id: bytes = b"",
    ) -> Attr:
        """Create a hard link to a non-directory."""
        check_not_snapshot(ino, parent)
        client = self.client
        op = meta.Link(
            ino=ino,
            parent=parent,
            name=name,
            caller=caller,
            request_id=request_id,
            keeps_versions=self._keeps_versions(),
            cause=current_cause(self.client),
        )
        self.client.ledger.check_new_name(ino)
        linked = await client.local.link(op, client.deadline())
        if linked is not None:
            return self.view(linked)
        await client.commit(ino)
        shard = shard_of(Ino(parent))
        with client.replies.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:
                client.abandoned(op)
                return await self.getattr(ino)
            for attr in result.attrs:
                client.cache.store_change(attr, token)
            attr = result.attrs[0]
            entry = CachedEntry(name, ino, stat.S_IFMT(attr.mode), UNKNOWN_COOKIE, at)
            client.cache.change_name(parent, entry, token)
        return self.view(attr)

    def try_link(
        self, ino: int, parent: int, name: bytes, *, caller: Caller | None = None
    ) -> Attr | None:
        """Create a hard link if that needs no waiting."""
        self.client.ledger.check_new_name(ino)
        op = meta.Link(ino=ino, parent=parent, name=name, caller=caller)
        attr = self.client.local.try_link(op)
        return None if attr is None else self.view(attr)

    async def store(self, op: meta.Store) -> Attr:
        """Send the operation that stores a complete file; see `whole_files`."""
        client, parent, name = self.client, op.parent, op.name
        op = replace(op, keeps_versions=self._keeps_versions(), cause=current_cause(client))

        async def send(target: int, *, exactly: bool) -> tuple[Attr, ...]:
            sent = replace(op, replaces=target) if exactly else op
            with client.replies.request() as token:
                shard, deadline = shard_of(Ino(parent)), client.deadline()
                at, result = await client.session.mutate(shard, sent, deadline=deadline)
                for attr in result.attrs:
                    client.cache.store_change(attr, token)
                entry = CachedEntry(name, op.ino, stat.S_IFREG, UNKNOWN_COOKIE, at)
                client.cache.change_name(parent, entry, token)
                if op.kept_as is not None and len(result.attrs) > 3:
                    directory, version = op.kept_as
                    kept = CachedEntry(version, result.attrs[2].ino, entry.kind, entry.cookie, at)
                    client.cache.change_name(directory, kept, token)
            return result.attrs

        if not op.replaces:
            return (await send(0, exactly=False))[0]
        attrs = await self._drop_entry(parent, name, send, conditional=op.replaces != -1)
        for replaced in attrs[2:3]:
            await self._unlinked(replaced)
        return attrs[0]

    # --- removing, renaming

    async def unlink(
        self,
        parent: int,
        name: bytes,
        *,
        ino: int = 0,
        caller: Caller | None = None,
        request_id: bytes = b"",
    ) -> None:
        """Unlink a non-directory; an open file survives until its last close."""
        if is_trash(parent):
            await self._snapshots.trash_at(parent).purge(name)
            return
        check_not_snapshot(parent)
        op = meta.Unlink(
            parent=parent,
            name=name,
            ino=ino,
            caller=caller,
            request_id=request_id,
            keeps_versions=self._keeps_versions(),
            cause=current_cause(self.client),
        )
        await self.client.session.ensure(shard_of(Ino(parent)), self.client.deadline())
        linked = await self._linked(parent, name) if self._has_trash(parent) else 0
        if not await self.client.local.unlink(op, self.client.deadline()):

            async def send(target: int, *, exactly: bool) -> Attr | None:
                # No entry refers to its own directory, so `parent` stands for an absent name.
                return await self._remove(replace(op, ino=target or parent) if exactly else op)

            removed = await self._drop_entry(parent, name, send, conditional=bool(ino))
            if removed is not None:
                await self._unlinked(removed)
                linked = removed.ino if removed.nlink and self._has_trash(parent) else 0
        if linked:
            try:
                link = link_notes.RemovedLink(linked, parent, 0, name)
                await self.note_removed_link(parent, link)
            except CfsError as error:  # the name is removed: a full quota must not make `rm` fail
                LOG.warning("removed_link_not_kept", ino=linked, error=str(error))

    def _has_trash(self, parent: int) -> bool:
        return self.client.session.keeps_removed(parent)

    async def _linked(self, parent: int, name: bytes) -> int:
        """Return a directory entry's inode number if the file has other hard links, else 0."""
        try:
            attr = await self.lookup(parent, name)
        except FsError:
            return 0  # the removal reports it
        return attr.ino if attr.nlink > 1 and not stat.S_ISDIR(attr.mode) else 0

    async def note_removed_link(self, directory: int, link: link_notes.RemovedLink) -> None:
        """Add a trash entry for a removed hard link, via a temporary file in `directory`.

        See `link_notes`.
        """
        client = self.client
        note = link_notes.temporary_name(client.session.id, client.clock.time_ns(), link.name)
        op = meta.Unlink(parent=directory, name=note)
        # An interrupted caller must not leave the link there, and nobody repeats this name.
        with trio.CancelScope(shield=True), mandate.under(None):
            await self.create(
                directory, note, link_notes.MODE, rdev=link_notes.MARK, target=link.target()
            )
            if not await client.local.unlink(op, client.deadline()):
                await self._remove(op)

    def try_unlink(self, parent: int, name: bytes, *, caller: Caller | None = None) -> bool | None:
        """Unlink a non-directory if that needs no waiting; return True on success."""
        if self._has_trash(parent):
            inode = self.client.inodes.get(self.said(parent, name) or 0)
            if inode is not None and inode.linked:
                return None
        op = meta.Unlink(parent=parent, name=name, caller=caller)
        return self.client.local.try_unlink(op)

    async def rmdir(
        self,
        parent: int,
        name: bytes,
        *,
        ino: int = 0,
        caller: Caller | None = None,
        request_id: bytes = b"",
        if_unused: bool = False,
    ) -> None:
        """Remove an empty directory.

        See `annexes` for one that holds only hidden S3 state.
        """
        self.annexes.check_name(name)
        if_unused = if_unused and self.client.router.level() >= levels.RETURNING_CLIENTS
        try:
            await self._rmdir(parent, name, caller, request_id, ino, if_unused=if_unused)
        except FsError as error:
            if not await self._emptied(error, parent, name, caller):
                raise
            await self._rmdir(parent, name, caller, request_id, ino, if_unused=if_unused)

    async def _emptied(
        self, error: FsError, parent: int, name: bytes, caller: Caller | None
    ) -> bool:
        """Remove a directory's hidden S3 state if only that made its removal fail as not empty.

        Return whether it did.
        """
        if error.errno != errno.ENOTEMPTY or self.annexes.privileged or name in DOTS:
            return False
        if parent >= SNAPSHOT_BIT or not self.annexes.available:
            return False
        target = await self.entry(parent, name)
        access.may_remove(await self.getattr(parent), target, caller)
        return await self.annexes.remove(target.ino, caller)

    async def remove_entry(self, parent: int, name: bytes, kind: int) -> None:
        """Remove a file or an empty directory, even a hidden one, without any check."""
        await (
            self._rmdir(parent, name, None) if kind == stat.S_IFDIR else self.unlink(parent, name)
        )

    async def _rmdir(
        self,
        parent: int,
        name: bytes,
        caller: Caller | None,
        request_id: bytes = b"",
        ino: int = 0,
        *,
        if_unused: bool = False,
    ) -> None:
        if is_trash(parent):
            await self._snapshots.trash_at(parent).purge(name)
            return
        check_not_snapshot(parent)
        op = meta.Rmdir(
            parent=parent,
            name=name,
            ino=ino,
            caller=caller,
            request_id=request_id,
            if_unused=if_unused,
        )
        if not if_unused and await self.client.local.rmdir(op, self.client.deadline()):
            return
        await self.client.ordering.before_removal(0, self.client.deadline())
        await self._find(parent, name)  # identifies the directory, to block local creates in it
        await self._remove(op)

    def try_rmdir(self, parent: int, name: bytes, *, caller: Caller | None = None) -> bool | None:
        """Remove an empty directory if that needs no waiting; return True on success."""
        op = meta.Rmdir(parent=parent, name=name, caller=caller)
        return None if name == ANNEX else self._unless_not_empty(self.client.local.try_rmdir, op)

    def _unless_not_empty(self, attempt: Callable[[_Op], bool | None], op: _Op) -> bool | None:
        """Attempt an operation that removes a directory; None if hidden S3 state may block it.

        That is the case on ENOTEMPTY.
        """
        try:
            return attempt(op)
        except FsError as error:
            if error.errno != errno.ENOTEMPTY or not self.annexes.available:
                raise
            return None

    async def _remove(self, op: meta.Unlink | meta.Rmdir) -> Attr | None:
        """Send a removal to the shard; return the inode's attributes if the reply has them."""
        client = self.client
        shard = shard_of(Ino(op.parent))
        with client.replies.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:
                client.abandoned(op)
                return None
            for attr in result.attrs:
                client.cache.store_change(attr, token)
            absent = CachedEntry(op.name, 0, 0, UNKNOWN_COOKIE, at)
            client.cache.change_name(op.parent, absent, token)
        if not self.outdated(directory := result.attrs[1]):
            client.cache.contended.keep(DirectoryState(directory, None, {}))
        return result.attrs[0]

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int = 0,
        *,
        replaces: int = -1,
        caller: Caller | None = None,
        request_id: bytes = b"",
    ) -> None:
        """Rename a directory entry like renameat2(2).

        `flags`: RENAME_NOREPLACE, RENAME_EXCHANGE.
        """
        if is_trash(parent) and new_parent < SNAPSHOT_BIT:
            ino, note = await self._snapshots.find_restorable(parent, name)
            await self.link(ino, new_parent, new_name)
            if note:
                await self._snapshots.trash_at(parent).purge(name)
            return
        check_not_snapshot(parent, new_parent)
        op = meta.Rename(
            parent=parent,
            name=name,
            new_parent=new_parent,
            new_name=new_name,
            flags=flags,
            replaces=replaces,
            caller=caller,
            request_id=request_id,
            keeps_versions=self._keeps_versions(),
            cause=current_cause(self.client),
        )
        try:
            await self._rename(op)
        except FsError as error:
            if not await self._emptied(error, new_parent, new_name, caller):
                raise
            await self._rename(op)

    async def _rename(self, op: meta.Rename) -> None:
        client, flags = self.client, op.flags
        parent, name, new_parent, new_name = op.parent, op.name, op.new_parent, op.new_name
        if await client.local.rename(op, client.deadline()):
            return
        moved = await self._find(parent, name)
        if moved is None:
            for directory in (parent, new_parent) if op.caller is not None else ():
                access.may_enter(await self.getattr(directory), op.caller)
            raise FsError(errno.ENOENT)
        self.client.ledger.check_new_name(moved)
        is_plain = not flags & RENAME_EXCHANGE and op.replaces <= 0 and not op.request_id
        is_new = is_plain and self.is_absent(new_parent, new_name)
        if is_new:
            await client.ordering.before_removal(moved, client.deadline())
            await client.session.confirm(client.programs.current(), client.deadline())
            client.ordering.report_lost()  # the moved file itself was spared above
            if await self.publisher.rename(op, moved):
                return
        await client.commit(moved)

        async def send(target: int, *, exactly: bool) -> tuple[Attr, ...]:
            if flags & RENAME_EXCHANGE and target:
                self.client.ledger.check_new_name(target)
                await client.commit(target)
            return await self._move(replace(op, replaces=target) if exactly else op, moved)

        conditional = bool(flags) or op.replaces != -1
        for attr in await self._drop_entry(new_parent, new_name, send, conditional=conditional):
            await self._unlinked(attr)

    async def _move(self, op: meta.Rename, moved: int) -> tuple[Attr, ...]:
        """Send a rename to the shard; return the replaced inode's attributes, if reported."""
        client, shard = self.client, shard_of(Ino(op.new_parent))
        with client.replies.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:
                client.abandoned(op)
                return ()
            self._renamed(op, moved, at, result, token)
        return result.attrs[3:]

    def _renamed(
        self, op: meta.Rename, moved: int, at: int, result: meta.OpResult, token: int
    ) -> None:
        """Update the cache with the reply to a rename."""
        cache = self.client.cache
        parent, name, new_parent, new_name = op.parent, op.name, op.new_parent, op.new_name
        for attr in result.attrs:
            cache.store_change(attr, token)
        attr = result.attrs[0]
        self.found_in(new_parent, attr.ino)
        # A rename between two links of one file keeps both, and another client may have just
        # created the second link.
        single = attr.nlink == 1 or stat.S_ISDIR(attr.mode)
        plain = single and not op.flags & RENAME_EXCHANGE and attr.ino == moved
        if plain and shard_of(Ino(parent)) == shard_of(Ino(new_parent)):
            cache.change_name(parent, CachedEntry(name, 0, 0, UNKNOWN_COOKIE, at), token)
            entry = CachedEntry(new_name, moved, stat.S_IFMT(attr.mode), UNKNOWN_COOKIE, at)
            cache.change_name(new_parent, entry, token)
        else:
            cache.invalidate_name(parent, name)
            cache.invalidate_name(new_parent, new_name)

    def try_rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int = 0,
        *,
        caller: Caller | None = None,
    ) -> bool | None:
        """Rename a directory entry if that needs no waiting; return True on success."""
        op = meta.Rename(
            parent=parent,
            name=name,
            new_parent=new_parent,
            new_name=new_name,
            flags=flags,
            caller=caller,
        )
        return self._unless_not_empty(self.client.local.try_rename, op)

    async def _find(self, parent: int, name: bytes) -> int | None:
        cached = self.client.cache.lookup(parent, name)
        if cached is not None:
            return cached.ino or None
        if (state := self.client.cache.contended.state(parent)) and name in state.entries:
            return None if (entry := state.entries[name]) is None else entry.ino
        try:
            return (await self._lookup(parent, name))[0]
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return None

    async def _drop_entry(
        self, parent: int, name: bytes, send: Callable[..., Awaitable[_T]], *, conditional: bool
    ) -> _T:
        """Send an unlink or rename that takes effect only if the name has the expected inode.

        A concurrent create or rename can put an open, unpinned file under the name first. The shard
        then answers ESTALE, and that file is prepared in turn. An operation that is `conditional`
        already is sent unchanged. So is the last attempt, which could remove any open file.
        """
        for _ in range(0 if conditional else EXACT_REMOVAL_ATTEMPTS):
            try:
                async with self._unlinking(parent, name) as target:
                    return await send(target or 0, exactly=True)
            except FsError as error:
                if error.errno != errno.ESTALE:
                    raise
                self.client.cache.invalidate_name(parent, name)
        guard = contextlib.nullcontext() if conditional else self._all_pinned(parent)
        async with guard, self._unlinking(parent, name) as target:
            return await send(target or 0, exactly=False)

    @contextlib.asynccontextmanager
    async def _all_pinned(self, parent: int) -> AsyncIterator[None]:
        """Pin every file that is open here, or is opened or created before the block ends."""
        client = self.client
        with client.unlinked.expecting(ANY_INODE):
            inos = [file.ino for file in client.ownership.files if file.opens]
            await run_all(self._pin_if_open, inos, at_once=PINS_AT_ONCE)
            try:
                yield
            finally:  # a create whose reply is still to be processed then pins its file
                client.replies.close_shard(shard_of(Ino(parent)))

    @contextlib.asynccontextmanager
    async def _unlinking(self, parent: int, name: bytes) -> AsyncIterator[int | None]:
        """Protect a file's open handles and dirty data during an unlink; yield its inode number.

        It is pinned if it is open here, or opened before the block ends. If it stays, under other
        names or in the trash, its dirty data is committed first. So is that of all other
        closed files.
        """
        client = self.client
        ino = await self._find(parent, name)
        await client.ordering.before_removal(ino or 0, client.deadline())
        if ino is None:
            yield None
            return
        with client.unlinked.expecting(ino):
            await self._pin_if_open(ino)
            if self._has_trash(parent) or client.inodes[ino].linked:
                await client.commit(ino)
            yield ino

    async def _pin_if_open(self, ino: int) -> None:
        file = self.client.inodes.file(ino)
        if file is not None and file.opens and not file.pinned:
            try:
                await self.client.pin(ino, self.client.deadline())
            except FsError as error:  # an open in progress gets the same error
                if not is_gone(error):
                    raise

    async def _unlinked(self, attr: Attr) -> None:
        """Drop the dirty data of a file that lost its last link, or keep it alive if it is open."""
        file = self.client.inodes.file(attr.ino)
        if attr.nlink == 0 and file is not None:
            file.inode.last_attr = attr  # its data is not wanted, even if it is discarded later
            self.client.unlinked.removed(file)
            await self._pin_if_open(attr.ino)  # the entry may have referred to another file before


def is_gone(error: BaseException) -> bool:
    """Return whether an error says that an inode or a name does not exist."""
    return isinstance(error, FsError) and error.errno == errno.ENOENT
