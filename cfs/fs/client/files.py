"""`Files`: the one VFS of CFS, for every gateway, for Python, for the tests.

Its parts do the work, each in the module of its name: names, directories, attributes, contents, a
reader, locks, ranges, snapshots, trees, paths, the handover to another process. Inode numbers,
handles and cookies are plain integers; names and targets are bytes. Every operation raises the
error tree: `errno` of the error is what a POSIX caller sees. `try_` ones are explained in `names`.
"""

from __future__ import annotations

from typing import Any

import trio

from cfs.core.api import meta
from cfs.fs.client.annexes import Annexes
from cfs.fs.client.attributes import Attributes
from cfs.fs.client.client import Client
from cfs.fs.client.contents import Contents
from cfs.fs.client.directories import Directories
from cfs.fs.client.handles import Handles
from cfs.fs.client.handover import Handover
from cfs.fs.client.leases.recall import Recalls
from cfs.fs.client.limits import Limits
from cfs.fs.client.locking import Locking
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import PAST
from cfs.fs.client.paths import Paths
from cfs.fs.client.ports import Fetches, Kernel, MapView, Uploads
from cfs.fs.client.ranges import Ranges
from cfs.fs.client.reader import Reader
from cfs.fs.client.retention import Protections
from cfs.fs.client.snapshots import Snapshots
from cfs.fs.client.trees import Trees
from cfs.net.ports import EagerCalls, WallClock


