"""Serves the file system at a mount point directly over /dev/fuse, from mount to shutdown.

A process may serve several mounts, but each needs its own `Files`. The kernel caches data under the
leases of that `Files`, and is not notified of changes that other users of the same `Files` make.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Collection

import trio

from cfs.core.errors import Refused
from cfs.core.ids import ROOT_INO
from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.files import Files
from cfs.fs.client.handover import ClientState
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.gateway.fuse.attachment import MountOptions, device_of, raise_readahead
from cfs.fs.gateway.fuse.callers import ROOT_NODE, Callers, is_elsewhere, with_root_node
from cfs.fs.gateway.fuse.ending import end_on_signal, invalidating
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel import group_writes, restrictions
from cfs.fs.gateway.fuse.kernel.adapter import Adapter
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.flags import Init
from cfs.fs.gateway.fuse.kernel.handover import (
    DRAIN_TIMEOUT_S,
    IDMAP_FEATURE,
    HandoverSocket,
    Hello,
    InheritedMount,
    State,
)
from cfs.fs.gateway.fuse.kernel.message import HEAD_BYTES
from cfs.fs.gateway.fuse.kernel.metering import Meter
from cfs.fs.gateway.fuse.kernel.mountpoint import Mountpoint, attach
from cfs.fs.gateway.fuse.kernel.notify import Notifier
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.kernel.relay import Relay
from cfs.fs.gateway.fuse.kernel.revival import KeeperLink, at_most_once, restarting
from cfs.fs.gateway.fuse.kernel.session import IDMAP, LOCKS, WANTED
from cfs.fs.gateway.fuse.kernel.streaming import StreamingSession
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.page_writes import DIRTY_BYTES_MAX

SHUTDOWN_GRACE_S = 2.0
"""Grace period for in-flight FUSE requests when the mount shuts down."""
SYNCFS_S = 20.0
"""Timeout for syncing the mount and its submounts when a signal stops it."""


async def serve_mount(
    files: Files,
    mountpoint: str,
    *,
    options: MountOptions,
    handover: HandoverSocket | None = None,
    keeper: KeeperLink | None = None,
    taken: InheritedMount | None = None,
    attached: Mountpoint | None = None,
    meter: Meter | None = None,
    adapter: Adapter | None = None,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Mount the file system and serve until unmounted, SIGTERM, SIGINT or cancelled.

    Another process may take the mount over through `handover`; this process then exits without
    returning. The successor passes the state that it received as `taken`. `meter` collects request
    metrics. A caller that needs the FUSE connection mounts it first and passes it as `attached`.
    With `keeper`, another daemon continues the mount if this process is killed.

    All changes are committed on return. A mount that was not unmounted stays in place and fails
    with ENOTCONN, so that nothing is written to the directory below; if `options.signals` is off,
    it is unmounted. Raises OSError or Refused if mounting fails, and any error from the final
    commit. `files` is closed on return, so its nursery may exit.
    """
    if attached is not None:
        mounted = attached
    elif taken is None:
        mounted = await trio.to_thread.run_sync(attach, mountpoint, options)
    else:
        mounted = Mountpoint(mountpoint, taken.device, guard=taken.guard)
    device = device_of(mountpoint)
    revived = keeper is not None and keeper.is_revival
    operations, session, notifier = build(
        files, mounted.shared, options, meter, revived=revived, adapter=adapter
    )
    invalidator = operations.replies.invalidator
    if taken is not None:
        operations.restore(taken.state)
    transfer = MountTransfer(files, operations, session, notifier, keeper)

    async def work() -> None:
        async with restarting(keeper, files):
            await operations.run(mountpoint, notifier.prune)

    try:
        # The inner uses of `restarting` come before `invalidating` can abort the connection.
        async with (
            restarting(keeper, files),
            trio.open_nursery() as nursery,
            invalidating(files, invalidator, device, nursery),
        ):
            nursery.start_soon(work)
            if options.signals:
                write_back = functools.partial(_write_back, operations, mounted, keeper)
                await nursery.start(end_on_signal, write_back, nursery.cancel_scope.cancel)
            await nursery.start(transfer.insure, mounted.device)
            nursery.start_soon(raise_readahead, mountpoint, device, operations.initialized)
            task_status.started()
            if handover is not None:
                await nursery.start(handover.run, session.pause)
            if taken is not None:
                transfer.resume(taken.state)
            async with restarting(keeper, files), trio.open_nursery() as waiting:
                while await session.serve(waiting):
                    assert handover is not None
                    await handover.hand_over(transfer.prepare, *mounted.descriptors())
                    transfer.abort()
                waiting.cancel_scope.deadline = trio.current_time() + SHUTDOWN_GRACE_S
    finally:
        with trio.CancelScope(shield=True):
            if keeper is not None:
                keeper.end()
            await trio.to_thread.run_sync(mounted.leave if options.signals else mounted.unmount)
            await files.close(patience_s=math.inf)


