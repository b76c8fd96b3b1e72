"""Remembers the names of leased files in directories whose own lease the client does not have.

A shard recalls a file's leases before it removes, moves or replaces any of the file's names. So an
entry that was valid at some moment of a lease on its file stays valid for the rest of that lease,
however busy the directory is. Only the client's own changes recall nothing; `Cache` reports them.
See `docs/design/compound-requests.md`.
"""

from __future__ import annotations

import stat
from collections import OrderedDict

from cfs.core.ids import Ino, shard_of
from cfs.fs.client.inodes.inode import Inode, Inodes

ENTRIES_MAX = 4096
"""The largest directory whose names are saved at a recall, which this delays by 2 ms."""


class FileNames:
    """Directory entries that are covered by the leases of the files that they name."""

    def __init__(self, inodes: Inodes, names_max: int) -> None:
        self._inodes = inodes
        self._names_max = names_max
        self._names: OrderedDict[tuple[int, bytes], tuple[int, int]] = OrderedDict()
        """The inode of each entry, and the epoch of its lease."""
        self.changes = 0
        """Counts the client's own changes of entries. A reply may predate any that it overlaps."""

    def get(self, parent: int, name: bytes) -> int:
        """Return the inode of an entry, or 0. The caller checks that its lease is still trusted."""
        ino, epoch = self._names.get((parent, name), (0, 0))
        inode = self._inodes.get(ino)
        return ino if inode is not None and inode.epoch == epoch else 0

    def add(self, parent: int, name: bytes, ino: int, kind: int) -> None:
        """Remember an entry that was valid during the current lease on its inode, if any."""
        inode = self._inodes.get(ino)
        if inode is None or not inode.modes or kind == stat.S_IFDIR:
            return
        if inode.shard == shard_of(Ino(parent)):
            self._names[parent, name] = ino, inode.epoch
            self._names.move_to_end((parent, name))
            if len(self._names) > self._names_max:
                self._names.popitem(last=False)

    def save(self, directory: Inode) -> None:
        """Remember the entries of a directory whose valid lease is about to be returned."""
        if len(directory.entries) <= ENTRIES_MAX:
            for entry in directory.entries.values():
                self.add(directory.ino, entry.name, entry.ino, entry.kind)

    def changed(self, parent: int, name: bytes) -> None:
        """Forget an entry that this client has changed, or may have."""
        self.changes += 1
        if self._names:
            self._names.pop((parent, name), None)
