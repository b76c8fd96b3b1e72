"""Ends a mount: the kernel passes on its dirty pages, and then the invalidations stop."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import AsyncIterator, Awaitable, Callable

import trio

from cfs.fs.client.client import NoKernel
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.attachment import abort
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks


@contextlib.asynccontextmanager
async def invalidating(
    files: Files, invalidator: Invalidator, device: str | None, nursery: trio.Nursery
) -> AsyncIterator[None]:
    """Run invalidations in a mount's nursery, and stop both at the end of the block.

    The nursery cannot exit before that: an invalidation may wait for a request that stays unserved.
    """
    invalidator.start(nursery)
    files.attach(invalidator)
    try:
        yield
    finally:
        files.attach(NoKernel())
        files.client.ownership.salvage.pages = None
        with trio.CancelScope(shield=True):
            await invalidator.stop(lambda: abort(device))
        nursery.cancel_scope.cancel()


async def end_on_signal(
    write_back: Callable[[], Awaitable[None]],
    end: Callable[[], None],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """On SIGTERM or SIGINT, run `write_back` and call `end`. Ctrl-C twice more ends the wait."""

    async def finish() -> None:
        await write_back()
        nursery.cancel_scope.cancel()

    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        LOG.info("mount_ends", signal=signal.Signals(await anext(signals)).name)
        async with open_tasks() as nursery:
            nursery.start_soon(finish)
            interrupts = 0
            async for number in signals:
                interrupts += number == signal.SIGINT
                if interrupts > 1:
                    nursery.cancel_scope.cancel()
                else:
                    LOG.warning("storing_goes_on", signal=signal.Signals(number).name)
        end()