def build(
    files: Files,
    shared: Descriptor,
    options: MountOptions,
    meter: Meter | None = None,
    *,
    revived: bool = False,
    adapter: Adapter | None = None,
) -> tuple[Operations, Relay, Notifier]:
    """Build the handlers, session and notifier for a FUSE connection."""
    inodes = Inodes(options.root)
    inodes.report_to(files.client)
    files.handles.is_elsewhere = is_elsewhere
    inodes.on_cache = files.client.recovery_log.cached
    notifier, device = Notifier(shared), shared.number
    expire = notifier.expire if adapter is None else functools.partial(_expire, notifier, adapter)
    held = files.client.delegations
    entries = Entries(with_root_node(options.root, expire), held.has_turn, held.is_delegated)
    drop = functools.partial(_drop_growing, notifier, files) if options.exclusive else notifier.drop
    invalidator = Invalidator(
        inodes,
        with_root_node(options.root, drop),
        entries.end,
        notifier.store,
        notifier.extend,
        entries.has_any,
        notifier.drop_range,
    )
    operations = Operations(files, inodes, invalidator, entries)
    operations.replies.aliases.invalidate = with_root_node(options.root, notifier.drop_entry)
    operations.replies.moves.lull.invalidate = with_root_node(options.root, notifier.drop)
    operations.replies.renumber = options.renumber
    operations.replies.control.enabled = options.control
    operations.replies.permissions.callers = Callers(squash=options.root_squash)
    wanted = WANTED | LOCKS if hasattr(files, "setlk") else WANTED
    if not options.root_squash:  # root squash needs the uid of every request
        wanted = wanted | IDMAP
    if options.exclusive:
        wanted = wanted | Init.WRITEBACK_CACHE
    table = operations.table(names_programs=adapter is None)  # a gateway serves many users
    table = group_writes.wrap(table, files) if options.group_writes else table
    if revived:
        table = at_most_once(table, operations)
    if options.read_only:
        table = restrictions.read_only(table)
    if options.root != ROOT_INO:
        operations.replies.root = operations.replies.control.root = options.root
        is_subdirectory = options.root != files.client.root
        table = restrictions.rooted(table, options.root, inodes if is_subdirectory else None)
        wanted = wanted & ~Init.EXPORT_SUPPORT if is_subdirectory else wanted
    if adapter is not None:
        table, operations.replies.shown = adapter.wrap(table), adapter.shown
        operations.replies.overlay = adapter.overlay
    if meter is not None:
        table = meter.wrap(table)
    fetcher = files.client.fetches
    native = fetcher.native if isinstance(fetcher, Fetcher) else None
    session = (Relay if native is None else StreamingSession)(
        device,
        table,
        files.client.receive_buffer,
        wanted=wanted,
        agreed=operations.agreed,
        on_io_error=files.client.count_io_error,
    )
    files.handles.finish_closes = functools.partial(operations.finish_closes, session.catch_up)
    session.release_write_backs = operations.replies.page_writes.release
    session.children = operations.replies.moves.children
    operations.replies.page_writes.catch_up = session.catch_up
    operations.replies.page_writes.races.cached_pages = session.cached_pages
    if isinstance(session, StreamingSession) and native is not None:
        session.share(operations.replies, native, meter)
        if adapter is None:  # the engine would bypass it
            session.allow_writes(operations)
    return operations, session, notifier


async def _write_back(
    operations: Operations, mounted: Mountpoint, keeper: KeeperLink | None
) -> None:
    """Take over all that the kernel has cached for a mount that a signal ends."""
    if keeper is not None:
        keeper.forbid_restart()  # a SIGKILL that follows is meant to end the mount too
    with trio.move_on_after(SYNCFS_S):
        await trio.to_thread.run_sync(mounted.write_back, abandon_on_cancel=True)
    await operations.replies.page_writes.end()


