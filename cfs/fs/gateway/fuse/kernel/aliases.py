"""Evicts the kernel's old entry for a directory that another client moved to a new parent.

The kernel keeps at most one entry (an *alias*) for a directory. When a LOOKUP finds the directory
under another parent, the kernel moves that entry, but only if neither the old parent nor the
mount's rename lock is held (`__d_unalias` in fs/dcache.c). Otherwise the call fails with ESTALE,
and its retry usually does too. Such a LOOKUP therefore invalidates the old entry, and waits until
the kernel has forgotten the inode.

The wait is limited for two reasons. The invalidation needs the old parent's lock, which the caller
may hold until its retry. And an open or working directory is not forgotten at all.

The kernel's lock is not fair, so the retry can take it again before the invalidation runs. The
caller's next LOOKUP, which walks the path without that lock, therefore waits too.
"""

from __future__ import annotations

import contextlib
import stat
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

import trio

from cfs.core.api.meta import Attr
from cfs.core.meta.entries import DOTS
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.gateway.fuse.kernel.entries import THREADS, Name

WAIT_S = 0.5
"""How long one LOOKUP waits for the kernel to forget a moved directory."""
WAITS_MAX = 4
"""The number of LOOKUPs that wait: a call and its retry may each revalidate, then look up."""
RETRY_WAIT_S = 0.1
"""How long a retry waits for the invalidation that its first attempt has blocked."""
RETRIES_MAX = 1024
"""The most threads whose retry is expected; a thread may exit without one."""


@dataclass(slots=True)
class _Eviction:
    """The progress of evicting one moved directory."""

    forgotten: trio.Event
    waits: int = 0


class Aliases:
    """Tracks the name under which the kernel caches each live directory."""

    def __init__(self) -> None:
        self.invalidate: Callable[[int, bytes], None] = lambda _parent, _name: None
        """Drops a cached directory entry; may block on the parent's lock."""
        self.in_use: set[int] = set()
        """The working directories and their ancestors, which the kernel will not forget."""
        self.relocating: Counter[int] = Counter()
        """The directories that `moved_directories` is looking up, which are in use too."""
        self.unconfirmed: set[int] = set()
        """The directories whose entry the kernel may have refused to move to the recorded name."""
        self._names: dict[int, Name] = {}
        self._inodes: dict[Name, int] = {}
        self._evictions: dict[int, _Eviction] = {}
        self._retries: dict[int, _Eviction] = {}
        self._limiter = trio.CapacityLimiter(THREADS)

    def given(self, attr: Attr, parent: int, name: bytes) -> None:
        """Record a directory entry that is returned to the kernel."""
        if stat.S_ISDIR(attr.mode) and attr.ino < SNAPSHOT_BIT and name not in DOTS:
            if (known := self._names.get(attr.ino)) is not None and known[0] != parent:
                self.unconfirmed.add(attr.ino)
            self._place(attr.ino, (parent, name))

    def confirm(self, ino: int, name: Name) -> bool:
        """Record that a lookup of a name has succeeded; return whether it found this directory."""
        found = self._inodes.get(name) == ino
        if found:
            self.unconfirmed.discard(ino)
        return found

    def renamed(self, old: Name, new: Name, *, exchange: bool = False) -> None:
        """Record a rename through this mount, for which the kernel moves its entries itself."""
        source, target = self._inodes.get(old), self._inodes.get(new)
        if source is not None:
            self._place(source, new)
        if exchange and target is not None:
            self._place(target, old)

    def forgotten(self, ino: int) -> None:
        """Record that the kernel no longer caches an inode."""
        self._remove(ino)
        self.unconfirmed.discard(ino)
        if eviction := self._evictions.pop(ino, None):
            eviction.forgotten.set()

    def name_of(self, ino: int) -> Name | None:
        """Return the name under which the kernel caches a directory, if it is known."""
        return self._names.get(ino)

    def inode_at(self, name: Name) -> int | None:
        """Return the directory that the kernel caches under a name, if it is known."""
        return self._inodes.get(name)

    def has_moved(self, ino: int, parent: int, name: bytes) -> bool:
        """Return whether the kernel may cache this inode as a directory under another parent."""
        known = self._names.get(ino)
        if known is None or name in DOTS or ino in self.in_use or ino in self.relocating:
            return False
        return known[0] != parent or ino in self._evictions

    async def evict(self, ino: int, parent: int, thread: int) -> None:
        """Try to make the kernel forget a directory that is now in `parent`."""
        old = self._names[ino]
        eviction = self._evictions.setdefault(ino, _Eviction(trio.Event()))
        eviction.waits = 1 if old[0] != parent else eviction.waits + 1
        with trio.move_on_after(WAIT_S):
            if old[0] != parent and self._inodes.get(old) == ino:
                with contextlib.suppress(FileNotFoundError):
                    await trio.to_thread.run_sync(
                        self.invalidate, *old, limiter=self._limiter, abandon_on_cancel=True
                    )
            await eviction.forgotten.wait()
        if eviction.waits >= WAITS_MAX:
            self._evictions.pop(ino, None)
        elif not eviction.forgotten.is_set():
            self._retries[thread] = eviction
            if len(self._retries) > RETRIES_MAX:
                del self._retries[next(iter(self._retries))]

    def expects_retry(self, thread: int) -> bool:
        """Return whether a thread's last LOOKUP left an eviction unfinished."""
        return thread in self._retries

    async def before_retry(self, thread: int) -> None:
        """Wait briefly for the eviction that a thread's last LOOKUP left unfinished, if any."""
        if eviction := self._retries.pop(thread, None):
            with trio.move_on_after(RETRY_WAIT_S):
                await eviction.forgotten.wait()

    def _place(self, ino: int, name: Name) -> None:
        self._remove(ino)
        self._names[ino], self._inodes[name] = name, ino

    def _remove(self, ino: int) -> None:
        name = self._names.pop(ino, None)
        if name is not None and self._inodes.get(name) == ino:
            del self._inodes[name]
