"""Lets the native engine acknowledge a run of consecutive writes to one file.

Python makes the checks of `write` for a range of at most one slab of the receive buffer, and grants
it to the engine. When that *intake* ends, its writes become dirty data as one write.

The event loop runs meanwhile, and the `File` lags behind what the program has been told. That is
safe because no other request of the mount is in progress, and because of two rules:

* The file has uncommitted data throughout. So the recovery log has it at risk, its lease is not
  returned as idle, and a recall flushes it.
* `File.end_intake` comes before each flush, and before the file becomes clean or loses its lease,
  a lock, its data or reserved quota. The engine itself stops when a lease would expire.
"""

from __future__ import annotations

from typing import NamedTuple

from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.contents import Contents
from cfs.fs.client.handles import Handle
from cfs.net.boot_clock import boot_time_s

DURATION_S = 0.1
"""How long an intake accepts writes, far below the age at which dirty data is flushed."""
IDLE_S = 0.01
"""How long an intake waits for the next request."""


class Grant(NamedTuple):
    """The file range and the time limits of one intake."""

    start: int
    stop: int
    until_s: float
    """No write is accepted from this time on, as given by `boot_time_s`."""
    idle_s: float


class Intakes:
    """Decides which of a client's writes the engine may acknowledge, and applies them."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self._client = contents.client

    def grant(self, handle: Handle, start: int) -> Grant | None:
        """Return a grant for the writes after one that ended at `start`, or None to decline."""
        client, file = self._client, handle.file
        if not self._permits(handle):
            return None
        count = min(len(client.receive_buffer.rest), SIZE_MAX - start)
        while count >= client.limits.write and not self._contents.may_write(file, start, count):
            count = count // (2 * client.limits.write) * client.limits.write
        if count < client.limits.write:
            return None
        client.recovery_log.dirtied(file.ino)
        now_s = boot_time_s()  # first, so that a pause between the two clocks shortens the grant
        shards = (file.inode.shard, *client.programs.lock_shards.get(handle.program, ()))
        left_s = min(DURATION_S, *map(client.session.trust_left_s, shards))
        return Grant(start, start + count, now_s + left_s, IDLE_S)

    def apply(self, handle: Handle, start: int, count: int, last_s: float) -> None:
        """Make the next `count` bytes of the receive buffer dirty data, written at `last_s`."""
        client, file, buffer = self._client, handle.file, self._client.receive_buffer
        data = buffer.keep(count) or bytes(buffer.rest[:count])
        written_ns = client.clock.time_ns() - round((boot_time_s() - last_s) * 1e9)
        handle.note_write(client.programs)
        client.writeback.wrote(file, file.write(start, data, max(written_ns, file.written_ns)))
        client.writeback.native_bytes += count

    def _permits(self, handle: Handle) -> bool:
        """Return whether only space and leases could make Python refuse or delay a write."""
        client, file = self._client, handle.file
        shared = client.turns.shared.get(file.ino)
        return (
            file.unclean
            and file.journal is None
            and file.protection is None
            and client.ledger.is_clear(handle.fh, file.ino)
            and handle.program not in client.queue.newest_of
            and client.session.may_change(handle.program)
            and not client.pacer.is_limited
            and not client.volume_rates.has_bandwidth_limit(file.volume)
            and (shared is None or not shared.is_recent)  # a turn ends by the time of each write
        )
