"""Caches directory entries in S3 key order between the pages of a listing.

Directories are ordered by name hash, but S3 lists by name. A *window* holds the sorted names that
follow some point. For a large directory it is one page of the shard's name index. Without an index,
a full scan produces a window of up to `WINDOW_NAMES` names. Memory is bounded for any directory
size, and a million objects then take four scans instead of a thousand.

A window is valid while its directory is unchanged. A continued listing (`continued`) may use it for
`STALE_S` despite changes. A client that pages through a changing directory thus gets every name
that existed throughout exactly once, without a new scan for each page.
"""

from __future__ import annotations

import errno
import heapq
import math
import stat
from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator

import trio

from cfs.core.errors import suppress_errno
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.sorted_names import sorted_page
from cfs.fs.gateway.s3.objects import keys
from cfs.net.caches import cache_limit
from cfs.net.keyed_locks import KeyedLocks

WINDOW_NAMES = 1 << 18
KEPT_NAMES = cache_limit(1 << 20)
"""Maximum number of cached names in all directories: about 110 MB at 30 bytes each."""
OVERHEAD_NAMES = 8
"""The memory of a cached directory itself, counted in names, so that empty ones are evicted too."""
SMALL_NAMES = 4096
"""Directories up to this many entries are cheap enough to rescan after any change."""
INDEXED_NAMES = 2048
"""Directories with more entries than this are listed from a name index."""
STALE_S = 60.0
INDEXED_S = 1.0
"""How long a page of an index is reused: fsck repairs an index without changing its directory."""
_UNKNOWN = -1


class Window:
    """A sorted range of a directory's names. Subdirectory names end with `/`."""

    __slots__ = ("expires_at", "first", "inos", "names", "read_at", "version", "whole")

    def __init__(
        self,
        first: bytes,
        entries: list[tuple[bytes, int]],
        version: int,
        *,
        whole: bool,
        lifetime_s: float = math.inf,
    ) -> None:
        self.first = first
        self.names = [name for name, _ in entries]
        self.inos = array("Q", [ino for _, ino in entries])
        """The inode number of each name in a cached, sorted directory listing, when it was read."""
        self.version = version
        self.whole = whole
        """Whether this cached part of a sorted directory listing reaches the directory's end."""
        self.read_at = trio.current_time()
        self.expires_at = self.read_at + lifetime_s

    @property
    def weight(self) -> int:
        """The share of `KEPT_NAMES` that this part of a listing takes."""
        return len(self.names) + OVERHEAD_NAMES

    def covers(self, first: bytes) -> bool:
        """Return whether this cached part of a sorted directory listing covers a start name."""
        return first >= self.first and (self.whole or first <= self.names[-1])


class Order:
    """A cache of sorted name ranges for recently listed directories."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._windows: OrderedDict[int, Window] = OrderedDict()
        self._weight = 0
        self._reading = KeyedLocks()

    async def names(
        self, ino: int, first: bytes, *, continued: bool, quoted: bool = False
    ) -> tuple[Window, int, bool]:
        """Return a directory's names in S3 key order, for a listing that starts at `first`.

        The index of `first`, and whether the names are current, are returned with them.

        Subdirectory names end with `/`, which determines their order. `quoted` means that the
        directory is the `keys` or `versions` of a hidden area.
        """
        attr = await self._files.getattr(ino)
        version = attr.data_version
        inode = self._files.client.inodes.get(ino)
        is_settled = inode is None or not inode.storing  # else a new key may be visible already
        async with self._reading.hold(ino):
            window, current = self._windows.get(ino), version if is_settled else None
            if window is None or not self._is_usable(window, current, first, continued=continued):
                window = None
                if attr.size > INDEXED_NAMES:
                    window = await self._read_index(ino, first, version, quoted=quoted)
                window = window or await self._read(ino, first, version, quoted=quoted)
                self._keep(ino, window)
        return window, bisect_left(window.names, first), window.version == version

    def _is_usable(
        self, window: Window, version: int | None, first: bytes, *, continued: bool
    ) -> bool:
        if not window.covers(first) or trio.current_time() >= window.expires_at:
            return False
        fresh = continued and trio.current_time() < window.read_at + STALE_S
        return window.version == version or (fresh and len(window.names) > SMALL_NAMES)

    async def _read_index(
        self, ino: int, first: bytes, version: int, *, quoted: bool
    ) -> Window | None:
        following = first
        while reply := await sorted_page(self._files, ino, following, quoted=quoted):
            page, following = reply
            entries = list(_quoted(page, b"", []) if quoted else _plain(page))
            if entries or not following:  # a page may hold only names that are not keys
                return Window(first, entries, version, whole=not following, lifetime_s=INDEXED_S)
        return None

    async def _read(self, ino: int, first: bytes, version: int, *, quoted: bool) -> Window:
        entries: list[tuple[bytes, int]] = []
        whole = True
        todo = [(ino, b"")]
        while todo:
            directory, pieces = todo.pop()
            with suppress_errno(*([errno.ENOENT] if pieces else [])):
                async for page in self._files.pages(directory, plain=True):
                    named = _quoted(page, pieces, todo) if quoted else _plain(page)
                    entries += [entry for entry in named if entry[0] >= first]
                    if len(entries) > 2 * WINDOW_NAMES:
                        entries = heapq.nsmallest(WINDOW_NAMES, entries)
                        whole = False
            if pieces:
                version = _UNKNOWN  # a directory's version does not cover its subdirectories
        entries.sort()
        if len(entries) > WINDOW_NAMES:
            del entries[WINDOW_NAMES:]
            whole = False
        return Window(first, entries, version, whole=whole)

    def _keep(self, ino: int, window: Window) -> None:
        old = self._windows.pop(ino, None)
        self._weight += window.weight - (old.weight if old is not None else 0)
        self._windows[ino] = window
        while self._weight > KEPT_NAMES:
            _, oldest = self._windows.popitem(last=False)
            self._weight -= oldest.weight


def _plain(page: list[Listed]) -> Iterator[tuple[bytes, int]]:
    """Yield an ordinary directory's files and subdirectories as S3 key components."""
    for entry in page:
        if keys.is_reserved(entry.name):
            continue
        if stat.S_ISDIR(entry.kind):
            yield keys.part_of(entry.name) + b"/", entry.ino
        elif stat.S_ISREG(entry.kind):
            yield keys.part_of(entry.name), entry.ino


def _quoted(
    page: list[Listed], pieces: bytes, todo: list[tuple[int, bytes]]
) -> Iterator[tuple[bytes, int]]:
    """Yield the S3 keys encoded in the file names of a hidden gateway directory.

    Long keys continue in subdirectories.

    These continuation directories are added to `todo`.
    """
    for entry in page:
        if entry.name.startswith(keys.END):
            yield keys.decode_hidden([keys.MORE + pieces, entry.name]), entry.ino
        elif entry.name.startswith(keys.MORE) and stat.S_ISDIR(entry.kind):
            todo.append((entry.ino, pieces + entry.name[1:]))
