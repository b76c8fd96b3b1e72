"""Temporary names (`.s3~ID`) under which files and directories are built before a rename.

No key resolves to such a name and no listing shows it, so a gateway may crash at any step without
leaving a partial object. A request whose temporary name is cleaned up retries.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects import keys
from cfs.net.ports import Entropy

ABANDONED_NS = 60 * 10**9
"""Age at which a temporary file or directory of the S3 gateway counts as abandoned.

A name is used for only a few operations, and never while a request body is being received.
"""


class Unfinished:
    """Allocates temporary file names and removes abandoned ones."""

    def __init__(self, files: Files, entropy: Entropy) -> None:
        self._files = files
        self._entropy = entropy

    @asynccontextmanager
    async def name(self, parent: int, *, is_directory: bool = False) -> AsyncIterator[bytes]:
        """Yield a new temporary name in a directory, and remove its entry if the block fails."""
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
        """Remove directory entries if all are abandoned temporary files; return whether they were.

        Raises ENOENT.
        """
        if not all(name.startswith(keys.UNFINISHED) for name, _, _ in entries):
            return False
        for name, ino, is_directory in entries:
            if now_ns - (await self._files.getattr(ino)).ctime_ns < ABANDONED_NS:
                return False
            await self._remove(parent, name, is_directory=is_directory)
        return True

    async def _remove(self, parent: int, name: bytes, *, is_directory: bool) -> None:
        await (self._files.rmdir if is_directory else self._files.unlink)(parent, name)
