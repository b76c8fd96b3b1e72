"""FUSE handlers for directory listings.

A directory that is fully cached under a lease is listed from the cache, without a task. Attributes
are needed only for READDIRPLUS. `.` and `..`, which are not stored, come first. Cookies come from
`Files`, so a listing resumes at the right position despite concurrent changes.

Like pages, a listing stays cached in the kernel (CACHE_DIR) for the duration of one lease. A
listing read without a lease is tainted, and is invalidated before the directory's attributes are
next returned.
"""

from __future__ import annotations

import errno
import stat
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import attrgetter

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import reported
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.flags import Fopen
from cfs.fs.gateway.fuse.kernel.message import DIRENT_SIZE, ENTRY_SIZE, NO_ENTRY, Request
from cfs.fs.gateway.fuse.kernel.replies import DONE, HandlerResult, Handlers, Replies, done

COOKIE_START, COOKIE_SELF, COOKIE_PARENT = 0, 1, 2
"""Readdir cookies for the start, after `.` and after `..`. Real entries have larger ones."""
ENTRY_PLUS_MIN = ENTRY_SIZE + DIRENT_SIZE + 8
"""The minimum size of a READDIRPLUS entry, in bytes."""
_KEEP_CACHE, _CACHE_DIR = int(Fopen.KEEP_CACHE), int(Fopen.CACHE_DIR)
_COOKIE = attrgetter("cookie")


class _Listing:
    """Entries that a directory handle has fetched but not yet returned to the kernel."""

    __slots__ = ("entries", "index", "ino", "plain")

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.entries: list[Listed] = []
        self.index = 0
        self.plain = False
        """The buffered directory entries may lack attributes."""

    def refill(self, entries: list[Listed], *, plain: bool = False) -> bool:
        """Replace the buffer with newly fetched directory entries.

        Return False if there are none.
        """
        self.entries = entries
        self.index = 0
        self.plain = plain
        return bool(entries)

    def seek(self, cookie: int, *, plus: bool) -> bool:
        """Seek past a readdir cookie in buffered directory entries; return whether more follow.

        With `plus`, they must also have attributes.
        """
        entries = self.entries
        if not cookie or not entries or (plus and self.plain):
            return False
        if not self.index or entries[self.index - 1].cookie != cookie:
            index = bisect_right(entries, cookie, key=_COOKIE)
            if not index or entries[index - 1].cookie != cookie:
                return False
            self.index = index
        return self.index < len(entries)


class _Page:
    """A READDIR or READDIRPLUS reply under construction."""

    __slots__ = ("free_bytes", "parts", "plus", "renumber", "shown")

    def __init__(self, size: int, *, plus: bool, renumber: bool) -> None:
        self.shown: Callable[[bytes], bytes] | None = None
        self.renumber = renumber
        self.parts: list[bytes] = []
        self.free_bytes = size
        self.plus = plus

    def fits(self, name: bytes) -> bool:
        """Reserve space for a directory entry; return False if the FUSE reply is full."""
        if self.shown is not None:
            name = self.shown(name)
        size = (DIRENT_SIZE + len(name) + 7) & ~7
        if self.plus:
            size += ENTRY_SIZE
        if size > self.free_bytes:
            return False
        self.free_bytes -= size
        return True

    def add(self, ino: int, cookie: int, kind: int, name: bytes, entry: bytes = NO_ENTRY) -> None:
        """Append a directory entry to a readdir reply in which its space is reserved."""
        if self.shown is not None:
            name = self.shown(name)
        if self.plus:
            self.parts.append(entry)
        self.parts.append(message.dirent(reported(ino, renumber=self.renumber), cookie, kind, name))

    def encode(self) -> bytes:
        """Return the encoded body of a FUSE READDIR or READDIRPLUS reply."""
        return b"".join(self.parts)


