"""All that this client knows of an inode, in one place; the table of all inodes.

An inode stays in the table as long as it has pins; of the others `cache` pushes out those that were
not used for longest. What has to outlive it is kept elsewhere, within bounds: fences against late
replies (`fences`), leases on their way back (`leases`, `session`), and losses that are to be told
(`ownership`, `delegation`).
"""

from __future__ import annotations

import itertools
import math
import stat
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from cfs.core.api.meta import Attr, Lease
from cfs.core.ids import Ino, shard_of
from cfs.core.meta.name_filter import NameFilter
from cfs.core.meta.records import Range
from cfs.fs.client.buffers.turn import Turn
from cfs.fs.client.inodes.name import COOKIE, Name
from cfs.fs.client.leases.following import Following
from cfs.fs.client.shards.lane import Waiting

if TYPE_CHECKING:
    from cfs.fs.client.buffers.file import File

_WRITE = int(Lease.WRITE)
UNREAD_NS = -(1 << 63)
"""The access time of what was not read here: before every time that can be set."""

NO_PAUSE = -math.inf, 0.0
XATTR_CACHED_MAX = 4096
"""Longer values of extended attributes are asked for each time."""

Owner = tuple[bool, int]
"""Flock or not, and the kernel's number."""


class Inode:
    """What this client knows of an inode."""

    __slots__ = (
        "atime_ns", "attr", "barred", "changing", "coming", "complete", "entries", "epoch", "file",
        "folded", "following", "ino", "listing", "locks", "made", "modes", "newer", "parent",
        "pause", "pending", "pins", "recall", "row", "shard", "strides", "taking", "uses",
        "xattr_names", "xattrs",
    )  # fmt: skip

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.shard = shard_of(Ino(ino))
        self.attr: Attr | None = None
        self.atime_ns = UNREAD_NS
        """When it was last read here, if later than `attr` says."""
        self.modes = 0
        """The leases held, as the shard has them on record: see `leases`."""
        self.recall: trio.Event | None = None
        """The leader wants them back; set when the answer goes out."""
        self.epoch = 0
        """New whenever what was learnt is dropped: the same value means one continuous lease."""
        self.pins = 0
        """Reasons to keep it here: a state of its bytes, operations under way."""
        self.file: File | None = None
        """The state of its bytes while it is open, dirty, or leased for writing."""
        self.pending: Waiting | None = None
        """The last operation in line that concerns it (`queue`): `attr` is newer than any reply."""
        self.newer: Attr | None = None
        """The newest reply meanwhile: it counts when nothing is pending any more."""
        self.made = False
        """It was made here, and its shard does not know it yet."""
        self.changing = 0
        """Own changes sent and not answered that may have changed it already: see `underway`."""
        self.barred = 0
        """Operations on their way beside which none on it may be put in line."""
        self.coming: trio.Event | None = None
        """What was asked for ahead is on its way; set when it is here, or will not be."""
        self.locks: dict[Owner, Owned] | None = None
        """What programs here have locked of it, by owner: see `lock_table`."""
        self.uses = 0
        """Changes in a directory, locks on a file, since another client wanted it last."""
        self.pause = NO_PAUSE
        """Until when it is left to others, and for how long that was meant: see `pauses`."""
        self.parent = 0
        """A directory that led to it lately, if any: a hint."""
        self.entries: dict[bytes, Name] = {}
        self.complete = False
        self.folded: NameFilter | None = None
        """Names that were there, beside `entries`, where `complete`; none that is in line."""
        self.listing: list[Name] | None = None
        """The names that are there, in cookie order."""
        self.taking: Turn | None = None
        """Held by who takes a directory's delegation."""
        self.strides: dict[bool, Stride] | None = None
        """How leases on its entries were taken, on directories (True) and others."""
        self.row: tuple[int, ...] = ()
        """The directories that were taken together with this one, in order."""
        self.following: Following | None = None
        self.xattr_names: frozenset[bytes] | None = None
        self.xattrs: dict[bytes, bytes] = {}

    @property
    def writable(self) -> bool:
        """Tell whether only this client may change it now (trust apart)."""
        return self.recall is None and self.modes & _WRITE != 0

    @property
    def linked(self) -> bool:
        """Tell whether it is known to stay when it loses a name: a file that has others."""
        return self.attr is not None and self.attr.nlink > 1 and not stat.S_ISDIR(self.attr.mode)

    def ask_ahead(self) -> None:
        """Note that it is asked for before it is needed; `came` follows."""
        self.pins += 1
        self.coming = trio.Event()

    def came(self) -> None:
        """Note that the answer is here, or that there will be none."""
        assert self.coming is not None
        self.coming.set()
        self.coming = None
        self.pins -= 1

    async def arrived(self) -> bool:
        """Wait for what is on its way instead of asking for it; False: nothing is."""
        if self.coming is None:
            return False
        await self.coming.wait()
        return True

    def decides(self, name: bytes) -> bool:
        """Tell whether it says of a name that it is there, or is not (where `complete`)."""
        return self.folded is None or name in self.entries or name not in self.folded

    def fold(self, name: bytes) -> None:
        """Know of a name only that it may be there."""
        if self.folded is None:
            self.folded = NameFilter()
        del self.entries[name]
        self.folded.add(name)
        self.listing = None

    def relist(self, old: Name | None, new: Name) -> None:
        """Bring `listing` up to date where that is cheap, else let it be sorted again.

        Who lists and removes in turn does not sort what is left after each removal.
        """
        listing = self.listing
        if listing is None:
            return
        if old is None or not old.ino:
            self.listing = None if new.ino else listing
        elif old.ino != new.ino or old.cookie != new.cookie:
            index = bisect_left(listing, old.cookie, key=COOKIE)
            if new.ino or index == len(listing) or listing[index].name != old.name:
                self.listing = None
            else:
                del listing[index]


