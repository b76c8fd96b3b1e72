"""State shared by the FUSE handlers, and the rules for the kernel's cache timeouts.

A handler takes a request and returns the reply body, None if no reply is expected, or a coroutine
if it must wait. Only a coroutine gets a task. A handler must copy any request data that it needs
before returning, because the next request reuses the buffer. Errors are raised.

The kernel caches attributes for the guaranteed remainder of the lease, and not at all during an
invalidation (`invalidate`). It caches positive and negative directory entries briefly, while their
directory is leased (`entries`).
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import trio

from cfs.core.api.meta import Attr
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.callers import Callers
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.aliases import Aliases
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.journals import SqliteJournals
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.prefetch import RegionPrefetcher
from cfs.fs.gateway.fuse.kernel.reopening import Reopening
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.permissions import Permissions

PendingReply = Coroutine[Any, Any, bytes]
HandlerResult = bytes | PendingReply | None
Handler = Callable[[Request], HandlerResult]

REPLY_APPLIED_S = 0.5
"""The time within which the kernel is assumed to apply a FUSE reply, even under load."""
UNLEASED_MAX = 1024
"""Maximum number of inodes whose last uncacheable attribute reply is tracked."""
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
        self.reopening = Reopening()
        self.journals = SqliteJournals(files)
        self.aliases = Aliases()
        self._unleased: dict[int, float] = {}
        """When each inode's attributes were last sent to the kernel as uncacheable."""
        self.root = 0
        """The root inode of a subdirectory mount; 0 if the whole file system is mounted."""

    def attr_s(self, ino: int) -> float:
        """Return the cache timeout, in seconds, for attributes about to be sent to the kernel."""
        left_s = 0.0 if self.invalidator.pending(ino) else self.files.trust_left_s(ino)
        if not left_s:
            self._unleased.pop(ino, None)
            self._unleased[ino] = trio.current_time()
            if len(self._unleased) > UNLEASED_MAX:
                del self._unleased[next(iter(self._unleased))]
        return left_s

    def overtaken(self, ino: int, since: float) -> bool:
        """Return whether another FUSE reply may have updated an inode's attributes since a time."""
        return self._unleased.get(ino, -math.inf) > since - REPLY_APPLIED_S

    def entry_s(self, parent: int, name: bytes, ino: int, *, raced: int | None = None) -> float:
        """Return a directory entry's cache timeout in seconds; `ino` is 0 for a negative entry.

        `raced` is the thread that applies the reply, if it may do so without the directory lock.
        """
        left_s = self.attr_s(parent) if self.files.said(parent, name) == ino else 0.0
        return self.entries.grant_timeout(parent, name, left_s, raced=raced)

    def entry(self, attr: Attr, parent: int, name: bytes, *, thread: int | None = None) -> bytes:
        """Encode a directory entry reply and increment the inode's lookup count.

        `thread` is the sender of a LOOKUP, which may be revalidating a cached entry.
        """
        ino = attr.ino
        raced = thread if thread is not None and self.inodes.is_cached(ino) else None
        self.record_entry(attr, parent, name)
        return message.entry(attr, self.entry_s(parent, name, ino, raced=raced), self.attr_s(ino))

    def record_entry(self, attr: Attr, parent: int, name: bytes) -> None:
        """Record that a reply passes a directory entry and its inode to the kernel."""
        self.journals.named(attr.ino, parent, name)
        self.inodes.looked_up(attr.ino)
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
        return message.attributes(attr, self.attr_s(attr.ino))


class Handlers:
    """Base class for a group of FUSE handlers, with shortcuts to the shared state."""

    def __init__(self, replies: Replies) -> None:
        self.replies = replies
        self.files = replies.files
        self.inodes = replies.inodes
        self.invalidator = replies.invalidator
        self.entries = replies.entries
        self.prefetcher = replies.prefetcher
        self.reopening = replies.reopening
        self.aliases = replies.aliases
        self.permissions = replies.permissions
        self.caller, self.creator = self.permissions.caller, self.permissions.creator
        self.attr_s, self.attributes = replies.attr_s, replies.attributes
        self.entry, self.sized_reply = replies.entry, replies.sized_reply


async def done(operation: Awaitable[Any]) -> bytes:
    """Await an operation and return an empty success reply."""
    await operation
    return DONE
