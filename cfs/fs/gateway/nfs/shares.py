"""The share reservations (DOS deny modes) with which Windows clients open files.

As on a Linux NFS server, they are advisory, are kept in memory, and exclude only the other share
reservations at the same gateway.
"""

from __future__ import annotations

import errno
from typing import NamedTuple

from cfs.core.errors import FsError

SHARES_MAX = 65_536


class Share(NamedTuple):
    """The access that an owner uses and denies to others: 1 read, 2 write, 3 both."""

    uses: int
    denies: int


class Shares:
    """One gateway's NLM share reservations (DOS deny modes), by inode, client and owner."""

    def __init__(self) -> None:
        self._files: dict[int, dict[tuple[int, bytes], Share]] = {}
        self._count = 0

    def reserve(self, ino: int, host: int, owner: bytes, share: Share) -> bool:
        """Add or replace an NLM share reservation; return False on a conflict. Raises ENOLCK."""
        held = self._files.get(ino, {})
        others = (other for key, other in held.items() if key != (host, owner))
        if any(other.uses & share.denies or other.denies & share.uses for other in others):
            return False
        if (host, owner) not in held:
            if self._count >= SHARES_MAX:
                raise FsError(errno.ENOLCK)
            self._count += 1
        self._files.setdefault(ino, held)[host, owner] = share
        return True

    def release(self, ino: int, host: int, owner: bytes) -> None:
        """Remove an NLM share reservation (DOS deny mode) if it exists."""
        held = self._files.get(ino, {})
        if held.pop((host, owner), None) is not None:
            self._count -= 1
            if not held:
                del self._files[ino]

    def release_host(self, host: int) -> None:
        """Remove all NLM share reservations (DOS deny modes) of an NFS client."""
        for ino, held in list(self._files.items()):
            for key in [key for key in held if key[0] == host]:
                self.release(ino, *key)
