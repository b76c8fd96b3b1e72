"""The life of a mount's daemon: from its first request until everything is stored.

A signal ends the mount, not the storing. At a shutdown every process gets SIGTERM, often after the
mount was taken away already, and has some 90 s: what was written is stored in them. Who wants to
lose it says so: by `cfs umount --force` (`cfs.fs.gateway.unstored`), or at a terminal by pressing
Ctrl-C twice more.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog
import trio

from cfs.fs.gateway import supervisor
from cfs.fs.gateway.fuse import user_table

_LOG = structlog.get_logger()

NOTE = "mountpoint"
"""A file in the client's directory: where it was mounted last."""


class _Begun:
    """Hears that a mount is served."""

    def __init__(self) -> None:
        self.event = trio.Event()

    def started(self, value: None = None) -> None:
        """See `trio.TaskStatus`."""
        del value
        self.event.set()


async def serve_to_the_end(
    serve: Callable[..., Awaitable[None]], tell: Callable[[], None], give_up: Callable[[], None]
) -> None:
    """Return when `serve` does, whatever signals come; `tell` is called once it serves.

    `serve` heeds the first signal itself while it serves. `give_up` has it end without storing.
    """
    begun = _Begun()
    serving = trio.CancelScope()

    async def follow() -> None:
        await begun.event.wait()
        await trio.to_thread.run_sync(tell)

    async with trio.open_nursery() as nursery:
        await nursery.start(_put_off_signals, serving, give_up)
        nursery.start_soon(follow)
        with serving:
            await serve(task_status=begun)
        nursery.cancel_scope.cancel()


async def _put_off_signals(
    serving: trio.CancelScope, give_up: Callable[[], None],
    *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:  # fmt: skip
    interrupts = 0
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        async for number in signals:
            serving.cancel()  # before it serves; storing is shielded from it
            interrupts += number == signal.SIGINT
            if interrupts > 1:
                _LOG.error("storing_given_up", signal=signal.Signals(number).name)
                give_up()
            else:
                _LOG.warning("storing_goes_on", signal=signal.Signals(number).name)


def announce(directory: Path, point: str, source: str) -> None:
    """Record where a client is mounted, for `cfs down` and unmounting, and notify systemd."""
    (directory / NOTE).write_bytes(os.fsencode(point))
    # A service unmounts by itself, after the units that are ordered after it. As a network file
    # system, its mount would be taken away at a shutdown without regard to them.
    user_table.tell(point, source, directory, network=not supervisor.in_service())
    supervisor.notify_ready()


def noted(directory: Path) -> Path | None:
    """Give where a client was mounted last."""
    try:
        return Path(os.fsdecode((directory / NOTE).read_bytes()))
    except OSError:
        return None
