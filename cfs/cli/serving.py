"""The life cycle of a mount daemon, from its first request until all data is stored.

A signal ends the mount but not the write-back. At shutdown every process gets SIGTERM, often after
the mount was detached, and then has about 90 s to store its dirty data. Discarding that data must
be explicit: `cfs umount --force` (`cfs.fs.gateway.unstored`), or Ctrl-C twice more at a terminal.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from cfs.fs.gateway import supervisor
from cfs.fs.gateway.fuse import user_table
from cfs.net.log import LOG

MOUNTPOINT_FILE = "mountpoint"
"""The file in a client's directory that records its last mount point."""


class _StartedStatus:
    """A trio task status that sets an event when the mount starts serving."""

    def __init__(self, on_start: Callable[[], None]) -> None:
        self.event = trio.Event()
        self._on_start = on_start

    def started(self, value: None = None) -> None:
        """Set the event that signals that the mount has started serving."""
        del value
        self._on_start()
        self.event.set()


async def serve_to_the_end(
    serve: Callable[..., Awaitable[None]],
    on_ready: Callable[[], None],
    give_up: Callable[[], None],
    on_start: Callable[[], None] = lambda: None,
) -> None:
    """Run a mount daemon's main function to completion, so that signals do not abort it.

    `on_start` is called just before the first request, and `on_ready` in a thread after that.

    While it is serving, `serve` handles the first signal. `give_up` aborts it without storing data.
    """
    status = _StartedStatus(on_start)
    serving = trio.CancelScope()

    async def follow() -> None:
        await status.event.wait()
        await trio.to_thread.run_sync(on_ready)

    async with trio.open_nursery() as nursery:
        await nursery.start(_defer_signals, serving, give_up)
        nursery.start_soon(follow)
        with serving:
            await serve(task_status=status)
        nursery.cancel_scope.cancel()


async def _defer_signals(
    serving: trio.CancelScope,
    give_up: Callable[[], None],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    interrupts = 0
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        async for number in signals:
            serving.cancel()  # in case it is not serving yet; write-back is shielded
            interrupts += number == signal.SIGINT
            if interrupts > 1:
                LOG.error("storing_given_up", signal=signal.Signals(number).name)
                give_up()
            else:
                LOG.warning("storing_goes_on", signal=signal.Signals(number).name)


def announce(directory: Path, point: str, source: str) -> None:
    """Record where a client is mounted, for `cfs down` and unmounting, and notify systemd."""
    (directory / MOUNTPOINT_FILE).write_bytes(os.fsencode(point))
    # A service does its own unmount, after the units that are ordered after it. If the mount were
    # marked as a network file system, shutdown would detach it without regard to them.
    user_table.register(point, source, directory, network=not supervisor.in_service())
    supervisor.notify_ready()


def last_mountpoint(directory: Path) -> Path | None:
    """Return a client's last recorded mount point, if any."""
    try:
        return Path(os.fsdecode((directory / MOUNTPOINT_FILE).read_bytes()))
    except OSError:
        return None
