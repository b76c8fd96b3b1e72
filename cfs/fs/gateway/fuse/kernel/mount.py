"""Serves `Files` at a mount point through the kernel's own protocol: start, end.

A process may have several such mounts, each with a `Files` of its own: the kernel caches what this
`Files` holds leases for, and is not told of changes made through the same `Files` by others.
"""

from __future__ import annotations

import functools
import math
import signal
from collections.abc import Callable

import structlog
import trio

from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.client.client import NoKernel
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.attachment import MountOptions, abort, device_of, raise_readahead
from cfs.fs.gateway.fuse.callers import ROOT_NODE, Callers, outward
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel import narrowed
from cfs.fs.gateway.fuse.kernel.door import IDMAP_FEATURE, PATIENCE_S, Door, Hello, State, Taken
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.flags import Init
from cfs.fs.gateway.fuse.kernel.measured import Meter
from cfs.fs.gateway.fuse.kernel.mountpoint import Mountpoint, attach
from cfs.fs.gateway.fuse.kernel.notify import Notifier
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.kernel.relay import Relay
from cfs.fs.gateway.fuse.kernel.session import IDMAP, LOCKS, WANTED
from cfs.fs.gateway.fuse.known_inodes import Inodes

_LOG = structlog.get_logger()

ANSWER_S = 2.0
"""What requests under way may still take when the mount ends."""
WRITE_BACK_S = 20.0
"""What the kernel may take to write back what belongs into the mount when a signal ends it."""


async def serve_mount(
    files: Files,
    mountpoint: str,
    *,
    options: MountOptions,
    door: Door | None = None,
    taken: Taken | None = None,
    meter: Meter | None = None,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Mount `files` and serve until unmounted, SIGTERM, SIGINT or cancelled.

    Through `door` another process may take the mount; this one ends then without returning. `taken`
    is what it has got: the mount goes on. `meter` counts what the kernel asks for.

    Returns with everything committed. A mount that nobody has unmounted stays and answers ENOTCONN,
    so that nothing is written below it; with `options.signals` off it is taken away. Raises OSError
    or Refused when the mount is refused, and what could not be committed. `files` is closed on
    return: its nursery may end.
    """
    if taken is None:
        mounted = await trio.to_thread.run_sync(attach, mountpoint, options)
    else:
        mounted = Mountpoint(mountpoint, taken.device, guard=taken.guard)
    device = device_of(mountpoint)
    operations, session, notifier = build(files, mounted.device, options, meter)
    invalidator = operations.replies.invalidator
    if taken is not None:
        operations.restore(taken.state)
    leaving = Leaving(files, operations, session, notifier)
    try:
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            files.attach(invalidator)
            nursery.start_soon(operations.replies.around.run)
            if options.signals:
                await nursery.start(_end_on_signal, nursery.cancel_scope, mounted.write_back)
            nursery.start_soon(raise_readahead, mountpoint, device, operations.initialized)
            task_status.started()
            if door is not None:
                await nursery.start(door.run, session.pause)
            if taken is not None:
                leaving.take_up(taken.state)
            async with trio.open_nursery() as waiting:
                while await session.serve(waiting):
                    assert door is not None
                    await door.hand(leaving.prepare, *mounted.descriptors())
                    leaving.stay()
                waiting.cancel_scope.deadline = trio.current_time() + ANSWER_S
            files.attach(NoKernel())
            await invalidator.stop(functools.partial(abort, device))
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            files.attach(NoKernel())
            await invalidator.stop(functools.partial(abort, device))
            await trio.to_thread.run_sync(mounted.leave if options.signals else mounted.unmount)
            await files.close(patience_s=math.inf)


def build(
    files: Files, device: int, options: MountOptions, meter: Meter | None = None
) -> tuple[Operations, Relay, Notifier]:
    """Put together what serves a connection."""
    inodes = Inodes(options.root)
    inodes.report_to(files.client.unlinked)
    notifier = Notifier(device)
    entries = Entries(outward(options.root, notifier.expire))
    invalidator = Invalidator(
        inodes, outward(options.root, notifier.drop), entries.end, notifier.store
    )
    operations = Operations(files, inodes, invalidator, entries)
    operations.replies.permissions.callers = Callers(squash=options.root_squash)
    wanted = WANTED | LOCKS if hasattr(files, "setlk") else WANTED
    if not options.root_squash:  # which needs the user of every request
        wanted = wanted | IDMAP
    if options.exclusive:
        wanted = wanted | Init.WRITEBACK_CACHE
    table = operations.table()
    if options.read_only:
        table = narrowed.read_only(table)
    if options.root != ROOT_INO:
        operations.replies.root = options.root
        table = narrowed.confined(table, options.root, inodes)
        wanted &= ~Init.EXPORT_SUPPORT
    if meter is not None:
        table = meter.wrap(table)
    session = Relay(device, table, files.client.landing, wanted=wanted, agreed=operations.agreed)
    return operations, session, notifier


async def _end_on_signal(
    serving: trio.CancelScope,
    write_back: Callable[[], None],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Write back while the mount is served still; then end it."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        async for number in signals:
            _LOG.info("mount_ends", signal=signal.Signals(number).name)
            with trio.move_on_after(WRITE_BACK_S):
                await trio.to_thread.run_sync(write_back, abandon_on_cancel=True)
            serving.cancel()
            return


class Leaving:
    """Makes a mount ready to be given to another process."""

    def __init__(
        self, files: Files, operations: Operations, session: Relay, notifier: Notifier
    ) -> None:
        self._files = files
        self._operations = operations
        self._session = session
        self._notifier = notifier

    async def prepare(self, taker: Hello) -> State:
        """Settle what is under way, commit, drop what the kernel caches; give what is to be told.

        Raises why that is not possible now. `stay` is to follow if nobody takes it.
        """
        deadline = trio.current_time() + PATIENCE_S
        operations = self._operations
        if operations.flags & Init.ALLOW_IDMAP and IDMAP_FEATURE not in taker.features.split():
            raise Refused(
                "the new daemon's version cannot serve a mount that allows id mappings; "
                "unmount and mount again"
            )
        await self._session.settle(deadline)
        unanswered = self._session.unanswered
        if unanswered and not taker.takes_requests and not operations.flags & Init.HAS_RESEND:
            raise Refused(
                f"{len(unanswered)} programs wait for locks, and the new daemon's version cannot "
                "go on with that on this kernel; end them, or unmount and mount again"
            )
        await operations.replies.around.pause()
        handed = await self._files.hand_over(deadline)
        counts = operations.replies.inodes.counts()
        # no lease will be told of to whoever has the kernel below: what it may use ends now
        await trio.to_thread.run_sync(self._notifier.drop_attributes, [ROOT_NODE, *counts])
        await operations.replies.entries.over()
        return State(
            files=handed,
            agreed=operations.flags,
            counts=counts,
            tainted=operations.replies.inodes.doubtful(),
            root=operations.replies.root or ROOT_INO,
            unanswered=unanswered,
        )

    def stay(self) -> None:
        """Go on: nobody has taken the mount. The next `serve` takes up what waited."""
        self._files.keep_on()
        self._operations.replies.around.paused = False

    def take_up(self, state: State) -> None:
        """Go on with what another process has read and not answered."""
        if state.unanswered is not None:
            self._session.unanswered = state.unanswered
        elif self._operations.flags & Init.HAS_RESEND:
            self._notifier.resend()
