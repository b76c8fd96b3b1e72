"""Direct access to pyfuse3's connection, for two things that the library does not offer.

It invalidates only whole files, and does not tell whether requests are queued. `write_races` needs
both. Requests are still read and answered by pyfuse3 alone.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.gateway.fuse import unread_requests
from cfs.fs.gateway.fuse.kernel.notify import Notifier


class Device:
    """A second descriptor of the process's only FUSE connection; create after `pyfuse3.init`."""

    def __init__(self) -> None:
        self._descriptor = Descriptor(os.dup(_find()))
        self.notifier = Notifier(self._descriptor)

    async def catch_up(self) -> None:
        """Wait for the queued requests. pyfuse3 calls a handler in the step that reads one."""
        await unread_requests.wait(lambda: unread_requests.are_queued(self._descriptor.number))

    def close(self) -> None:
        """Detach, so that the connection can end with pyfuse3's descriptor."""
        self._descriptor.close()


def _find() -> int:
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the descriptor of this listing
            if link.readlink() == Path("/dev/fuse"):
                return int(link.name)
    raise OSError(errno.ENODEV, "/proc/self/fd does not show the mount's /dev/fuse")
