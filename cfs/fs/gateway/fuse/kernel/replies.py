"""What the handlers build their answers from, and the rules of what the kernel may cache.

A handler is called with a request and gives an answer's bytes, or None where none is wanted, or,
when something has to be waited for, a coroutine that gives the bytes later: only then is there a
task. It takes from the request what it needs before it returns, since the next one is read into
the same buffer. Errors are raised.

Attributes live in the kernel for as long as the lease is sure to last, and not at all while an
invalidation is on its way (`invalidate`). Names, present and absent, live there for a short time
while the lease on their directory lasts (`entries`).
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
from cfs.fs.gateway.fuse.kernel.around import Around
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.reopening import Reopening
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.permissions import Permissions

Later = Coroutine[Any, Any, bytes]
Answer = bytes | Later | None
Handler = Callable[[Request], Answer]

TAKEN_IN_S = 0.5
"""Within this time callers on a busy machine have taken in what they were answered."""
UNLEASED_MAX = 1024
"""Inodes of which it is remembered when their attributes were given."""
DONE = b""
"""The body of an answer that says only that it was done."""


class Replies:
    """What all handlers of a mount share."""

    def __init__(
        self, files: Files, inodes: Inodes, invalidator: Invalidator, entries: Entries
    ) -> None:
        self.files = files
        self.inodes = inodes
        self.invalidator = invalidator
        self.entries = entries
        self.around = Around(files, invalidator)
        self.permissions = Permissions(files, inodes, Callers())
        self.reopening = Reopening()
        self._unleased: dict[int, float] = {}
        """When attributes that do not live in the kernel were last given, by inode."""
        self.root = 0
        """The root's inode, when the mount shows only what is below it."""

    def attr_s(self, ino: int) -> float:
        """Give the lifetime of attributes that the kernel is about to be given, seconds."""
        left_s = 0.0 if self.invalidator.pending(ino) else self.files.trust_left_s(ino)
        if not left_s:
            self._unleased.pop(ino, None)
            self._unleased[ino] = trio.current_time()
            if len(self._unleased) > UNLEASED_MAX:
                del self._unleased[next(iter(self._unleased))]
        return left_s

    def overtaken(self, ino: int, since: float) -> bool:
        """Tell whether a caller may have taken other attributes in since then."""
        return self._unleased.get(ino, -math.inf) > since - TAKEN_IN_S

    def entry_s(self, parent: int, name: bytes, ino: int, *, raced: int | None = None) -> float:
        """Give the lifetime of a name in the kernel, seconds; `ino` 0: absent.

        `raced`: the thread that takes the answer in, where it may do so without the lock.
        """
        left_s = self.attr_s(parent) if self.files.said(parent, name) == ino else 0.0
        return self.entries.give(parent, name, left_s, raced=raced)

    def entry(self, attr: Attr, parent: int, name: bytes, *, asker: int | None = None) -> bytes:
        """Encode an entry, and count it: the kernel will forget it as often as it is given.

        `asker`: the thread whose LOOKUP this answers, which may refresh a name the kernel has.
        """
        ino = attr.ino
        raced = asker if asker is not None and self.inodes.known(ino) else None
        self.inodes.looked_up(ino)
        self.inodes.shown(attr)
        return message.entry(attr, self.entry_s(parent, name, ino, raced=raced), self.attr_s(ino))

    def told(self, attr: Attr, answer: Callable[[], bytes]) -> Answer:
        """Give an answer that tells a file's size, once the kernel may hear of it."""
        if self.invalidator.hides(attr.ino, attr.size):
            return self._told(attr, answer)
        return answer()

    async def _told(self, attr: Attr, answer: Callable[[], bytes]) -> bytes:
        await self.invalidator.grown(attr.ino, attr.size)
        return answer()

    def attributes(self, attr: Attr, *, set_here: bool = False) -> bytes:
        """Encode attributes; `set_here`: they answer a SETATTR."""
        self.inodes.shown(attr, set_here=set_here)
        return message.attributes(attr, self.attr_s(attr.ino))


class Handlers:
    """Handlers of one kind, with what they share at hand."""

    def __init__(self, replies: Replies) -> None:
        self.replies = replies
        self.files = replies.files
        self.inodes = replies.inodes
        self.invalidator = replies.invalidator
        self.entries = replies.entries
        self.around = replies.around
        self.reopening = replies.reopening
        self.permissions = replies.permissions
        self.caller, self.maker = self.permissions.caller, self.permissions.maker
        self.attr_s, self.attributes = replies.attr_s, replies.attributes
        self.entry, self.told = replies.entry, replies.told


async def done(doing: Awaitable[Any]) -> bytes:
    """Answer that something is done, once it is."""
    await doing
    return DONE