class Directories(Handlers):
    """FUSE handlers that open, list and close directories."""

    def __init__(self, replies: Replies) -> None:
        super().__init__(replies)
        self.listings: dict[int, _Listing] = {}

    def _listing_of(self, handle: int) -> _Listing:
        try:
            return self.listings[handle]
        except KeyError:
            raise FsError(errno.EBADF) from None

    def opendir(self, request: Request) -> HandlerResult:
        """Handle the FUSE OPENDIR request."""
        ino = request.node
        caller = self.caller(request)
        handle = self.files.try_opendir(ino, caller=caller)
        return self._opendir(ino, caller) if handle is None else self._opened_directory(ino, handle)

    async def _opendir(self, ino: int, caller: Caller | None) -> bytes:
        return self._opened_directory(ino, await self.files.opendir(ino, caller=caller))

    def _opened_directory(self, ino: int, handle: int) -> bytes:
        self.listings[handle] = _Listing(ino)
        lease = self.files.lease_epoch(ino)
        reply_flags = 0
        if self.inodes.may_keep(ino, lease):
            reply_flags = _KEEP_CACHE
        if lease is not None and not self.invalidator.pending(ino):
            reply_flags |= _CACHE_DIR
        return message.OPEN_OUT.pack(handle, reply_flags, 0)

    def restore_handle(self, handle: int, ino: int) -> None:
        """Register a directory handle inherited from the previous mount daemon."""
        self.listings[handle] = _Listing(ino)

    def releasedir(self, request: Request) -> HandlerResult:
        """Handle the FUSE RELEASEDIR request."""
        handle = request.fields[0]
        self.listings.pop(handle, None)
        self.files.try_releasedir(handle)
        return DONE

    def fsyncdir(self, request: Request) -> HandlerResult:
        """Handle the FUSE FSYNCDIR request."""
        return done(self.files.fsyncdir(request.fields[0]))

    def readdir(self, request: Request) -> HandlerResult:
        """Handle the FUSE READDIR request: entries without attributes."""
        handle, cookie, size, *_ = request.fields
        listing = self._listing_of(handle)
        names = self.files.try_names(listing.ino)
        page = self._page(listing.ino, size, plus=False)
        if names is None:
            return self._list(handle, cookie, page)
        if cookie < COOKIE_PARENT:
            directory = self.files.try_getattr(listing.ino)
            if directory is None:
                return self._list(handle, cookie, page)
            if not self._add_dots(page, cookie, listing.ino, directory.parent):
                return page.encode()
        self._add_names(page, names, cookie if cookie > COOKIE_PARENT else 0)
        return page.encode()

    def readdirplus(self, request: Request) -> HandlerResult:
        """Handle FUSE READDIRPLUS: entries with attributes, each counted as a LOOKUP."""
        handle, cookie, size, *_ = request.fields
        listing = self._listing_of(handle)
        page = self._page(listing.ino, size, plus=True)
        directory = self.files.try_getattr(listing.ino)
        if directory is None:
            return self._list(handle, cookie, page)
        start = cookie if cookie > COOKIE_PARENT else 0
        cached = self.files.try_readdir(handle, start, page.free_bytes // ENTRY_PLUS_MIN)
        if cached is None and not listing.seek(start, plus=True):
            return self._list(handle, cookie, page)
        if cookie < COOKIE_PARENT and not self._add_dots(
            page, cookie, listing.ino, directory.parent
        ):
            return page.encode()
        if cached is not None:
            self._add_cached(page, listing.ino, cached)
        elif self._add_buffered(page, listing) and not page.parts:
            return self._list(handle, cookie, page)  # every buffered entry has been removed
        return page.encode()

    def _page(self, parent: int, size: int, *, plus: bool) -> _Page:
        page = _Page(size, plus=plus, renumber=self.replies.renumber)
        if self.replies.shown is not None:
            page.shown = partial(self._shown, self.replies.shown, parent)
        return page

    def _shown(self, translate: Callable[[bytes], bytes], parent: int, name: bytes) -> bytes:
        """Translate a name, unless another entry is known to have the result as its name."""
        shown = translate(name)
        return name if shown != name and self.files.said(parent, shown) else shown

    async def _list(self, handle: int, cookie: int, page: _Page) -> bytes:
        """Fill a readdir reply with entries that must be fetched from the metadata shard."""
        listing = self._listing_of(handle)
        if cookie < COOKIE_PARENT:
            directory = await self.files.getattr(listing.ino)
            if not self._add_dots(page, cookie, listing.ino, directory.parent):
                return page.encode()
        start, plain = cookie if cookie > COOKIE_PARENT else 0, not page.plus
        buffered = listing.seek(start, plus=page.plus)
        while buffered or listing.refill(
            await self.files.readdir(handle, start, plain=plain, prompt=not plain), plain=plain
        ):
            buffered = False
            if not self._add_buffered(page, listing) or page.parts:
                break
            start = listing.entries[-1].cookie
        if self.files.lease_epoch(listing.ino) is None:
            self.inodes.tainted.add(listing.ino)
        return page.encode()

    def _add_dots(self, page: _Page, cookie: int, ino: int, parent: int) -> bool:
        """Add `.` and `..` to a FUSE reply; return False if it is full.

        The mount's root is its own parent.
        """
        if ino == self.replies.root:
            parent = ino
        if cookie == COOKIE_START:
            if not page.fits(b"."):
                return False
            page.add(ino, COOKIE_SELF, stat.S_IFDIR, b".")
        if not page.fits(b".."):
            return False
        page.add(parent or ino, COOKIE_PARENT, stat.S_IFDIR, b"..")
        return True

    @staticmethod
    def _add_names(page: _Page, names: list[CachedEntry], cookie: int) -> None:
        first = bisect_right(names, cookie, key=_COOKIE) if cookie else 0
        for index in range(first, len(names)):
            name = names[index]
            if not page.fits(name.name):
                return
            page.add(name.ino, name.cookie, name.kind, name.name)

    def _may_instantiate(self, attr: Attr, parent: int, name: bytes) -> bool:
        """Return whether READDIRPLUS may return an inode; otherwise its LOOKUP has to wait."""
        return not (
            self.invalidator.padding_hides(attr.ino, attr.size)
            or self.aliases.has_moved(attr.ino, parent, name)
            or (self.replies.shown is not None and self.replies.shown(name) != name)
        )

    def _add_cached(self, page: _Page, parent: int, cached: list[Listed]) -> None:
        """Add directory entries from the client's cache to a READDIRPLUS reply."""
        left_s = self.attr_s(parent)
        for listed in cached:
            ino, name, attr = listed.ino, listed.name, listed.attr
            if attr is None or not page.fits(name):
                return
            entry = NO_ENTRY
            if self._may_instantiate(attr, parent, name):
                self.replies.record_entry(attr, parent, name)
                name_s = self.entries.grant_timeout(parent, name, left_s, raced=None)
                attr = self.replies.visible(attr, parent)
                attr_s = self.replies.entry_attr_s(ino)
                entry = message.entry(attr, name_s, attr_s, renumber=page.renumber)
            page.add(ino, listed.cookie, listed.kind, name, entry)

    def _add_buffered(self, page: _Page, listing: _Listing) -> bool:
        """Add a handle's buffered directory entries to a FUSE reply; return False if it is full."""
        entries = listing.entries
        while listing.index < len(entries):
            listed = entries[listing.index]
            attr = self.files.fresh(listed)
            if attr is not None or listed.is_delayed or (listing.plain and not page.plus):
                if not page.fits(listed.name):
                    return False
                entry = NO_ENTRY
                if page.plus and attr and self._may_instantiate(attr, listing.ino, listed.name):
                    entry = self.entry(attr, listing.ino, listed.name)
                page.add(listed.ino, listed.cookie, listed.kind, listed.name, entry)
            listing.index += 1
        return True
