"""Names (`.s3~ID`) under which a file or directory is made ready, beside the place it is to take.

No key leads to one and no listing shows it, so a gateway may die at any step: what it leaves is
never taken for an object. A request whose name is swept away begins anew.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects import keys
from cfs.net.ports import Entropy

LEFT_NS = 60 * 10**9
"""A name is in use for a few operations, never while a body comes: one so old was left."""


class Unfinished:
    """Gives such names, and takes them away."""

    def __init__(self, files: Files, entropy: Entropy) -> None:
        self._files = files
        self._entropy = entropy

    @asynccontextmanager
    async def name(self, parent: int, *, is_directory: bool = False) -> AsyncIterator[bytes]:
        """Give a new name in a directory; what has it goes if the block fails."""
        name = keys.UNFINISHED + self._entropy.random_bytes(8).hex().encode()
        try:
            yield name
        except BaseException:
            with trio.CancelScope(shield=True), suppress(CfsError):
                await self._remove(parent, name, is_directory=is_directory)
            raise

    async def sweep(
        self, parent: int, entries: Sequence[tuple[bytes, int, bool]], now_ns: int
    ) -> bool:
        """Remove entries if all are names that were left; tell whether they were. Raises ENOENT."""
        if not all(name.startswith(keys.UNFINISHED) for name, _, _ in entries):
            return False
        for name, ino, is_directory in entries:
            if now_ns - (await self._files.getattr(ino)).ctime_ns < LEFT_NS:
                return False
            await self._remove(parent, name, is_directory=is_directory)
        return True

    async def _remove(self, parent: int, name: bytes, *, is_directory: bool) -> None:
        await (self._files.rmdir if is_directory else self._files.unlink)(parent, name)
