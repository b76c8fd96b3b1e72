"""State shared by the FUSE handlers, and the rules for the kernel's cache timeouts.

A handler takes a request and returns the reply body, None if no reply is expected, or a coroutine
if it must wait. Only a coroutine gets a task. A handler must copy any request data that it needs
before returning, because the next request reuses the buffer. Errors are raised.

The kernel caches attributes for the guaranteed remainder of the lease, and not at all during an
invalidation (`invalidate`). It caches positive and negative directory entries briefly, while their
directory is leased (`entries`).
"""

from __future__ import annotations

import stat
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from cfs.core.api.meta import Attr
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.callers import Callers
from cfs.fs.gateway.fuse.control_service import ControlService
from cfs.fs.gateway.fuse.failed_writes import FailedWrites
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.aliases import Aliases
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.journals import Journals
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.moved_directories import MovedDirectories
from cfs.fs.gateway.fuse.kernel.overlay import Overlay
from cfs.fs.gateway.fuse.kernel.prefetch import RegionPrefetcher
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.page_writes import PageWrites
from cfs.fs.gateway.fuse.permissions import Permissions
from cfs.fs.gateway.fuse.replaced_files import ReplacedFiles

PendingReply = Coroutine[Any, Any, bytes]
HandlerResult = bytes | PendingReply | None
Handler = Callable[[Request], HandlerResult]

DONE = b""
"""The empty body of a successful FUSE reply."""


