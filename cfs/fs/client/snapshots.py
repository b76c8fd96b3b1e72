"""What is not of the present: names, attributes and listings of snapshots, and of the trash.

Both have numbers of their own (`numbers`), and the other parts of `Files` ask here for what those
mean. Whatever would change them raises EROFS (`refuse`). No `try_` method knows these numbers, so
it is the method of that name that is called.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator
from typing import Protocol

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import access
from cfs.core.meta import acl as lists
from cfs.core.meta.entries import SNAPSHOTS
from cfs.fs.client import link_notes, trash
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.xattr_names import access_list
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import PAST, seen_in, slot_of
from cfs.fs.client.past import Past
from cfs.fs.client.trash import TRASH, Trash

KEEP_S = 86_400.0
"""How long a kernel may keep what a snapshot shows: it asks again when it is looked up anew."""


class PresentNames(Protocol):
    """What is asked of `Names`."""

    async def getattr(self, ino: int) -> Attr: ...

    async def note_removed_link(self, directory: int, link: link_notes.RemovedLink) -> None: ...


class PresentDirectories(Protocol):
    """What is asked of `Directories`."""

    def pages(self, ino: int, *, plain: bool = False) -> AsyncIterator[list[Listed]]: ...


class Snapshots:
    """Snapshots and the trash, as this client sees them."""

    names: PresentNames
    """The present, in which the ways into snapshots are."""
    directories: PresentDirectories

    def __init__(self, client: Client) -> None:
        self.past = Past(client.router, client.deadline)
        self.trash = Trash(
            client.router, client.deadline, self._present, self._directories_in,
            client.queue.drained,
        )  # fmt: skip

    async def _present(self, ino: int) -> Attr:
        return await self.names.getattr(ino)

    async def _directories_in(self, ino: int) -> AsyncIterator[Listed]:
        async for page in self.directories.pages(ino, plain=True):
            for listed in page:
                if listed.kind == stat.S_IFDIR:
                    yield listed

    # --- what a gateway may keep

    def trust_s(self, ino: int) -> float:
        """Give how long attributes of what a snapshot shows may be cached below."""
        return KEEP_S if slot_of(ino) else 0.0

    def lease(self, ino: int) -> int | None:
        """Name what takes a lease's place: one for ever, none on `.snapshots` itself."""
        return 0 if slot_of(ino) else None

    # --- names and attributes

    async def lookup(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        """See `Names.lookup`."""
        directory = await self.names.getattr(parent)
        access.may_enter(directory, caller)
        if parent < PAST:
            assert name == SNAPSHOTS
            if not stat.S_ISDIR(directory.mode):
                raise FsError(errno.ENOTDIR)
            return self.past.door(directory)
        if name == b".":
            return directory
        if name == b"..":
            return await self.names.getattr(directory.parent)
        if parent == TRASH:
            return await self.trash.shown(await self.trash.find(name))
        if parent == seen_in(0, ROOT_INO) and name == trash.NAME:
            return self.trash.attr()
        return await self.past.lookup(parent, name)

    async def getattr(self, ino: int) -> Attr:
        """See `Names.getattr`."""
        if slot_of(ino):
            return await self.past.attr(ino)
        if ino == TRASH:
            return self.trash.attr()
        return self.past.door(await self.names.getattr(self.past.present(ino)))

    async def getxattr(self, ino: int, name: bytes, caller: Caller | None) -> bytes:
        """See `Attributes.getxattr`."""
        attr = await self.getattr(ino)
        access.may_get_xattr(attr, name, caller)
        if ino == TRASH:
            return await self.trash.told(name)
        return access_list(attr, name) if name in lists.NAMES else await self.past.xattr(ino, name)

    async def list_page(self, ino: int, cookie: int, limit: int) -> list[Listed]:
        """See `Directories.readdir`."""
        if ino == TRASH:
            return await self.trash.listing(cookie, limit)
        return await self.past.listing(ino, cookie, limit)

    # --- what the trash can be told

    async def thrown(self, name: bytes) -> tuple[int, bool]:
        """Give the inode of a file that is to have a name again, and whether its entry is a note.

        Raises ENOENT, EXDEV for a directory.
        """
        attr = (await self.trash.find(name)).attr
        if (link := link_notes.read(attr)) is not None:
            return link.ino, True
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EXDEV, "make a directory anew and move what was in it there")
        return attr.ino, False

    async def order(self, op: meta.SetXattr) -> None:
        """Carry out what is said to the trash by an extended attribute."""
        access.may_set_xattr(self.trash.attr(), op)
        if op.name != trash.NOTE:
            await self.trash.order(op.name, op.value)
            return
        directory, _, entry = op.value.partition(b" ")
        if not directory.isdigit() or len(directory) > len(str(PAST)):
            raise FsError(errno.EINVAL)
        thrown = await self.trash.find(entry)
        link = link_notes.RemovedLink(thrown.attr.ino, thrown.parent, thrown.stamp, thrown.name)
        await self.names.note_removed_link(int(directory), link)
