"""Limits the number of inodes that the kernel caches for a mount, and so the daemon's memory.

The daemon needs a record of each (`known_inodes`), and Linux evicts them only under memory
pressure. Above the limit, the daemon asks it to evict the oldest ones (PRUNE, Linux 6.18). Where
that is missing or does not help, root reconfigures the mount without changing anything, at which
Linux evicts all unused entries. Inodes that are in use stay in either case.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

import trio

from cfs.fs.gateway.fuse.attachment import call_own_mount, device_of
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.net.caches import cache_limit
from cfs.net.periodic import run_periodically

INODES_MAX = cache_limit(1 << 17)
"""About 60 MB here. The client has leases on an eighth of them, and no other cache is valid."""
CHECK_S = 1.0
_RECONFIGURE = (
    "import ctypes; call = ctypes.CDLL(None).syscall; "
    "picked = call(433, -100, os.fsencode(path), 1); "  # fspick(AT_FDCWD, path, CLOEXEC)
    "sys.exit(call(431, picked, 7, None, None, 0))"  # fsconfig(FSCONFIG_CMD_RECONFIGURE)
)

Prune = Callable[[Sequence[int]], None]
"""Callback that asks the kernel to evict some inodes. Raises OSError if it cannot be asked."""


class InodeLimit:
    """Makes the kernel forget the inodes of one mount."""

    def __init__(self, inodes: Inodes, mountpoint: str, prune: Prune | None = None) -> None:
        self._inodes = inodes
        self._mountpoint = mountpoint
        self._device = device_of(mountpoint)
        self._prune = prune
        self._kept: int | None = len(inodes)
        """How many inodes cannot be evicted, as far as known; None directly after an attempt."""

    async def run(self) -> None:
        """Enforce the limit until cancelled."""
        await run_periodically(self.check, CHECK_S, wait_first=True)

    async def check(self) -> None:
        """Ask the kernel to evict inodes if there are too many. Their FORGETs follow."""
        count = len(self._inodes)
        self._kept = count if self._kept is None else min(self._kept, count)
        limit = self._kept + INODES_MAX
        if count > 2 * limit:
            self._kept = None
            if device_of(self._mountpoint) == self._device:
                await trio.to_thread.run_sync(
                    call_own_mount, _RECONFIGURE, self._mountpoint, abandon_on_cancel=True
                )
        elif count > limit and self._prune is not None:
            oldest = self._inodes.rotate(count - limit + INODES_MAX // 8)
            with contextlib.suppress(OSError):
                await trio.to_thread.run_sync(self._prune, oldest, abandon_on_cancel=True)
