"""Interfaces for backup stores and progress. Store calls block, so run them in threads."""

from __future__ import annotations

from typing import Protocol

from cfs.core.errors import Corrupt

OBJECT_BYTES_MAX = 1 << 30
"""Maximum size of a backup object; a larger one is refused instead of being read."""


class Objects(Protocol):
    """A store of named backup objects, such as `pieces/ab/abcd`, written atomically."""

    location: str
    """The backup destination's path or URL, for use in messages."""
    proxy: str
    """The HTTP proxy that environment variables select for the backup destination, or ""."""

    def put(self, name: str, data: bytes) -> None:
        """Write an object to the backup store, atomically and durably. Raises Unavailable."""
        ...

    def get(self, name: str) -> bytes:
        """Return the contents of an object in the backup store.

        Raises NotFound, Unavailable, or Corrupt if oversized.
        """
        ...

    def has(self, name: str) -> bool:
        """Return whether an object exists in the backup store. Raises Unavailable."""
        ...

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the objects in a folder of the backup store."""
        ...


class Progress(Protocol):
    """Receives the progress of a backup or restore."""

    done: int
    """The number of metadata records processed so far."""

    def advance(self, count: int, message: str = "") -> None:
        """Advance a backup's or restore's progress by `count` metadata records.

        A negative count takes back work that is retried.
        """
        ...


def check_size(name: str, size: int) -> None:
    """Raise Corrupt if an object is larger than any that a backup writes."""
    if size > OBJECT_BYTES_MAX:
        raise Corrupt(f"{name} is {size} bytes long, too large for a backup: check its origin")