class Owned:
    """What one owner has locked of one file."""

    __slots__ = ("busy", "fhs", "ranges", "told", "unsure")

    def __init__(self) -> None:
        self.ranges: tuple[Range, ...] = ()
        self.told: tuple[Range, ...] = ()
        """What the shard has on record, once all that is in line is applied."""
        self.fhs: set[int] = set()
        """Open files through which it was locked, as far as they were named."""
        self.busy = 0
        """Requests under way."""
        self.unsure = False
        """An interrupted lock was undone, unseen: unlock it all once more at the end."""


class Stride:
    """How the leases on entries of a directory were taken one after another."""

    __slots__ = ("ask", "guess", "last", "taken", "version")

    def __init__(self, first: Name, taken: int) -> None:
        self.taken = taken
        self.last = first
        self.guess: Name | None = None
        """What was to be next: gone or changed by the time another lease is asked for."""
        self.version = 0
        """Of its attributes when its lease was taken."""
        self.ask = False
        """Ask the shard what follows, as what is known here did not tell."""


class Inodes(OrderedDict[int, Inode]):
    """All inodes of one client, by number; those that were used last come last.

    `inodes[ino]` makes an inode that is not here, `inodes.get(ino)` does not.
    """

    shrink: Callable[[], None]
    """Pushes out what is not in use; see `Cache`."""

    def __init__(self, count_max: int) -> None:
        super().__init__()
        self.count_max = count_max
        """Beyond this something is pushed out; higher while too many are in use."""
        self.epochs = itertools.count(1)

    def file(self, ino: int) -> File | None:
        """Give the state of a file's bytes, if it has one."""
        inode = self.get(ino)
        return None if inode is None else inode.file

    def recalled(self, ino: int) -> bool:
        """Tell whether the leader wants the leases on an inode back: none is to be asked for."""
        inode = self.get(ino)
        return inode is not None and inode.recall is not None

    def __missing__(self, ino: int) -> Inode:
        if len(self) >= self.count_max:
            self.shrink()  # before: the new one must not go
        inode = self[ino] = Inode(ino)
        inode.epoch = next(self.epochs)  # not that of one pushed out before
        return inode
