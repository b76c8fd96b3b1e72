"""Reads file data for the kernel's page cache, so that no page outlives its lease.

A mapping uses cached pages without asking the daemon. A page must therefore be read under a lease,
whose recall invalidates it, or be certain to meet an invalidation that is already running. A
shard withholds the lease while another client waits to write, so such a read is repeated briefly.
It cannot wait longer, because the recall may be waiting for the very page that it holds locked.
"""

from __future__ import annotations

import trio

from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.invalidate import Invalidator

PAUSES_S = (0.001, 0.002, 0.004, 0.008, 0.016, 0.0)
"""The pause after each attempt that got no lease."""


async def read_pages(
    files: Files, invalidator: Invalidator, fh: int, offset: int, size: int
) -> bytes:
    """Read the pages of a FUSE READ, which the caller must answer before its next await."""
    ino, arrived = files.handle(fh).file.ino, trio.current_time()
    for pause_s in PAUSES_S:
        before = files.lease_epoch(ino)
        data = await files.read_to_end(fh, offset, size)
        after = files.lease_epoch(ino)
        if (after is not None and after == before) or invalidator.will_drop(ino, arrived):
            return data
        if after is None and pause_s:
            await trio.sleep(pause_s)
    invalidator.taint(ino)
    return data