class Replies:
    """The state and reply encoders shared by all FUSE handlers of a mount."""

    def __init__(
        self, files: Files, inodes: Inodes, invalidator: Invalidator, entries: Entries
    ) -> None:
        self.files = files
        self.inodes = inodes
        self.invalidator = invalidator
        self.entries = entries
        self.prefetcher = RegionPrefetcher(files, invalidator)
        self.permissions = Permissions(files, inodes, Callers())
        self.page_writes = PageWrites(files, inodes, invalidator)
        self.control = ControlService(files, inodes, self.permissions, self.page_writes)
        self.journals = Journals(files)
        self.failed_writes = FailedWrites(files)
        self.aliases = Aliases()
        self.replaced = ReplacedFiles(files, lambda ino: self.aliases.name_of(ino) is not None)
        self.moves = MovedDirectories(files, self.aliases)
        self.renumber = False
        """The mount option that gives inodes from before feature level 6 distinct low bits."""
        self.shown: Callable[[bytes], bytes] | None = None
        """Translates the names in listings; see `adapter`."""
        self.overlay: Overlay | None = None
        self.root = 0
        """The root inode of a subdirectory or a volume; 0 if the whole file system is mounted."""

    def attr_s(self, ino: int) -> float:
        """Return the cache timeout, in seconds, for attributes about to be sent to the kernel."""
        unsettled = self.invalidator.pending(ino) or ino in self.entries.guarded
        return 0.0 if unsettled or self.moves.lull.users else self.files.trust_left_s(ino)

    def entry_attr_s(self, ino: int, *, overwrites: bool = False) -> float:
        """Like `attr_s`, for a reply that an invalidation can overtake (`may_cache_reply`)."""
        may_cache = self.inodes.may_cache_reply(ino, overwrites=overwrites)
        return self.attr_s(ino) if may_cache and ino not in self.aliases.unconfirmed else 0.0

    def visible(self, attr: Attr, parent: int = 0) -> Attr:
        """Return the attributes to send to the kernel, with an entry of `parent` if that is set."""
        attr = self.page_writes.shown(attr)
        return attr if self.overlay is None else self.overlay.shown(attr, parent)

    def is_rough(self, attr: Attr) -> bool:
        """Return whether a reply has a new estimate of `st_blocks`, which stat(2) must not get."""
        return self.page_writes.reads.take_news(attr.ino) and self.page_writes.is_estimate(attr)

    def knows_size(self, ino: int) -> bool:
        """Return whether the kernel has certainly seen the size of a file's current lease."""
        lease = self.files.lease_epoch(ino)
        return self.inodes.writes_back or (
            lease is not None and self.inodes.sized.get(ino) == lease
        )

    async def force_size(self, attr: Attr) -> None:
        """Make the kernel learn that a file has grown, whether or not it accepts a reply.

        The kernel discards attributes that it requested before an invalidation or before it
        accepted other attributes, and a read(2) would then stop at the old end of file. During a
        lease the size changes only through the kernel, so once for each lease is enough.
        """
        if not self.knows_size(attr.ino):
            await self.raise_size(attr)

    async def raise_size(self, attr: Attr) -> int:
        """Raise the kernel's size of a file to the current one, and return that."""
        ino = attr.ino
        leased = self.files.try_getattr(ino)
        attr, lease = (attr, None) if leased is None else (leased, self.files.lease_epoch(ino))
        await self.invalidator.before_size(ino, attr.size)
        latest = self.files.try_getattr(ino) or attr  # it may have been truncated meanwhile
        size = min(attr.size, latest.size)
        await self.invalidator.extend(ino, size)
        if lease is not None and self.inodes.is_cached(ino):
            self.inodes.sized[ino] = lease
        return size

    def entry_s(
        self,
        parent: int,
        name: bytes,
        ino: int,
        *,
        raced: int | None = None,
        is_directory: bool = False,
    ) -> float:
        """Return a directory entry's cache timeout in seconds; `ino` is 0 for a negative entry.

        `raced` is the thread that applies the reply, if it may do so without the directory lock.
        """
        left_s = self.attr_s(parent) if self.files.said(parent, name) == ino else 0.0
        return self.entries.grant_timeout(
            parent, name, left_s, raced=raced, is_directory=is_directory
        )

    def entry(
        self,
        attr: Attr,
        parent: int,
        name: bytes,
        *,
        thread: int | None = None,
        overwrites: bool = False,
    ) -> bytes:
        """Encode a directory entry reply and increment the inode's lookup count.

        `thread` is the sender of a LOOKUP, which may be revalidating a cached entry. `overwrites`
        marks a LINK, or a CREATE that may have found an existing file.
        """
        ino = attr.ino
        if ino == self.root:  # `..` of a directory that the kernel found by its file handle
            return message.root_entry(self.visible(attr), renumber=self.renumber)
        raced = thread if thread is not None and self.inodes.is_cached(ino) else None
        attr_s = self.entry_attr_s(ino, overwrites=overwrites and self.inodes.is_cached(ino))
        self.record_entry(attr, parent, name)
        return message.entry(
            self.visible(attr, parent),
            self.entry_s(parent, name, ino, raced=raced, is_directory=stat.S_ISDIR(attr.mode)),
            0.0 if ino in self.aliases.unconfirmed else attr_s,
            renumber=self.renumber,
        )

    def record_entry(self, attr: Attr, parent: int, name: bytes) -> None:
        """Record that a reply passes a directory entry and its inode to the kernel."""
        self.journals.named(attr.ino, parent, name)
        ino = attr.ino
        is_new_file = stat.S_ISREG(attr.mode) and not self.inodes.is_cached(ino)
        if is_new_file and (lease := self.files.lease_epoch(ino)) is not None:
            self.inodes.sized[ino] = lease
        self.inodes.looked_up(ino)
        self.inodes.named(ino, parent, name)
        self.inodes.reported(attr)
        self.aliases.given(attr, parent, name)

    def sized_reply(self, attr: Attr, reply: Callable[[], bytes]) -> HandlerResult:
        """Delay a FUSE reply with a file size until the kernel drops its stale end-of-file page.

        That page is padded with zeroes.
        """
        if self.invalidator.padding_hides(attr.ino, attr.size):
            return self._deferred_reply(attr, reply)
        return reply()

    async def _deferred_reply(self, attr: Attr, reply: Callable[[], bytes]) -> bytes:
        await self.invalidator.before_size(attr.ino, attr.size)
        return reply()

    def attributes(self, attr: Attr, *, set_here: bool = False) -> bytes:
        """Encode a FUSE reply with an inode's attributes.

        `set_here` marks a reply to SETATTR.
        """
        self.inodes.reported(attr, set_here=set_here)
        attr_s = 0.0 if self.moves.is_due(attr) or self.is_rough(attr) else self.attr_s(attr.ino)
        return message.attributes(self.visible(attr), attr_s, renumber=self.renumber)


class Handlers:
    """Base class for a group of FUSE handlers, with shortcuts to the shared state."""

    def __init__(self, replies: Replies) -> None:
        self.replies = replies
        self.files = replies.files
        self.inodes = replies.inodes
        self.invalidator = replies.invalidator
        self.entries = replies.entries
        self.prefetcher = replies.prefetcher
        self.replaced = replies.replaced
        self.aliases = replies.aliases
        self.permissions = replies.permissions
        self.caller, self.creator = self.permissions.caller, self.permissions.creator
        self.attr_s, self.attributes = replies.attr_s, replies.attributes
        self.entry, self.sized_reply = replies.entry, replies.sized_reply


async def done(operation: Awaitable[Any]) -> bytes:
    """Await an operation and return an empty success reply."""
    await operation
    return DONE
