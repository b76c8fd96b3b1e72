"""The dispatch table that maps FUSE opcodes to handler methods."""

from __future__ import annotations

import functools
import os
from collections.abc import Awaitable, Callable

import trio

from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.attachment import device_of
from cfs.fs.gateway.fuse.bound_files import BoundFiles
from cfs.fs.gateway.fuse.inode_limit import InodeLimit, Prune
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel.attributes import Attributes
from cfs.fs.gateway.fuse.kernel.contents import Contents
from cfs.fs.gateway.fuse.kernel.controls import Controls
from cfs.fs.gateway.fuse.kernel.directories import Directories
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.flags import Init
from cfs.fs.gateway.fuse.kernel.handover import State
from cfs.fs.gateway.fuse.kernel.heirs import Heirs
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.names import Names
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.programs import forget_ended, with_programs
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply, Replies
from cfs.fs.gateway.fuse.kernel.revalidation import with_revalidation
from cfs.fs.gateway.fuse.kernel.spans import Spans
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.mappings import Mappings
from cfs.net.tasks import open_tasks, try_start

AFTER_LOOKUP = (
    Opcode.GETATTR,
    Opcode.STATX,
    Opcode.SETATTR,
    Opcode.READLINK,
    Opcode.OPEN,
    Opcode.STATFS,
    Opcode.GETXATTR,
    Opcode.LISTXATTR,
    Opcode.SETXATTR,
    Opcode.REMOVEXATTR,
)
"""The requests that a system call sends to the inode at the end of its path."""


