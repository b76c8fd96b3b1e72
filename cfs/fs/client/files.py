"""`Files`: the file system interface for all gateways and for Python programs.

Each operation is declared and documented here, and forwards to the component that implements it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Any

import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Caller, Extent
from cfs.core.api.trees import CloneTree, ControlJob
from cfs.fs.client import notifying, recovery
from cfs.fs.client.annexes import Annexes
from cfs.fs.client.attributes import Attributes
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.space import Totals
from cfs.fs.client.bursts import Bursts
from cfs.fs.client.client import Client
from cfs.fs.client.contents import Contents
from cfs.fs.client.directories import READDIR_ENTRIES, Directories
from cfs.fs.client.handles import Handle, Handles
from cfs.fs.client.handover import ClientState, Handover
from cfs.fs.client.host_locks import HostLocks
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.intake import Intakes
from cfs.fs.client.labeling import Label
from cfs.fs.client.leases import reader_flushes
from cfs.fs.client.leases.recall import Recalls
from cfs.fs.client.limits import Limits
from cfs.fs.client.listing import Listed
from cfs.fs.client.loans import Loans, Tables
from cfs.fs.client.locking import Locking
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.paths import Paths
from cfs.fs.client.ports import Fetches, Kernel, MapView, Uploads
from cfs.fs.client.range_reader import RangeReader
from cfs.fs.client.ranges import Ranges
from cfs.fs.client.reader import Reader
from cfs.fs.client.receive_buffer import ReceiveBuffer, SlabSlice
from cfs.fs.client.retention import Protections
from cfs.fs.client.snapshot_view import Naming
from cfs.fs.client.snapshots import Snapshots
from cfs.fs.client.trash import Trash
from cfs.fs.client.trees import Trees
from cfs.fs.client.whole_files import WholeFiles
from cfs.fs.data.native_reader import NativeReader
from cfs.net.pacer import Pacer
from cfs.net.ports import EagerCalls, WallClock


class Files:
    """A file system client with inode-level and path-level operations, for use with trio.

    Inode numbers, handles and readdir cookies are integers; names and symlink targets are bytes.
    Operations raise the exceptions of `cfs.core.errors`, whose `errno` is the POSIX error.

    `caller` gives the credentials to check permissions against; None skips all checks.
    `request_id` makes a change exactly-once across gateways; see `cfs.core.meta.receipts`.

    A `try_` method is the non-blocking form of the async method with the same name. If it would
    have to wait, it returns None (`try_setlk`: False) and the caller falls back to the async
    method. Gateways call it first, so most requests need no task.
    """

    def __init__(
        self,
        *,
        pool: EagerCalls,
        view: MapView,
        uploader: Uploads,
        fetcher: Fetches,
        clock: WallClock,
        name: str,
        limits: Limits | None = None,
        expiry_clock: WallClock | None = None,
        pacer: Pacer | None = None,
    ) -> None:
        client = self.client = Client(
            pool=pool,
            view=view,
            uploader=uploader,
            fetcher=fetcher,
            clock=clock,
            name=name,
            limits=limits,
            expiry_clock=expiry_clock,
            pacer=pacer,
        )
        self._recalls = Recalls(client)
        self.beside_exclusive = False
        """Whether another client has an exclusive mount, which caches sizes and times.

        Callers must then not change files in place, and must link new files only when complete.
        """
        handles = self._handles = Handles(client.recovery_log, client.ledger, client.programs)
        snapshots = self._snapshots = Snapshots(client)
        self.annexes = Annexes(client)
        names = self._names = Names(client, snapshots, self.annexes)
        names.publisher.give_up_lease = self._recalls.finish
        directories = self._directories = Directories(client, names, handles, snapshots)
        snapshots.names, snapshots.directories = names, directories
        self.annexes.names, self.annexes.directories = names, directories
        locks = self._locks = Locking(client, handles)
        self.host_locks = HostLocks(client)
        self.whole_files = WholeFiles(client, names)
        retention = self.retention = Protections(client, names)
        attributes = self.attributes = Attributes(client, names, locks, snapshots, retention)
        reader = self._reader = Reader(client, names, handles, snapshots)
        self.range_reader = RangeReader(reader, names, handles)
        contents = Contents(client, names, attributes, handles, locks, reader, retention)
        self._contents = contents
        self._ranges = Ranges(client, names, contents, reader, snapshots)
        self._handover = Handover(client, handles, locks)
        self._trees = Trees(client, contents)
        self._paths = Paths(names, directories, contents, reader)

    # --- session and leases

    async def start(self, nursery: trio.Nursery, *, session: int | None = None) -> None:
        """Open a session with the cluster and start the background tasks in `nursery`.

        `session` is an id from `root.session` that this process obtained and uses nowhere else.
        """
        await self.client.start(nursery, session)

    async def close(self, *, patience_s: float | None = None) -> None:
        """Commit all changes and end the session. Raises if any change was lost.

        `patience_s` is how long to retry while the cluster does not respond; the default is the
        operation timeout.
        """
        await self.client.close(timeout_s=patience_s)

    def attach(self, kernel: Kernel) -> None:
        """Register a kernel cache to invalidate before each lease is released."""
        self.client.kernel = kernel

    @property
    def handles(self) -> Handles:
        """The table of open files, for a gateway that knows which processes they belong to."""
        return self._handles

    def expect_mapped_pages(self, *, are_resent: bool = False) -> None:
        """Declare that `placed` writes come only from mappings, and so never extend a file.

        With `are_resent`, a kill cannot lose those of a file with locks: the caller stores them
        before it acknowledges them, and the kernel sends them again otherwise.
        """
        self._contents.pages_extend, self._contents.pages_are_resent = False, are_resent

    def lend_to(self, tables: Tables) -> Loans:
        """Return the means to lend the extents of open files to the native engine."""
        return Loans(self.client, tables, self._reader)

    def bursts(self, native: NativeReader) -> Bursts:
        """Return the means to serve small fsyncs in the native engine."""
        return Bursts(self._contents, native.trust, native.cipher)

    def intakes(self) -> Intakes:
        """Return the means to receive large writes in the native engine."""
        return Intakes(self._contents)

    def trash_of(self, root: int) -> Trash:
        """Return the trash of the volume with this root."""
        return self._snapshots.trash_of(root)

    def name_snapshots(self, naming: Naming) -> None:
        """Show the snapshots in `.snapshots` under other names than their own."""
        self._snapshots.snapshot_view.naming = naming

    def restrict_links(self, check: Callable[[bytes], None]) -> None:
        """Let `check` refuse to read a symbolic link, by raising FsError for its target."""
        self._names.check_target = check

    def label_new_inodes(self, label: Label) -> None:
        """Create files and directories with an extended attribute; see `labeling`."""
        self._names.label_new_inodes(label)

    async def on_recall(self, context: Any, request: meta.Recall, payload: Any) -> meta.RecallReply:
        """Handle a lease recall; register this for `client.recall` with the connection pool."""
        del context, payload
        if request.closing:
            await self._handles.finish_closes(request.closing)
            await self.client.locks.handed_back(request.closing)
            return meta.RecallReply()
        client = self.client
        if request.written:
            return notifying.still_written(client, self._handles, request.written)
        client.recalls_received += 1
        if request.flush:
            return meta.RecallReply(newest=await reader_flushes.flush(client, request))
        is_single = len(request.leases) == 1 and client.has_compounds
        if is_single and client.nursery and client.idle_leases.recalled(request.leases[0].ino):
            client.leases.send(client.nursery)
        await self._recalls.handle(request)
        return meta.RecallReply()

    def trust_left_s(self, ino: int) -> float:
        """Return how many seconds the kernel may cache the attributes of `ino`."""
        if ino >= SNAPSHOT_BIT:
            return self._snapshots.trust_s(ino)
        client = self.client
        inode = client.inodes.get(ino)
        if inode is None or not inode.lease.modes or inode.recall is not None or inode.changing:
            return 0.0
        if inode.file is not None and (
            client.ledger.is_fenced(ino) or not inode.file.attrs_predictable
        ):
            return 0.0
        return client.session.trust_left_s(inode.shard)

    def lease_epoch(self, ino: int) -> int | None:
        """Return a number that stays constant while an inode's lease is held; None if not held."""
        if ino >= SNAPSHOT_BIT:
            return self._snapshots.lease(ino)
        inode = self.client.inodes.get(ino)
        return inode.epoch if inode is not None and self.client.cache.leased(inode) else None

    # --- namespace

    async def lookup(self, parent: int, name: bytes, *, caller: Caller | None = None) -> Attr:
        """Look up a name in a directory. Raises ENOENT, ENOTDIR, ENAMETOOLONG, EACCES."""
        return await self._names.lookup(parent, name, caller=caller)

    def try_lookup(self, parent: int, name: bytes, *, caller: Caller | None = None) -> Attr | None:
        """Look up a name in a directory if that needs no waiting.

        Raises ENOENT, ENAMETOOLONG, EACCES.
        """
        return self._names.try_lookup(parent, name, caller=caller)

    def is_absent(self, parent: int, name: bytes) -> bool:
        """Return whether a name is cached as nonexistent; does not check permissions."""
        return self._names.is_absent(parent, name)

    def said(self, parent: int, name: bytes) -> int | None:
        """Return a cached directory entry's inode number, 0 if negative, or None if uncached."""
        return self._names.said(parent, name)

    async def getattr(self, ino: int) -> Attr:
        """Return an inode's attributes, including uncommitted local changes. Raises ENOENT."""
        return await self._names.getattr(ino)

    def try_getattr(self, ino: int) -> Attr | None:
        """Return an inode's attributes if that needs no waiting."""
        return self._names.try_getattr(ino)

    def view(self, attr: Attr) -> Attr:
        """Return `attr` updated with uncommitted local changes."""
        return self._names.view(attr)

    def outdated(self, attr: Attr) -> bool:
        """Return whether attributes predate a completed or queued change by this client."""
        return self._names.outdated(attr)

    async def create(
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
        """Create an inode of the type in `mode`; return its attributes and any open-file state.

        The umask applies unless the directory has a default ACL. With `opened`, a regular file's
        open count is incremented. Raises EEXIST, ENOENT, ENOTDIR, ENAMETOOLONG, EMLINK and others.
        """
        return await self._names.create(
            parent,
            name,
            mode,
            uid=uid,
            gid=gid,
            rdev=rdev,
            target=target,
            opened=opened,
            umask=umask,
            caller=caller,
            request_id=request_id,
        )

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
        return self._names.try_create(
            parent,
            name,
            mode,
            uid=uid,
            gid=gid,
            rdev=rdev,
            target=target,
            umask=umask,
            caller=caller,
        )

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
        return await self._names.mkdir(
            parent, name, mode, uid=uid, gid=gid, umask=umask, caller=caller
        )

    async def make_volume_root(self, parent: int, name: bytes, mode: int, volume: int) -> Attr:
        """Create the first directory of a volume. Only metadata nodes may."""
        return await self._names.make_volume_root(parent, name, mode, volume)

    async def remove_volume_root(self, ino: int, name: bytes) -> None:
        """Remove the empty root of a volume. Only metadata nodes may."""
        await self._names.remove_volume_root(ino, name)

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
        return await self._names.mknod(
            parent, name, mode, rdev, uid=uid, gid=gid, umask=umask, caller=caller
        )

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
        return await self._names.symlink(parent, name, target, uid=uid, gid=gid, caller=caller)

    async def readlink(self, ino: int) -> bytes:
        """Return the target of a symbolic link. Raises EINVAL."""
        return await self._names.readlink(ino)

    def try_readlink(self, ino: int) -> bytes | None:
        """Return a symbolic link's target if that needs no waiting. Raises EINVAL."""
        return self._names.try_readlink(ino)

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
        return await self._names.link(ino, parent, name, caller=caller, request_id=request_id)

    def try_link(
        self, ino: int, parent: int, name: bytes, *, caller: Caller | None = None
    ) -> Attr | None:
        """Create a hard link if that needs no waiting."""
        return self._names.try_link(ino, parent, name, caller=caller)

    async def unlink(
        self,
        parent: int,
        name: bytes,
        *,
        ino: int = 0,
        caller: Caller | None = None,
        request_id: bytes = b"",
    ) -> None:
        """Unlink a non-directory; an open file survives until its last close.

        If `ino` is not 0, the entry must refer to that inode, or ESTALE is raised.
        """
        await self._names.unlink(parent, name, ino=ino, caller=caller, request_id=request_id)

    def try_unlink(self, parent: int, name: bytes, *, caller: Caller | None = None) -> bool | None:
        """Unlink a non-directory if that needs no waiting; return True on success."""
        return self._names.try_unlink(parent, name, caller=caller)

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
        """Remove an empty directory; raise ESTALE unless it is the inode `ino`, if that is given.

        See `annexes` for one that holds only hidden S3 state, and `Rmdir` for `if_unused`.
        """
        await self._names.rmdir(
            parent, name, ino=ino, caller=caller, request_id=request_id, if_unused=if_unused
        )

    def try_rmdir(self, parent: int, name: bytes, *, caller: Caller | None = None) -> bool | None:
        """Remove an empty directory if that needs no waiting; return True on success."""
        return self._names.try_rmdir(parent, name, caller=caller)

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
        """Rename a directory entry like renameat2(2); `flags`: RENAME_NOREPLACE, RENAME_EXCHANGE.

        `replaces` is the inode that must have the new name, 0 for none or -1 for any. A mismatch
        raises ESTALE.
        """
        await self._names.rename(
            parent,
            name,
            new_parent,
            new_name,
            flags,
            replaces=replaces,
            caller=caller,
            request_id=request_id,
        )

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
        return self._names.try_rename(parent, name, new_parent, new_name, flags, caller=caller)

    async def has_receipt(self, parent: int, request_id: bytes) -> bool:
        """Return whether a change with this id took effect in the (new) parent directory."""
        return await self._names.has_receipt(parent, request_id)

    # --- directories

    async def opendir(self, ino: int, *, caller: Caller | None = None) -> int:
        """Open a directory and return a handle. Raises ENOTDIR, EACCES."""
        return await self._directories.opendir(ino, caller=caller)

    def try_opendir(self, ino: int, *, caller: Caller | None = None) -> int | None:
        """Open a directory if that needs no waiting. Raises ENOTDIR, EACCES."""
        return self._directories.try_opendir(ino, caller=caller)

    async def readdir(
        self,
        handle: int,
        cookie: int,
        limit: int = READDIR_ENTRIES,
        *,
        plain: bool = False,
        prompt: bool = False,
    ) -> list[Listed]:
        """List up to `limit` directory entries after `cookie` (0 for the start); empty at the end.

        With `plain`, attributes may be omitted, which cuts the cost to a quarter. With `prompt`,
        those of files that a silent or slow client is changing are omitted (`Listed.is_delayed`).
        """
        return await self._directories.readdir(handle, cookie, limit, plain=plain, prompt=prompt)

    def try_readdir(
        self, handle: int, cookie: int, limit: int = READDIR_ENTRIES
    ) -> list[Listed] | None:
        """List directory entries if that needs no waiting."""
        return self._directories.try_readdir(handle, cookie, limit)

    def pages(
        self, ino: int, *, plain: bool = False, caller: Caller | None = None
    ) -> AsyncGenerator[list[Listed], None]:
        """Yield a directory's entries in batches; exhaust or close the generator.

        `plain`: see `readdir`. Raises ENOTDIR, EACCES.
        """
        return self._directories.pages(ino, plain=plain, caller=caller)

    async def changed_entries(self, entries: Mapping[int, tuple[int, bytes]]) -> set[int]:
        """Given a directory and name for each inode, return those that may have lost that name.

        It recalls no lease, so it misses changes that other clients have queued. Below feature
        level 6 it consults only the cache.
        """
        return await self._directories.changed_entries(entries)

    def try_names(self, ino: int) -> list[CachedEntry] | None:
        """Return a fully cached directory's entries in cookie order; do not modify the list."""
        return self._directories.try_names(ino)

    def fresh(self, listed: Listed) -> Attr | None:
        """Return the newest known attributes of a listed directory entry; None if deleted."""
        return self._directories.fresh(listed)

    async def fsyncdir(self, handle: int) -> None:
        """Return when every change made in the directory is durable.

        Raises EIO after lost changes.
        """
        await self._directories.fsyncdir(handle)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        await self._directories.releasedir(handle)

    def try_releasedir(self, handle: int) -> bool:
        """Close a directory handle without waiting; always succeeds."""
        return self._directories.try_releasedir(handle)

    # --- attributes

    async def setattr(
        self,
        ino: int,
        *,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        size: int | None = None,
        atime_ns: int | None = None,
        mtime_ns: int | None = None,
        now: bool = False,
        drop_ids: bool = False,
        caller: Caller | None = None,
        fh: int | None = None,
    ) -> Attr:
        """Change an inode's attributes; None leaves one unchanged. See `meta.SetAttr`.

        `fh` is the handle of an ftruncate. Raises EFBIG, EINVAL, EISDIR, ENOENT, ENOSPC, EACCES,
        EPERM, and EIO if that handle has lost a lock.
        """
        return await self.attributes.setattr(
            ino,
            mode=mode,
            uid=uid,
            gid=gid,
            size=size,
            atime_ns=atime_ns,
            mtime_ns=mtime_ns,
            now=now,
            drop_ids=drop_ids,
            caller=caller,
            handle=None if fh is None else self._handles.handle(fh),
        )

    def try_setattr(
        self,
        ino: int,
        *,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        atime_ns: int | None = None,
        mtime_ns: int | None = None,
        now: bool = False,
        caller: Caller | None = None,
    ) -> Attr | None:
        """Change an inode's attributes if that needs no waiting; cannot change the size."""
        return self.attributes.try_setattr(
            ino,
            mode=mode,
            uid=uid,
            gid=gid,
            atime_ns=atime_ns,
            mtime_ns=mtime_ns,
            now=now,
            caller=caller,
        )

    async def statfs(self, ino: int = 0) -> Totals:
        """Return the cluster's capacity and free space in bytes, and its inode counts.

        For an inode inside a directory quota, the values reflect that quota.
        """
        return await self.attributes.statfs(ino)

    async def getxattr(self, ino: int, name: bytes, *, caller: Caller | None = None) -> bytes:
        """Return an extended attribute. Raises ENODATA, EACCES, ENOTSUP, EINVAL."""
        return await self.attributes.getxattr(ino, name, caller=caller)

    def try_getxattr(self, ino: int, name: bytes, *, caller: Caller | None = None) -> bytes | None:
        """Return an extended attribute if that needs no waiting.

        Raises ENODATA, EACCES, ENOTSUP, EINVAL.
        """
        return self.attributes.try_getxattr(ino, name, caller=caller)

    async def find_xattr(self, ino: int, name: bytes) -> bytes | None:
        """Return the value of an extended attribute, or None if it does not exist."""
        return await self.attributes.find_xattr(ino, name)

    async def listxattr(self, ino: int, *, caller: Caller | None = None) -> frozenset[bytes]:
        """Return the names of all extended attributes that the caller may see."""
        return await self.attributes.listxattr(ino, caller=caller)

    def try_listxattr(self, ino: int, *, caller: Caller | None = None) -> frozenset[bytes] | None:
        """List an inode's extended attribute names if that needs no waiting."""
        return self.attributes.try_listxattr(ino, caller=caller)

    async def setxattr(
        self, ino: int, name: bytes, value: bytes, flags: int = 0, *, caller: Caller | None = None
    ) -> None:
        """Create or replace an extended attribute of an inode.

        `flags`: 1 CREATE, 2 REPLACE. Raises EEXIST, ENODATA...
        """
        await self.attributes.setxattr(ino, name, value, flags, caller=caller)

    async def removexattr(self, ino: int, name: bytes, *, caller: Caller | None = None) -> None:
        """Remove an extended attribute. Raises ENODATA, ENOTSUP, EINVAL."""
        await self.attributes.removexattr(ino, name, caller=caller)

    # --- open files

    async def open(
        self, ino: int, flags: int, *, caller: Caller | None = None, drop_ids: bool = False
    ) -> int:
        """Open a file and return a handle. Honours O_TRUNC, O_APPEND and O_SYNC.

        With `drop_ids`, O_TRUNC clears the set-id bits. Raises ENOENT, EISDIR, EACCES, EPERM,
        EROFS.
        """
        return await self._contents.open(ino, flags, caller=caller, drop_ids=drop_ids)

    def try_open(self, ino: int, flags: int, *, caller: Caller | None = None) -> int | None:
        """Open a file if that needs no waiting. Raises EISDIR, EACCES."""
        return self._contents.try_open(ino, flags, caller=caller)

    async def create_file(
        self,
        parent: int,
        name: bytes,
        mode: int,
        flags: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> tuple[int, Attr]:
        """Create and open a regular file; without O_EXCL, open an existing file instead."""
        return await self._contents.create_file(
            parent, name, mode, flags, uid=uid, gid=gid, umask=umask, caller=caller
        )

    def try_create_file(
        self,
        parent: int,
        name: bytes,
        mode: int,
        flags: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> tuple[int, Attr] | None:
        """Create and open a file; return None if that needs waiting or the name exists."""
        return self._contents.try_create_file(
            parent, name, mode, flags, uid=uid, gid=gid, umask=umask, caller=caller
        )

    async def create_unnamed(
        self,
        parent: int,
        mode: int,
        flags: int,
        *,
        uid: int = 0,
        gid: int = 0,
        umask: int = 0,
        caller: Caller | None = None,
    ) -> tuple[int, Attr]:
        """Create and open an unnamed file, like O_TMPFILE; `link` can name it later.

        With O_EXCL it cannot be linked. An unnamed file is deleted when its last handle is closed.
        Raises ENOENT, ENOTDIR.
        """
        return await self._contents.create_unnamed(
            parent, mode, flags, uid=uid, gid=gid, umask=umask, caller=caller
        )

    async def keep(self, ino: int, seconds: float) -> None:
        """Keep a file's inode from being freed for some seconds, even if it is unlinked.

        Raises ENOENT.
        """
        await self._contents.keep(ino, seconds)

    async def keep_until(self, ino: int, until: Callable[[], Awaitable[object]]) -> None:
        """Keep a file's inode, even if it is unlinked, while `until` runs in the background.

        Raises ENOENT.
        """
        await self._contents.keep_until(ino, until)

    async def write(
        self,
        fh: int,
        offset: int,
        data: bytes | SlabSlice,
        *,
        placed: bool = False,
        flags: int | None = None,
    ) -> int:
        """Buffer a write and return the number of bytes accepted.

        O_APPEND ignores `offset` unless `placed` is set. `placed` marks pages modified through
        mmap, which the kernel may write back through any open handle. `flags` replaces the handle's
        O_APPEND, O_SYNC and O_DSYNC for this write. Raises ENOSPC, EDQUOT, EFBIG, EPERM, EIO.
        """
        return await self._contents.write(fh, offset, data, placed=placed, flags=flags)

    def try_write(
        self,
        fh: int,
        offset: int,
        data: Any,
        landing: ReceiveBuffer | None = None,
        *,
        placed: bool = False,
        flags: int | None = None,
    ) -> int | None:
        """Buffer a write if that needs no waiting; `data` may be a memoryview.

        Raises EBADF, EFBIG, EIO.

        The data is copied, unless it was received into `landing` and can stay there.
        """
        return self._contents.try_write(fh, offset, data, landing, placed=placed, flags=flags)

    async def wait_writable(self, fh: int, offset: int, count: int) -> None:
        """Wait until `try_write` accepts `count` bytes at `offset`. Raises as `write`."""
        await self._contents.wait_writable(fh, offset, count)

    async def flush(self, fh: int, owner: int | None = None) -> None:
        """Handle close(2): release the POSIX locks of `owner` and report lost data.

        Does not wait for dirty data to be committed.
        """
        await self._contents.flush(fh, owner)

    def try_flush(self, fh: int, owner: int | None = None) -> bool | None:
        """Handle close(2) if that needs no waiting; return True on success. Raises EIO."""
        return self._contents.try_flush(fh, owner)

    async def fsync(self, fh: int, *, datasync: bool = False) -> None:
        """Make everything written to the file durable.

        Raises EIO once after lost changes and always after a lost lock, ENOSPC.
        """
        await self._contents.fsync(fh, datasync=datasync)

    def try_fsync(self, fh: int) -> bool | None:
        """Complete an fsync at once, returning True, if nothing is uncommitted. Raises EIO."""
        return self._contents.try_fsync(fh)

    async def store_pages(self, fh: int) -> None:
        """Make a file's dirty data durable, but leave the report of a loss to the next fsync."""
        await self._contents.store_pages(fh)

    def keep_pages(self, fh: int, offset: int, pages: bytes | SlabSlice) -> bool:
        """Buffer a write-back without the cluster; return False if that is impossible."""
        return self._contents.keep_pages(fh, offset, pages)

    def fence_database(self, ino: int) -> None:
        """If a file that has lost data belongs to a running database, stop its connections."""
        self._locks.fence_database(ino)

    async def sync(self) -> None:
        """Make all of this client's data and metadata changes durable."""
        await self._contents.sync()

    async def sync_names(self) -> None:
        """Make all namespace and attribute changes durable, without flushing dirty data."""
        await self._contents.sync_names()

    async def release(self, fh: int) -> None:
        """Close a handle and release its flocks and OFD locks.

        Dirty data is left to the flush timer; call `fsync` first for durability.
        """
        await self._contents.release(fh)

    def try_release(self, fh: int) -> bool | None:
        """Close a file handle if that needs no waiting; return True if it was closed."""
        return self._contents.try_release(fh)

    def handle(self, fh: int) -> Handle:
        """Return the open file for a handle number. Raises EBADF."""
        return self._handles.handle(fh)

    def open_inodes(self) -> set[int]:
        """Return the files that are open on this client."""
        return {handle.file.ino for handle in self._handles.files.values()}

    def is_written(self, ino: int) -> bool:
        """Return whether a file is open for writing on this client."""
        return self._handles.is_written(ino)

    # --- reading

    async def read(self, fh: int, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`; the result is short only at end of file."""
        return await self._reader.read(fh, offset, length)

    def try_read(self, fh: int, offset: int, length: int) -> bytes | None:
        """Read from an open file if that needs no waiting."""
        return self._reader.try_read(fh, offset, length)

    async def read_to_end(self, fh: int, offset: int, length: int) -> bytes:
        """Read from an open file, including data that is appended during the call.

        The result is short only if the file ends there on return. A kernel that has already seen
        the new size would pad a short read with zeroes.
        """
        return await self._reader.read_to_end(fh, offset, length)

    async def warm_up(self, fh: int, offset: int, length: int) -> tuple[int, int]:
        """Cache on disk the extents that start in a range; return the bytes fetched and found."""
        return await self._reader.warm_up(fh, offset, length)

    # --- ranges

    async def extents(self, fh: int, offset: int, length: int) -> tuple[Extent, ...]:
        """Return the first of the whole extents that overlap a range."""
        return await self._ranges.extents(fh, offset, length)

    async def fallocate(self, fh: int, mode: int, offset: int, length: int) -> None:
        """Extend a file, or punch or zero a range, like the Linux system call.

        Space is not reserved: a request that does not fit now is refused, but a later write may
        still fail with ENOSPC. `mode` 0 extends the file, KEEP_SIZE alone changes nothing, and
        PUNCH_HOLE | KEEP_SIZE and ZERO_RANGE (| KEEP_SIZE) create a hole. The change is as durable
        as a write. Raises EBADF, EINVAL, EFBIG, ENOSPC, EOPNOTSUPP.
        """
        await self._ranges.fallocate(fh, mode, offset, length)

    async def lseek(self, fh: int, offset: int, whence: int) -> int:
        """Find the next data or hole (SEEK_DATA, SEEK_HOLE), including uncommitted writes.

        A block (`SEEK_BLOCK`) with any data is data.

        Raises ENXIO past the end, or when no data follows; EINVAL for another `whence`.
        """
        return await self._ranges.lseek(fh, offset, whence)

    async def copy_file_range(
        self, fh_in: int, offset_in: int, fh_out: int, offset_out: int, length: int, flags: int = 0
    ) -> int:
        """Copy up to `length` bytes; return the count, or 0 at the end of the source.

        The copy is by reference and durable on return. Short ranges and data that cannot be shared
        are read and buffered as by `write`, up to 16 MiB per call. Raises EBADF, EINVAL (flags,
        overlap, not a regular file), EISDIR, EFBIG, and the errors of `read` and `write`.
        """
        return await self._ranges.copy_file_range(
            fh_in, offset_in, fh_out, offset_out, length, flags
        )

    # --- locks

    async def setlk(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int,
        *,
        wait: bool,
        flock: bool = False,
        fh: int | None = None,
    ) -> None:
        """Lock, convert or unlock the inclusive byte range `[start, end]`.

        `kind` is 0 for read, 1 for write and 2 for unlock. With `wait` the call queues until the
        lock is available; cancelling leaves the queue. A flock covers the whole file. Locks taken
        with `fh` are released when that handle is closed. Raises EAGAIN, EDEADLK (POSIX), EINVAL,
        ENOLCK, ENOENT, ETIMEDOUT (no leader).
        """
        await self._locks.setlk(ino, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh)

    def try_setlk(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int,
        *,
        wait: bool,
        flock: bool = False,
        fh: int | None = None,
    ) -> bool:
        """Lock or unlock a byte range if that needs no waiting; return True if done.

        Raises EAGAIN, EINVAL, ENOLCK.
        """
        return self._locks.try_setlk(
            ino, owner, start, end, kind, pid, wait=wait, flock=flock, fh=fh
        )

    async def getlk(
        self,
        ino: int,
        owner: int,
        start: int,
        end: int,
        kind: int,
        pid: int = 0,
        *,
        flock: bool = False,
    ) -> tuple[int, int, int, int] | None:
        """Return a file lock that conflicts with the requested one, or None, like F_GETLK.

        The result is `(start, end, kind, pid)`; pid 0 is a remote holder.
        """
        return await self._locks.getlk(ino, owner, start, end, kind, pid, flock=flock)

    def holds_locks(self, ino: int, owner: int | None = None) -> bool:
        """Return whether the POSIX `owner`, or any local owner, may hold locks on a file."""
        return self._locks.holds_locks(ino, owner)

    # --- paths

    async def walk(self, path: str | bytes, *, follow: bool = True) -> Attr:
        """Resolve a path and return its attributes. Raises ENOENT, ENOTDIR, ELOOP."""
        return await self._paths.walk(path, follow=follow)

    async def list_directory(self, path: str | bytes) -> list[Listed]:
        """Return all entries of a directory."""
        return await self._paths.list_directory(path)

    async def read_file(self, path: str | bytes) -> bytes:
        """Return the entire content of a file."""
        return await self._paths.read_file(path)

    async def write_file(
        self, path: str | bytes, data: bytes, *, mode: int = 0o644, sync: bool = False
    ) -> Attr:
        """Create or overwrite a file; with `sync`, the data is durable on return."""
        return await self._paths.write_file(path, data, mode=mode, sync=sync)

    async def make_directories(self, path: str | bytes, mode: int = 0o755) -> Attr:
        """Create a directory and any missing parents."""
        return await self._paths.make_directories(path, mode)

    async def path_of(self, ino: int) -> bytes:
        """Return the path of a directory. Raises ENOENT if it is removed or moved meanwhile."""
        return await self._paths.path_of(ino)

    # --- tree jobs

    async def take_tree(self, request: CloneTree) -> dict[str, Any]:
        """Start a tree copy job and return a dict with its `id`. Raises Refused."""
        return await self._trees.take_tree(request)

    async def job(self, number: int, caller: Caller | None) -> dict[str, Any]:
        """Return the status of a job that the caller started."""
        return await self._trees.job(number, caller)

    async def control_job(self, request: ControlJob) -> dict[str, Any]:
        """Pause, resume, cancel or throttle a job that the caller started; return its status."""
        return await self._trees.control_job(request)

    # --- handover to another process

    async def hand_over(self, deadline: float) -> ClientState:
        """Commit all changes, suspend the session, and return the state for the new process.

        The client must not be used during or after this call, except for `keep_on`. If a commit
        fails, the error is raised and the client resumes.
        """
        return await self._handover.hand_over(deadline)

    def keep_on(self) -> None:
        """Resume the session after an aborted handover to another process."""
        self._handover.keep_on()

    def state(self) -> ClientState:
        """Return the session, open files and locks as they are now, for a recovery log."""
        return self._handover.state()

    async def recover(self) -> None:
        """Settle what a killed process has left in the cluster; call after `take_over`."""
        await recovery.settle(self.client, self._locks)

    def take_over(self, handed: ClientState) -> None:
        """Import another client process's session and open files.

        Call this before any other operation.
        """
        self._handover.take_over(handed)
        if handed.unstored is not None:
            recovery.distrust(self.client, handed.unstored)
