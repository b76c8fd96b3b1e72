"""Serves the file system at a mount point through pyfuse3, from mount to shutdown.

pyfuse3 supports one session per process, so a process has one mount, which needs its own `Files`.
The kernel caches data under the leases of that `Files`, and is not notified of changes that other
users of the same `Files` make.
"""

from __future__ import annotations

import contextlib
import math

import pyfuse3
import trio

from cfs.core.ledger import UNIDENTIFIED
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.attachment import (
    MountOptions,
    clear_dead_mount,
    device_of,
    raise_readahead,
)
from cfs.fs.gateway.fuse.bound_files import BoundFiles
from cfs.fs.gateway.fuse.ending import end_on_signal, invalidating
from cfs.fs.gateway.fuse.inode_limit import InodeLimit
from cfs.fs.gateway.fuse.libfuse.control_requests import ControlHandlers
from cfs.fs.gateway.fuse.libfuse.device import Device
from cfs.fs.gateway.fuse.libfuse.read_only import ReadOnlyHandlers

__all__ = ["MountOptions", "serve_mount"]


IDLE_TASKS = 2
"""Number of pyfuse3 worker tasks kept while the mount is idle."""
TASKS_MAX = 256
"""Maximum concurrent FUSE requests; one that waits for a recall must not block others."""


async def serve_mount(
    files: Files,
    mountpoint: str,
    *,
    options: MountOptions,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Mount the file system and serve until unmounted, SIGTERM, SIGINT or cancelled.

    All changes are committed on return, and the mount is removed unless a signal stopped it. Raises
    OSError or RuntimeError if mounting fails, and any error from the final commit. `files` is
    closed on return, so its nursery may exit.
    """
    await clear_dead_mount(mountpoint)
    handlers = ReadOnlyHandlers if options.read_only else ControlHandlers
    operations = handlers(
        files, root=options.root, squash=options.root_squash, renumber=options.renumber
    )
    files.client.programs.default = UNIDENTIFIED
    files.handles.sees_locks = False
    pyfuse3.init(operations, mountpoint, options.option_strings())
    device = device_of(mountpoint)
    if isinstance(operations, ControlHandlers):
        operations.control.enabled, operations.control.device = options.control, device

    async def write_back() -> None:
        operations.is_ending = True
        try:
            await operations.page_writes.end()
        except trio.Cancelled:
            # The wait was given up, and `pyfuse3.terminate` would wait for the same writes.
            nursery.cancel_scope.cancel()
            raise

    closing = contextlib.ExitStack()
    try:
        operations.attach(closing.enter_context(contextlib.closing(Device())))
        async with (
            trio.open_nursery() as nursery,
            invalidating(files, operations.invalidator, device, nursery),
        ):
            if options.signals:
                await nursery.start(end_on_signal, write_back, pyfuse3.terminate)
            nursery.start_soon(raise_readahead, mountpoint, device)
            nursery.start_soon(InodeLimit(operations.inodes, mountpoint).run)
            if device is not None:
                nursery.start_soon(BoundFiles(files, device).run)
            task_status.started()
            await pyfuse3.main(min_tasks=IDLE_TASKS, max_tasks=TASKS_MAX)
    finally:
        with trio.CancelScope(shield=True):
            closing.close()
            # after a signal the dead mount stays, so that programs cannot write to the directory
            # below
            pyfuse3.close(unmount=not operations.is_ending)
            await files.close(patience_s=math.inf)