class Operations:
    """The FUSE handlers of one mount and its negotiated capabilities."""

    def __init__(
        self, files: Files, inodes: Inodes, invalidator: Invalidator, entries: Entries
    ) -> None:
        replies = self.replies = Replies(files, inodes, invalidator, entries)
        self._attributes = Attributes(replies)
        self._names = Names(replies)
        self._directories = Directories(replies)
        self._contents = Contents(replies, self._attributes)
        self.finish_write = self._contents.finish_write
        self._spans = Spans(replies, self._contents)
        self._controls = Controls(replies)
        self.flags = 0
        """The flags negotiated in FUSE INIT."""
        self.initialized = trio.Event()
        """Set when FUSE INIT is answered; waiters run only after the reply is sent."""
        self.on_agreed: Callable[[], None] = lambda: None
        """Called once the flags are known, before any other request is served."""

    def restore(self, state: State) -> None:
        """Restore the kernel-facing state that the previous mount daemon handed over."""
        self.agreed(state.agreed)
        self.replies.inodes.restore(state.counts, state.tainted)
        self.replies.moves.inherited = True
        for file in state.files.files:  # a READ of that daemon may have overtaken a queued write
            self.replies.page_writes.reads.note(file.ino, 0, SIZE_MAX)
        for handle, ino in state.files.directories:
            self._directories.restore_handle(handle, ino)
            self.replies.aliases.unconfirmed.add(ino)
        if state.files.unstored is not None and not state.agreed & Init.WRITEBACK_CACHE:
            # Even a kernel that resends fails the one write that the dead daemon was reading.
            lost = set(state.files.unstored)
            for file in state.files.files:
                may_have_failed = file.ino in lost or not state.agreed & Init.HAS_RESEND
                if file.fh == state.interrupted or (may_have_failed and file.flags & os.O_DIRECT):
                    self.replies.failed_writes.note(file.ino, file.fh)

    def agreed(self, flags: int) -> None:
        """Configure the handlers for the flags negotiated in FUSE INIT."""
        self.flags = flags
        self.initialized.set()
        replies, contents = self.replies, self._contents
        permissions = replies.permissions
        permissions.kernel_strips_group_id = bool(flags & Init.ALLOW_IDMAP)  # Linux 6.0 and 6.12
        permissions.kernel_flags_set_ids = bool(flags & Init.HANDLE_KILLPRIV_V2)
        self._attributes.extended_setxattr = bool(flags & Init.SETXATTR_EXT)
        contents.drops_first = bool(flags & Init.DIRECT_IO_ALLOW_MMAP)  # both came with Linux 6.6
        replies.inodes.writes_back = bool(flags & Init.WRITEBACK_CACHE)
        if not replies.inodes.writes_back:
            replies.files.expect_mapped_pages(are_resent=bool(flags & Init.HAS_RESEND))
            replies.files.client.locks.pages.mappings = Mappings(
                replies.files.handles, replies.page_writes
            )
        contents.open_flags = ~os.O_APPEND if replies.inodes.writes_back else -1
        # with cached entries, the kernel would let a squashed root traverse any directory
        replies.entries.enabled = bool(
            flags & Init.HAS_EXPIRE_ONLY and not permissions.callers.squash
        )
        self.on_agreed()

    async def finish_closes(self, catch_up: Callable[[], Awaitable[None]], ino: int) -> None:
        """Wait until a file's closed descriptors have released their locks.

        `catch_up` waits for the requests that the kernel has queued, which may include a RELEASE.
        """
        files = self.replies.files
        fhs = (fh for record in files.client.locks.of(ino).values() for fh in record.fhs)
        if any(fh in files.handles.files and files.handle(fh).may_be_closed for fh in fhs):
            await catch_up()
        await self._contents.released(ino)

    @functools.cached_property
    def _heirs(self) -> Heirs:
        files, control = self.replies.files, self.replies.control
        return Heirs(files.handles, files.client.programs, lambda: control.device)

    def table(self, *, names_programs: bool = True) -> dict[int, Handler]:
        """Return the FUSE handlers by opcode. Opcodes without a handler fail with ENOSYS."""
        attributes, names, directories = self._attributes, self._names, self._directories
        contents, spans, controls = self._contents, self._spans, self._controls
        table: dict[int, Handler] = {
            Opcode.LOOKUP: names.lookup,
            Opcode.FORGET: names.forget,
            Opcode.GETATTR: attributes.getattr,
            Opcode.SETATTR: attributes.setattr,
            Opcode.READLINK: names.readlink,
            Opcode.SYMLINK: names.symlink,
            Opcode.MKNOD: names.mknod,
            Opcode.MKDIR: names.mkdir,
            Opcode.UNLINK: names.unlink,
            Opcode.RMDIR: names.rmdir,
            Opcode.RENAME: names.rename,
            Opcode.LINK: names.link,
            Opcode.OPEN: contents.open,
            Opcode.READ: contents.read,
            Opcode.WRITE: contents.write,
            Opcode.STATFS: attributes.statfs,
            Opcode.RELEASE: contents.release,
            Opcode.FSYNC: contents.fsync,
            Opcode.SETXATTR: attributes.setxattr,
            Opcode.GETXATTR: attributes.getxattr,
            Opcode.LISTXATTR: attributes.listxattr,
            Opcode.REMOVEXATTR: attributes.removexattr,
            Opcode.FLUSH: contents.flush,
            Opcode.OPENDIR: directories.opendir,
            Opcode.READDIR: directories.readdir,
            Opcode.RELEASEDIR: directories.releasedir,
            Opcode.FSYNCDIR: directories.fsyncdir,
            Opcode.GETLK: spans.getlk,
            Opcode.SETLK: spans.setlk,
            Opcode.SETLKW: spans.setlk,
            Opcode.ACCESS: spans.unsupported,
            Opcode.CREATE: contents.create,
            Opcode.BMAP: spans.unsupported,
            Opcode.IOCTL: controls.ioctl,
            Opcode.POLL: spans.unsupported,
            Opcode.BATCH_FORGET: names.batch_forget,
            Opcode.FALLOCATE: spans.fallocate,
            Opcode.READDIRPLUS: directories.readdirplus,
            Opcode.RENAME2: names.rename2,
            Opcode.LSEEK: spans.lseek,
            Opcode.COPY_FILE_RANGE: spans.copy_file_range,
            Opcode.SYNCFS: attributes.syncfs,
            Opcode.TMPFILE: contents.tmpfile,
            Opcode.STATX: attributes.statx,
            Opcode.COPY_FILE_RANGE_64: spans.copy_file_range,
        }
        table |= {opcode: self._after_lookup(table[opcode]) for opcode in AFTER_LOOKUP}
        table = self.replies.moves.lull.watching(table)
        if names_programs:
            table = with_programs(table, self.replies.files.handles, self._heirs)
        return with_revalidation(table, self.replies.entries, self._start)

    def _after_lookup(self, handler: Handler) -> Handler:
        """Wrap a handler whose inode may have been replaced; only one that waits can find that."""

        async def finish(request: Request, work: PendingReply) -> bytes:
            try:
                return await work
            except FsError as error:
                asked = request.node, request.pid, request.opcode
                raise await self.replies.replaced.error_for(*asked, error) from None

        def handle(request: Request) -> HandlerResult:
            reply = handler(request)
            return reply if reply is None or isinstance(reply, bytes) else finish(request, reply)

        return handle

    def _start(self, function: Callable[..., Awaitable[None]], *arguments: object) -> None:
        try_start(self.replies.files.client.nursery, function, *arguments)

    async def run(self, mountpoint: str, prune: Prune | None = None) -> None:
        """Do the mount's background work until cancelled."""
        replies = self.replies
        replies.control.device = device_of(mountpoint)
        for ino in replies.inodes.tainted & replies.files.open_inodes():
            replies.invalidator.taint(ino)  # inherited pages, which a mapping may be using
        replies.files.client.locks.end_inherited()
        async with open_tasks() as nursery:
            nursery.start_soon(replies.prefetcher.run)
            nursery.start_soon(InodeLimit(replies.inodes, mountpoint, prune).run)
            if replies.control.device is not None and replies.overlay is None:  # no private mount
                nursery.start_soon(BoundFiles(replies.files, replies.control.device).run)
            nursery.start_soon(forget_ended, replies.files.client.ledger, self._heirs)
            nursery.start_soon(replies.moves.run, mountpoint, replies.root or ROOT_INO)
