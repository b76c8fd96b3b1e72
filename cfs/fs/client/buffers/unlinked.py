"""Drops the dirty data of a closed file that has lost its last name.

That data is unreachable, so it need not be stored, unless the kernel still refers
to the inode. A process may have looked the name up just before, or hold an O_PATH descriptor, and
open the file next. It must find the written data, so the data stays until the kernel forgets the
inode, which normally follows the removal at once. Until then it is flushed like any other.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.writeback import Writeback
from cfs.fs.client.inodes.cache import Cache

ANY_INODE = 0
"""The target of a removal that takes whichever inode has the name."""


class Unlinked:
    """Tracks unlinked files whose dirty data is kept until the kernel forgets the inode."""

    def __init__(self, cache: Cache, ownership: Ownership, writeback: Writeback) -> None:
        self.referenced: Callable[[int], bool] = lambda _ino: False
        """Callback that returns whether the kernel still holds a reference to an inode.

        A mount sets this, and calls `forgotten`.
        """
        self._cache = cache
        self._ownership = ownership
        self._writeback = writeback
        self._expected: list[int] = []
        self._written_ns: dict[int, int] = {}
        """The time of each unlinked file's last write before its removal, by inode."""

    @contextlib.contextmanager
    def expecting(self, ino: int) -> Iterator[None]:
        """Mark an inode as possibly losing its last hard link while a request is in flight."""
        self._expected.append(ino)
        try:
            yield
        finally:
            self._expected.remove(ino)

    def is_expected(self, ino: int) -> bool:
        """Return whether an in-flight request may remove the inode's last name."""
        return ino in self._expected or ANY_INODE in self._expected

    def needs_pin(self, file: File) -> bool:
        """Return whether an open file must be registered with its shard to survive an unlink.

        That is so if it could be freed without this client getting a lease recall.
        """
        inode = file.inode
        is_leased = self._cache.leased(inode) and inode.recall is None
        has_name = inode.attr is not None and inode.attr.nlink > 0
        return not file.pinned and not (is_leased and has_name and not self.is_expected(file.ino))

    def removed(self, file: File) -> None:
        """Discard the dirty data of a fully unlinked file, unless the file is still in use."""
        if file.opens:
            return
        if file.dirty and self.referenced(file.ino):
            self._written_ns[file.ino] = file.written_ns
        else:
            self._writeback.cut(file.discard())

    def forgotten(self, ino: int) -> None:
        """Note that the kernel no longer refers to an inode."""
        written_ns = self._written_ns.pop(ino, None)
        file = None if written_ns is None else self._cache.inodes.file(ino)
        if file is None or file.opens or file.written_ns != written_ns:
            return
        self._writeback.cut(file.discard())
        if file.inode.pending is None:  # otherwise the reply to the removal does this
            self._cache.forget(ino)
            self._ownership.settle(file)
