"""Lookups, attributes and listings for snapshots and the trash.

Both use special inode numbers (`numbers`), which the other parts of `Files` forward to this module.
Attempts to modify them raise EROFS. `try_` methods do not handle these numbers, so gateways fall
back to the async methods.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator
from typing import Protocol

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Caller
from cfs.core.api.snapshots import PATH_XATTR, ROOT_PREFIX
from cfs.core.api.trash import TrashEntry
from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.core.meta import access, link_notes
from cfs.core.meta import acl as lists
from cfs.core.meta.entries import SNAPSHOTS
from cfs.fs.client import trash
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.xattr_names import acl_xattr
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import SNAPSHOT_BIT, slot_of, slot_of_epoch, snapshot_ino
from cfs.fs.client.snapshot_view import SnapshotView
from cfs.fs.client.trash import Trash, is_trash

KERNEL_CACHE_S = 86_400.0
"""How long the kernel may cache snapshot attributes; a new lookup refreshes them."""
TRASHES_MAX = 16
"""The most volumes whose trash listings and paths a client caches."""


class LiveNames(Protocol):
    """The operations on the live file system that the snapshot and trash views need.

    They read attributes and record removed hard links in the trash.

    `Names` implements it.
    """

    async def getattr(self, ino: int) -> Attr: ...

    async def note_removed_link(self, directory: int, link: link_notes.RemovedLink) -> None: ...


class LiveDirectories(Protocol):
    """The interface for listing a directory in batches; `Directories` implements it."""

    def pages(self, ino: int, *, plain: bool = False) -> AsyncIterator[list[Listed]]: ...


class Snapshots:
    """Snapshots and the trash, as this client sees them."""

    names: LiveNames
    """Access to the live file system, whose directories contain the `.snapshots` entries."""
    directories: LiveDirectories

    def __init__(self, client: Client) -> None:
        self.snapshot_view = SnapshotView(client)
        self._client = client
        self._trashes: dict[int, Trash] = {}

    def trash_of(self, root: int) -> Trash:
        """Return the trash of the volume with this root."""
        client = self._client
        self._trashes[root] = found = self._trashes.pop(root, None) or Trash(
            root,
            client.router,
            client.deadline,
            self._live_attr,
            self._directories_in,
            client.queue.drained,
            client.expiry_clock,
        )
        if len(self._trashes) > TRASHES_MAX:
            del self._trashes[next(iter(self._trashes))]
        return found

    def trash_at(self, ino: int) -> Trash:
        """Return the trash that has this inode number."""
        return self.trash_of(trash.root_of(ino, self._client.router.site()))

    async def _is_volume_root(self, ino: int) -> bool:
        if ino in (ROOT_INO, self._client.root):
            return True
        if not self._client.reaches_volumes:
            return False
        attr = await self.names.getattr(ino)
        return bool(attr.volume) and (await self.names.getattr(attr.parent)).volume == ALL_VOLUMES

    async def _live_attr(self, ino: int) -> Attr:
        return await self.names.getattr(ino)

    async def _directories_in(self, ino: int) -> AsyncIterator[Listed]:
        async for page in self.directories.pages(ino, plain=True):
            for listed in page:
                if listed.kind == stat.S_IFDIR:
                    yield listed

    # --- caching in gateways

    def trust_s(self, ino: int) -> float:
        """Return how many seconds the kernel may cache a snapshot inode's attributes."""
        return KERNEL_CACHE_S if slot_of(ino) else 0.0

    def lease(self, ino: int) -> int | None:
        """Return a constant cache generation for inodes in snapshots, which never change.

        It is None for `.snapshots` itself.
        """
        return 0 if slot_of(ino) else None

    # --- names and attributes

    async def lookup(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        """Look up `.snapshots`, or a name in a snapshot or the trash."""
        directory = await self.names.getattr(parent)
        access.may_enter(directory, caller)
        if parent < SNAPSHOT_BIT:
            assert name == SNAPSHOTS
            if not stat.S_ISDIR(directory.mode):
                raise FsError(errno.ENOTDIR)
            return self.snapshot_view.snapdir_attr(directory)
        if name == b".":
            return directory
        if name == b"..":
            root = self._client.root
            is_top = slot_of(parent) and self.snapshot_view.live_ino(parent) == root
            return await self.names.getattr(snapshot_ino(0, root) if is_top else directory.parent)
        if slot_of(parent):
            return await self.snapshot_view.lookup(parent, name)
        if is_trash(parent):
            return await self._lookup_in_trash(self.trash_at(parent), name)
        if name == trash.NAME and await self._is_volume_root(directory.parent):
            return self.trash_of(directory.parent).attr()
        return await self.snapshot_view.lookup_snapshot(directory, name)

    async def _lookup_in_trash(self, deleted: Trash, name: bytes) -> Attr:
        if not name.startswith(ROOT_PREFIX.encode()):
            return await deleted.entry_attr(await deleted.find(name))
        volume, name = await deleted.volume(), name[len(ROOT_PREFIX) :]
        snapshot = await self.snapshot_view.of_subdirectory(volume, name)
        return await self.getattr(snapshot_ino(slot_of_epoch(snapshot.epoch), deleted.root))

    async def getattr(self, ino: int) -> Attr:
        """Return the attributes of a snapshot inode, `.snapshots` or the trash directory."""
        if slot_of(ino):
            return await self.snapshot_view.attr(ino)
        if is_trash(ino):
            return self.trash_at(ino).attr()
        return self.snapshot_view.snapdir_attr(
            await self.names.getattr(self.snapshot_view.live_ino(ino))
        )

    async def getxattr(self, ino: int, name: bytes, caller: Caller | None) -> bytes:
        """Return an extended attribute of a snapshot inode or the trash directory."""
        attr = await self.getattr(ino)
        access.may_get_xattr(attr, name, caller)
        if is_trash(ino) and name.startswith(PATH_XATTR.encode()):
            volume, name = await self.trash_at(ino).volume(), name[len(PATH_XATTR) :]
            return (await self.snapshot_view.of_subdirectory(volume, name)).path.encode()
        if is_trash(ino):
            return await self.trash_at(ino).getxattr(name)
        return (
            acl_xattr(attr, name)
            if name in lists.NAMES
            else await self.snapshot_view.xattr(ino, name)
        )

    async def list_page(self, ino: int, cookie: int, limit: int) -> list[Listed]:
        """List one batch of entries from a snapshot directory or the trash."""
        if is_trash(ino):
            return await self.trash_at(ino).listing(cookie, limit)
        if not slot_of(ino):
            return await self.snapshot_view.list_snapshots(await self.getattr(ino), cookie, limit)
        return await self.snapshot_view.listing(ino, cookie, limit)

    # --- trash commands

    async def find_restorable(self, ino: int, name: bytes) -> tuple[int, bool]:
        """Return the inode to restore for a trash entry, and whether it is a removed hard link.

        Raises ENOENT, EXDEV for a directory.
        """
        attr = (await self.trash_at(ino).find(name)).attr
        if (link := link_notes.read(attr)) is not None:
            return link.ino, True
        if stat.S_ISDIR(attr.mode):
            raise FsError(
                errno.EXDEV,
                (
                    "cannot move a directory out of the trash: create a new one and move its "
                    "files there"
                ),
            )
        return attr.ino, False

    async def run_command(self, op: meta.SetXattr) -> None:
        """Run a command on the trash (deleted files) that was sent as a setxattr(2) call."""
        if op.name != trash.NOTE:
            deleted = self.trash_at(op.ino)
            access.may_set_xattr(deleted.attr(), op)
            await deleted.run_command(op.name, op.value)
            return
        directory, record = await self.operands(op)
        link = link_notes.RemovedLink(record.attr.ino, record.parent, record.stamp, record.name)
        await self.names.note_removed_link(directory, link)

    async def operands(self, op: meta.SetXattr) -> tuple[int, TrashEntry]:
        """Authorize a command on the trash, and return the directory and entry that it names."""
        deleted = self.trash_at(op.ino)
        access.may_set_xattr(deleted.attr(), op)
        directory, _, entry = op.value.partition(b" ")
        if not directory.isdigit() or len(directory) > len(str(SNAPSHOT_BIT)):
            raise FsError(errno.EINVAL)
        return int(directory), await deleted.find(entry)
