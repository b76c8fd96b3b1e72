"""What a place for backups can do. Calls block: they belong in threads."""

from __future__ import annotations

from typing import Protocol

from cfs.core.errors import Corrupt

OBJECT_BYTES_MAX = 1 << 30
"""Longer is nothing that was put there: it is not read into memory."""


class Objects(Protocol):
    """Things under names like `pieces/ab/abcd`, written once or replaced whole."""

    place: str
    """How to name it to people."""
    proxy: str
    """The proxy that the environment puts before it; empty: none."""

    def put(self, name: str, data: bytes) -> None:
        """Keep something: whole and durable on return, or as it was before. Raises Unavailable."""
        ...

    def get(self, name: str) -> bytes:
        """Give what is kept. Raises NotFound, Corrupt when it is too long, Unavailable."""
        ...

    def has(self, name: str) -> bool:
        """Tell whether something is kept. Raises Unavailable."""
        ...

    def names(self, folder: str) -> list[str]:
        """List what is kept in a folder, in order."""
        ...


def check_size(name: str, size: int) -> None:
    """Raise Corrupt for what is longer than anything that is put."""
    if size > OBJECT_BYTES_MAX:
        raise Corrupt(f"{name} is {size} bytes long: cfs wrote no such thing; see what it is")