class Files:
    """A client of the file system."""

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
    ) -> None:
        client = self.client = Client(
            pool=pool,
            view=view,
            uploader=uploader,
            fetcher=fetcher,
            clock=clock,
            name=name,
            limits=limits,
        )
        self._recalls = Recalls(client)
        self.beside_exclusive = False
        """Another client's kernel keeps sizes and times of every file it has seen: whoever sets
        this changes no file in place, and names new ones when they are whole."""
        self._handles = Handles()
        self._snapshots = Snapshots(client)
        self.annexes = Annexes(client)
        self._offer_names()
        self._offer_contents()
        self._offer_more()

    # Every operation has one name here, and is a method of one part: nothing is called in between.

    def _offer_names(self) -> None:
        names = self._names = Names(self.client, self._snapshots, self.annexes)
        self.lookup, self.try_lookup = names.lookup, names.try_lookup
        self.is_absent, self.said = names.is_absent, names.said
        self.getattr, self.try_getattr = names.getattr, names.try_getattr
        self.create, self.try_create = names.create, names.try_create
        self.mkdir, self.mknod, self.symlink = names.mkdir, names.mknod, names.symlink
        self.readlink, self.try_readlink = names.readlink, names.try_readlink
        self.link, self.try_link = names.link, names.try_link
        self.unlink, self.try_unlink = names.unlink, names.try_unlink
        self.rmdir, self.try_rmdir = names.rmdir, names.try_rmdir
        self.rename, self.try_rename = names.rename, names.try_rename
        self.view, self.outdated = names.view, names.outdated

        directories = Directories(self.client, names, self._handles, self._snapshots)
        self._directories = directories
        self._snapshots.names, self._snapshots.directories = names, directories
        self.annexes.names, self.annexes.directories = names, directories
        self.opendir, self.try_opendir = directories.opendir, directories.try_opendir
        self.releasedir, self.try_releasedir = directories.releasedir, directories.try_releasedir
        self.readdir, self.try_readdir = directories.readdir, directories.try_readdir
        self.try_names, self.pages = directories.try_names, directories.pages
        self.fsyncdir, self.fresh = directories.fsyncdir, directories.fresh

    def _offer_contents(self) -> None:
        client, names, handles = self.client, self._names, self._handles
        locks = self._locks = Locking(client, handles)
        self.setlk, self.try_setlk, self.getlk = locks.setlk, locks.try_setlk, locks.getlk
        self.holds_locks = locks.holds_locks

        retention = self.retention = Protections(client, names)

        attributes = self.attributes = Attributes(client, names, locks, self._snapshots, retention)
        self.setattr, self.try_setattr = attributes.setattr, attributes.try_setattr
        self.statfs = attributes.statfs
        self.getxattr, self.try_getxattr = attributes.getxattr, attributes.try_getxattr
        self.listxattr, self.try_listxattr = attributes.listxattr, attributes.try_listxattr
        self.setxattr, self.removexattr = attributes.setxattr, attributes.removexattr
        self.find_xattr = attributes.find_xattr

        reader = self._reader = Reader(client, names, handles, self._snapshots)
        self.read, self.try_read = reader.read, reader.try_read
        self.read_to_end = reader.read_to_end

        contents = Contents(client, names, attributes, handles, locks, reader, retention)
        self._contents = contents
        self.open, self.try_open = contents.open, contents.try_open
        self.create_file, self.try_create_file = contents.create_file, contents.try_create_file
        self.create_unnamed, self.keep = contents.create_unnamed, contents.keep
        self.release, self.try_release = contents.release, contents.try_release
        self.flush, self.try_flush = contents.flush, contents.try_flush
        self.fsync, self.try_fsync = contents.fsync, contents.try_fsync
        self.write, self.try_write, self.sync = contents.write, contents.try_write, contents.sync
        self.sync_names = contents.sync_names
        self.handle, self.is_written = handles.handle, handles.is_written

    def _offer_more(self) -> None:
        client, contents = self.client, self._contents
        ranges = Ranges(client, self._names, contents, self._reader, self._snapshots)
        self.fallocate, self.lseek = ranges.fallocate, ranges.lseek
        self.copy_file_range = ranges.copy_file_range

        handover = Handover(client, self._handles, self._locks)
        self.hand_over, self.keep_on = handover.hand_over, handover.keep_on
        self.take_over = handover.take_over

        trees = Trees(client, contents)
        self.take_tree, self.job, self.control_job = trees.take_tree, trees.job, trees.control_job

        paths = Paths(self._names, self._directories, contents, self._reader)
        self.walk, self.list_directory = paths.walk, paths.list_directory
        self.read_file, self.write_file = paths.read_file, paths.write_file
        self.make_directories, self.path_of = paths.make_directories, paths.path_of

    async def start(self, nursery: trio.Nursery, *, session: int | None = None) -> None:
        """Open a session with the cluster and begin the background work in `nursery`.

        `session`: an id from `root.session` that this process took and uses nowhere else.
        """
        await self.client.start(nursery, session)

    async def close(self, *, patience_s: float | None = None) -> None:
        """Commit everything written; see `Client.close`."""
        await self.client.close(patience_s=patience_s)

    def attach(self, kernel: Kernel) -> None:
        """Name the gateway below which a kernel caches: told before a lease is given back."""
        self.client.kernel = kernel

    async def on_recall(self, context: Any, request: meta.Recall, payload: Any) -> meta.Empty:
        """Answer `client.recall`: register this with the connection pool."""
        del context, payload
        return await self._recalls.answer(request)

    def trust_left_s(self, ino: int) -> float:
        """Give the seconds for which attributes of `ino` may be cached below; 0: not at all."""
        if ino >= PAST:
            return self._snapshots.trust_s(ino)
        client = self.client
        inode = client.inodes.get(ino)
        if inode is None or not client.cache.leased(inode) or inode.recall is not None:
            return 0.0
        if inode.changing:
            return 0.0
        if inode.file is not None and not inode.file.foreseen:
            return 0.0
        return client.session.trust_left_s(inode.shard)

    def lease_epoch(self, ino: int) -> int | None:
        """Name the continuous lease held on an inode; None: no lease now."""
        if ino >= PAST:
            return self._snapshots.lease(ino)
        inode = self.client.inodes.get(ino)
        return inode.epoch if inode is not None and self.client.cache.leased(inode) else None
