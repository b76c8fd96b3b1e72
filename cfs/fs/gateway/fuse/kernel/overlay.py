"""The interface through which a gateway shows permissions other than the stored ones."""

from __future__ import annotations

from collections.abc import Container
from typing import Protocol

from cfs.core.api.meta import Attr


class Overlay(Protocol):
    """Replaces modes and some extended attributes in a private mount."""

    @property
    def readable(self) -> Container[bytes]:
        """The attribute names that `getxattr` answers."""
        ...

    @property
    def writable(self) -> Container[bytes]:
        """The attribute names that `setxattr` takes."""
        ...

    def shown(self, attr: Attr, parent: int = 0) -> Attr:
        """Return the attributes for the kernel. `parent` is set if they come with an entry."""
        ...

    async def getxattr(self, ino: int, name: bytes, pid: int) -> bytes:
        """Return an attribute's value for a process."""
        ...

    async def setxattr(self, ino: int, name: bytes, value: bytes) -> None:
        """Set an attribute. That may change the inode's mode and ACLs."""
        ...
