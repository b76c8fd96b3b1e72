"""Names of directories in the order of keys, kept between the pages of a listing.

A directory has its entries by a hash of their names, S3 wants them by name. So one look at all
gives a *window*: the `WINDOW_NAMES` names that come first after some point, sorted. Memory is
bounded however large the directory is, and a million objects take four looks, not a thousand.

A window counts as long as the directory has changed in nothing. One that goes on (`going_on`)
counts for `STALE_S` whatever changes: who pages through a directory that others write to gets
every name that was there all the time, once, and does not wait for a new look at every page.
"""

from __future__ import annotations

import errno
import heapq
import stat
from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator

import trio

from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.routes import unless

WINDOW_NAMES = 1 << 18
KEPT_NAMES = 1 << 20
"""Of all windows together: some 110 MB with names of 30 bytes."""
SMALL_NAMES = 4096
"""A directory with no more entries is looked at again at little cost."""
STALE_S = 60.0
_UNKNOWN = -1


class Window:
    """The names of a directory from a point on; directories end with `/`."""

    __slots__ = ("first", "inos", "names", "read_at", "version", "whole")

    def __init__(
        self, first: bytes, found: list[tuple[bytes, int]], version: int, *, whole: bool
    ) -> None:
        self.first = first
        self.names = [name for name, _ in found]
        self.inos = array("Q", [ino for _, ino in found])
        """What each led to when it was read."""
        self.version = version
        self.whole = whole
        """No name follows the last one."""
        self.read_at = trio.current_time()

    def covers(self, first: bytes) -> bool:
        """Tell whether the names from a point on are here: one at least, or all."""
        return first >= self.first and (self.whole or first <= self.names[-1])


class Order:
    """Windows of the directories that were listed last."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._windows: OrderedDict[int, Window] = OrderedDict()
        self._count = 0
        self._reading: dict[int, trio.Lock] = {}

    async def names(
        self, ino: int, first: bytes, *, going_on: bool, quoted: bool = False
    ) -> tuple[Window, int, bool]:
        """Give names from `first` on, in order: a window, and where in it they begin.

        And whether nothing has changed since it was read. Each name is as it sorts: a directory's
        with `/` behind it. `quoted`: the directory is the `keys` or `versions` of a hidden area.
        """
        version = (await self._files.getattr(ino)).data_version
        lock = self._reading.setdefault(ino, trio.Lock())
        try:
            async with lock:
                window = self._windows.get(ino)
                if window is None or not self._counts(window, version, first, going_on=going_on):
                    window = await self._read(ino, first, version, quoted=quoted)
                    self._keep(ino, window)
        finally:
            if not lock.statistics().tasks_waiting:
                self._reading.pop(ino, None)
        return window, bisect_left(window.names, first), window.version == version

    def _counts(self, window: Window, version: int, first: bytes, *, going_on: bool) -> bool:
        if not window.covers(first):
            return False
        fresh = going_on and trio.current_time() < window.read_at + STALE_S
        return window.version == version or (fresh and len(window.names) > SMALL_NAMES)

    async def _read(self, ino: int, first: bytes, version: int, *, quoted: bool) -> Window:
        found: list[tuple[bytes, int]] = []
        whole = True
        todo = [(ino, b"")]
        while todo:
            directory, pieces = todo.pop()
            with unless(*([errno.ENOENT] if pieces else [])):
                async for page in self._files.pages(directory, plain=True):
                    named = _quoted(page, pieces, todo) if quoted else _plain(page)
                    found += [entry for entry in named if entry[0] >= first]
                    if len(found) > 2 * WINDOW_NAMES:
                        found = heapq.nsmallest(WINDOW_NAMES, found)
                        whole = False
            if pieces:
                version = _UNKNOWN  # that of the directory says nothing of those below it
        found.sort()
        if len(found) > WINDOW_NAMES:
            del found[WINDOW_NAMES:]
            whole = False
        return Window(first, found, version, whole=whole)

    def _keep(self, ino: int, window: Window) -> None:
        old = self._windows.pop(ino, None)
        self._count += len(window.names) - (len(old.names) if old is not None else 0)
        self._windows[ino] = window
        while self._count > KEPT_NAMES:
            _, oldest = self._windows.popitem(last=False)
            self._count -= len(oldest.names)


def _plain(page: list[Listed]) -> Iterator[tuple[bytes, int]]:
    """Yield the files and subdirectories of a visible directory, named as in keys."""
    for entry in page:
        if keys.is_ours(entry.name):
            continue
        if stat.S_ISDIR(entry.kind):
            yield keys.part_of(entry.name) + b"/", entry.ino
        elif stat.S_ISREG(entry.kind):
            yield keys.part_of(entry.name), entry.ino


def _quoted(
    page: list[Listed], pieces: bytes, todo: list[tuple[int, bytes]]
) -> Iterator[tuple[bytes, int]]:
    """Yield the keys that end in a directory of an area; add those that go on to `todo`."""
    for entry in page:
        if entry.name.startswith(keys.END):
            yield keys.key_aside([keys.MORE + pieces, entry.name]), entry.ino
        elif entry.name.startswith(keys.MORE) and stat.S_ISDIR(entry.kind):
            todo.append((entry.ino, pieces + entry.name[1:]))
