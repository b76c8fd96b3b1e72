"""What the kernel below a mount knows: which inodes, and whether their pages may be kept.

CFS numbers are the kernel's numbers, but for the root of a mount: 1 there. A lookup count rises
with every entry given to the kernel and falls with `forget`; an inode at zero is unknown to it, and
needs no invalidation.

Pages may be kept at open while one lease has lasted since they were read (`kept`); pages that were
read while no lease was held are *tainted*: no recall will tell of their end, so they are dropped
before the kernel is next given attributes.

A READ that is answered short leaves a last page that the kernel fills up with zeroes (`ends`).
Linux takes in that a file is longer before it drops that page, and whoever reads at that moment
gets the zeroes for what was written there. So the page has to go before the kernel hears of a size
beyond it.

The owner and the sticky bit that the kernel was last told are kept for `permissions`.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable

from cfs.core.api.meta import Attr
from cfs.fs.client.buffers.unlinked import Unlinked


class Inodes:
    """Kernel-side state, by inode number."""

    __slots__ = (
        "_counts", "_kept", "_owners", "_readers", "_root", "ends", "on_forget", "reowned",
        "sticky", "tainted", "writes_back",
    )  # fmt: skip

    def __init__(self, root: int = 1) -> None:
        self._root = root
        self._counts: dict[int, int] = {}
        self._kept: dict[int, int] = {}
        self.tainted: set[int] = set()
        self.ends: dict[int, int] = {}
        """From where on a page may hold zeroes of the kernel's own, by inode."""
        self._readers: dict[int, int] = {}
        """The one thread that has read those pages, by inode; 0: several, or who is not known."""
        self._owners: dict[int, int] = {}
        """User and group in one number, by inode; root's are left out."""
        self.reowned: set[int] = set()
        """Inodes that another client gave to a new owner while the kernel knew them."""
        self.sticky: set[int] = set()
        self.writes_back = False
        """The kernel writes back by itself, and believes nobody else about sizes."""
        self.on_forget: Callable[[int], None] = lambda _ino: None
        """Called with each inode that the kernel no longer refers to."""

    def report_to(self, unlinked: Unlinked) -> None:
        """Let a client know which of its unlinked files the kernel still refers to."""
        unlinked.referenced, self.on_forget = self.known, unlinked.forgotten

    def __len__(self) -> int:
        return len(self._counts)

    def looked_up(self, ino: int) -> None:
        """Count an entry given to the kernel."""
        self._counts[ino] = self._counts.get(ino, 0) + 1

    def forget(self, forgotten: Iterable[tuple[int, int]]) -> None:
        """Count entries the kernel let go of."""
        for ino, count in forgotten:
            left = self._counts.get(ino, 0) - count
            if left > 0:
                self._counts[ino] = left
            else:
                self._counts.pop(ino, None)
                self._kept.pop(ino, None)
                self.tainted.discard(ino)
                self.ends.pop(ino, None)
                self._readers.pop(ino, None)
                self.on_forget(ino)
                self._owners.pop(ino, None)
                self.reowned.discard(ino)
                self.sticky.discard(ino)

    def shown(self, attr: Attr, *, set_here: bool = False) -> None:
        """Note attributes that the kernel is given; `set_here`: it has asked for this change."""
        ino, owner = attr.ino, attr.uid << 32 | attr.gid
        before = self._owners.get(ino, 0)
        if before != owner:
            self._owners[ino] = owner
            if before and not set_here:
                self.reowned.add(ino)
        if attr.mode & stat.S_ISVTX:
            self.sticky.add(ino)
        elif self.sticky:
            self.sticky.discard(ino)

    def has_owner(self, attr: Attr) -> bool:
        """Tell whether the kernel knows an inode, and was last told this user and group."""
        return self.known(attr.ino) and self._owners.get(attr.ino, 0) == attr.uid << 32 | attr.gid

    def ended(self, ino: int, end: int, reader: int = 0) -> None:
        """Note that the kernel has a page that is filled up with zeroes from `end` on."""
        if not self.writes_back:
            alone = ino not in self.ends or self._readers.get(ino) == reader
            self._readers[ino] = reader if alone else 0
            self.ends[ino] = min(end, self.ends.get(ino, end))

    def cut(self, ino: int, size: int) -> None:
        """Note that a size was set here: the kernel fills up the last page itself."""
        if size and not self.writes_back:
            self.ends[ino] = size
        else:
            self.ends.pop(ino, None)

    def dropped_by(self, ino: int, writer: int) -> bool:
        """Tell whether a write past the pages has dropped that page: the kernel does that first.

        Others may have read it anew since; the thread that writes cannot have.
        """
        if not writer or self._readers.get(ino) != writer:
            return False
        self.ends.pop(ino, None)
        return True

    def filled(self, ino: int, end: int) -> None:
        """Note that the kernel has put into its pages itself what a file has up to `end`."""
        if ino in self.ends:
            self.ends[ino] = max(end, self.ends[ino])

    def counts(self) -> dict[int, int]:
        """Give how often the kernel was given each inode it has not forgotten."""
        return dict(self._counts)

    def doubtful(self) -> tuple[int, ...]:
        """List the inodes the kernel may have pages of."""
        return tuple(self.tainted | self._kept.keys())

    def restore(self, counts: dict[int, int], tainted: Iterable[int]) -> None:
        """Take over what another process knew."""
        self._counts = dict(counts)
        self.tainted = set(tainted)

    def known(self, ino: int) -> bool:
        """Tell whether the kernel may have something of `ino` cached."""
        return ino in self._counts or ino == self._root

    def may_keep(self, ino: int, lease: int | None) -> bool:
        """Tell, at open, whether pages read earlier may stay; `lease` names the one held now."""
        if lease is None:
            self._kept.pop(ino, None)
            return False
        keep = self._kept.get(ino) == lease and ino not in self.tainted
        self._kept[ino] = lease
        return keep
