"""Keeps the kernel's clean-up after a failed direct write from changing the file.

If a direct write that was to extend a file fails, Linux truncates the file to the size that it
last saw (`fuse_direct_IO`). That would cut off what other clients have written since. The request
looks like an ftruncate(2), but it is the handle's next one, because the kernel keeps the inode
locked in between. That truncation therefore succeeds only if the file already has the size.

If the write was not to extend the file, the next truncation is the program's own. A size below the
kernel's identifies it, and it is carried out. Any other fails once, with EIO. An fsync needs
the inode's lock too, so it shows that no clean-up is outstanding on any handle of the file.
"""

from __future__ import annotations

import errno
from typing import NamedTuple

import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.fs.client.files import Files

CLEAN_UP_S = 300.0
"""The time for which a clean-up is expected: the kernel first waits for all parts of the write."""


class _CleanUp(NamedTuple):
    ino: int
    size_min: int
    """A lower bound of the kernel's size."""
    until: float


class FailedWrites:
    """The handles of a mount whose next truncation may be the kernel's."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._expected: dict[int, _CleanUp] = {}
        """By handle, oldest first."""

    def note(self, ino: int, fh: int, size_min: int = 0) -> None:
        """Record that a direct write has failed, and that the kernel knows at least this size."""
        expected, now = self._expected, trio.current_time()
        expected.pop(fh, None)
        expected[fh] = _CleanUp(ino, size_min, now + CLEAN_UP_S)
        while expected[oldest := next(iter(expected))].until <= now:
            del expected[oldest]

    def fsync_requested(self, ino: int) -> None:
        """Stop expecting a clean-up of a file. Call this before the fsync is answered."""
        if self._expected:
            now = trio.current_time()
            self._expected = {
                fh: e for fh, e in self._expected.items() if e.ino != ino and e.until > now
            }

    async def intercept(self, fh: int, size: int) -> Attr | None:
        """Answer a truncation that may be a clean-up with the file's attributes, or with EIO.

        Returns None if the truncation is certainly a program's.
        """
        ino, size_min, until = self._expected.pop(fh, _CleanUp(0, 0, 0.0))
        if size < size_min or until <= trio.current_time():
            return None
        attr = await self._files.getattr(ino)
        if attr.size != size:
            raise FsError(
                errno.EIO,
                f"inode {attr.ino}: a truncation to {size} bytes follows a failed direct write, "
                "and could remove other clients' data; repeat it if it was intended",
            )
        return attr
