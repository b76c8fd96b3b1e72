"""Buffers the fetched entries of an open directory on a pyfuse3 mount."""

from __future__ import annotations

from cfs.fs.client.listing import Listed


class Listing:
    """A batch of directory entries and the position of the next one to return."""

    __slots__ = ("entries", "index", "ino")

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.entries: list[Listed] = []
        self.index = 0

    def seek(self, cookie: int) -> bool:
        """Seek past `cookie`; return whether buffered directory entries follow it."""
        if not cookie:
            return False
        if self.index and self.entries[self.index - 1].cookie == cookie:
            return self.index < len(self.entries)
        for index, entry in enumerate(self.entries):
            if entry.cookie == cookie:
                self.index = index + 1
                return self.index < len(self.entries)
        return False