class MountTransfer:
    """Prepares a mount for another daemon, by handover or after a crash, and resumes it."""

    def __init__(
        self,
        files: Files,
        operations: Operations,
        session: Relay,
        notifier: Notifier,
        keeper: KeeperLink | None = None,
    ) -> None:
        self._files = files
        self._operations = operations
        self._session = session
        self._notifier = notifier
        self._keeper = keeper

    async def insure(self, device: int, *, task_status: trio.TaskStatus[None]) -> None:
        """Keep the mount recoverable after a crash, until cancelled; start before serving."""
        keeper, log = self._keeper, self._files.client.recovery_log
        if keeper is None or not keeper.start_log(log, self._current()):
            task_status.started()
            return
        self._session.read_heads_into(log.head(HEAD_BYTES))
        self._operations.on_agreed = functools.partial(keeper.hold, log, self._current, device)
        if self._operations.initialized.is_set():
            self._operations.on_agreed()
        task_status.started()
        await keeper.run(log, self._current)

    def _current(self) -> State:
        return self._state(self._files.state())

    def _state(self, files: ClientState, unanswered: tuple[bytes, ...] = ()) -> State:
        replies = self._operations.replies
        return State(
            files=files,
            agreed=self._operations.flags,
            counts=replies.inodes.counts(),
            tainted=replies.inodes.with_pages(),
            root=replies.root or ROOT_INO,
            unanswered=unanswered,
        )

    async def prepare(self, successor: Hello) -> State:
        """Drain requests, commit, invalidate kernel caches and return the handover state.

        Raises CfsError if a handover is currently impossible. Call `abort` if no successor takes
        the mount.
        """
        deadline = trio.current_time() + DRAIN_TIMEOUT_S
        operations = self._operations
        if operations.flags & Init.ALLOW_IDMAP and IDMAP_FEATURE not in successor.features.split():
            raise Refused(
                "the new daemon's version cannot serve a mount that allows id mappings; "
                "unmount and mount again"
            )
        invalidator = operations.replies.invalidator
        await self._session.settle(deadline, invalidator.busy_inodes)
        if mapped := await self._files.client.locks.find_pages():  # the blanket locks end below
            drops = [invalidator.drop_range(ino, 0, SIZE_MAX).done for ino in mapped]
            await self._session.settle(deadline, invalidator.busy_inodes, drops)
        unanswered = self._session.unanswered
        if unanswered and not successor.takes_requests and not operations.flags & Init.HAS_RESEND:
            raise Refused(
                f"{len(unanswered)} programs wait for locks, and the new daemon's "
                "version cannot resume their requests on this kernel; stop them, or "
                "unmount and mount again"
            )
        await operations.replies.prefetcher.pause()
        handed = await self._files.hand_over(deadline)
        counts = operations.replies.inodes.counts()
        # the successor will not receive recalls for these leases, so expire the kernel's caches now
        await trio.to_thread.run_sync(self._notifier.drop_attributes, [ROOT_NODE, *counts])
        await operations.replies.entries.wait_expired()
        if self._keeper is not None:
            self._keeper.pause()
        return self._state(handed, unanswered)

    def abort(self) -> None:
        """Resume service after a failed mount handover.

        The next `serve` restarts blocked requests.
        """
        if self._keeper is not None:
            self._keeper.resume()
        self._files.keep_on()
        self._operations.replies.prefetcher.paused = False

    def resume(self, state: State) -> None:
        """Resume the FUSE requests that the previous daemon read but did not answer."""
        if state.unanswered is not None:
            self._session.unanswered = state.unanswered
        elif self._operations.flags & Init.HAS_RESEND:
            self._notifier.resend()


def _drop_growing(notifier: Notifier, files: Files, ino: int, attributes_only: bool) -> None:  # noqa: FBT001 the port's shape
    """Invalidate an inode without following a program that keeps adding dirty pages to it."""
    file = files.client.inodes.file(ino)
    if attributes_only or file is None:
        notifier.drop(ino, attributes_only)
    else:
        ahead = min(file.size + DIRTY_BYTES_MAX, sys.maxsize)
        notifier.drop_range(ino, ahead, 0)
        notifier.drop_range(ino, 0, ahead)


def _expire(notifier: Notifier, adapter: Adapter, parent: int, names: Collection[bytes]) -> None:
    """Expire directory entries under both of the names by which the kernel may know them."""
    notifier.expire(parent, {*names, *map(adapter.shown, names)})
