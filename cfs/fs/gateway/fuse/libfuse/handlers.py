"""The handlers of a pyfuse3 mount, which translate FUSE requests to client calls.

The kernel caches attributes and pages for the guaranteed remainder of the lease, or until a recall.
It never caches directory entries; `Files` serves lookups from its leased cache. The write-back
cache stays off, so that the daemon controls sizes, timestamps and the order of writes and renames.
The kernel checks permissions (`default_permissions`), and `permissions` decides which are checked
again.

pyfuse3 cannot stop the kernel from applying the umask, so the umask applies even under a default
ACL. With libfuse the kernel clears set-id bits, except for O_TRUNC, which is handled here.

Files opened with O_APPEND bypass the page cache. The kernel would append at the last size it saw,
which another client may have changed, whereas `Files` appends at the true end.

pyfuse3 hides the flags of a write, so those of the open apply. The kernel follows a synchronous
write with FSYNC only if it went through the page cache or was not asynchronous. A write through a
file opened with O_DIRECT may therefore carry an unseen RWF_DSYNC, and is always made durable. Any
write that could be a mapping's write-back is treated as one.
"""

# ruff: noqa: ARG002  pyfuse3 names the arguments of its handlers
from __future__ import annotations

import errno
import functools
import os
import stat
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Concatenate, ParamSpec, TypeVar

import msgspec
import pyfuse3

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import CfsError, FsError
from cfs.core.meta import access
from cfs.fs.client.databases import SHARED_MEMORY_SUFFIXES
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import inode_of, reported
from cfs.fs.gateway.errnos import LOGGED_ERRNOS, errno_of
from cfs.fs.gateway.fuse.callers import Callers, Capability, with_root_node
from cfs.fs.gateway.fuse.failed_writes import FailedWrites
from cfs.fs.gateway.fuse.invalidate import PAGE, Invalidator
from cfs.fs.gateway.fuse.kernel import whiteout
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.libfuse.device import Device
from cfs.fs.gateway.fuse.libfuse.listing import Listing
from cfs.fs.gateway.fuse.page_reads import read_pages
from cfs.fs.gateway.fuse.page_writes import PageWrites
from cfs.fs.gateway.fuse.permissions import Permissions
from cfs.fs.gateway.fuse.replaced_files import ReplacedFiles
from cfs.fs.gateway.subtree import inode_in
from cfs.net.log import LOG

_G = TypeVar("_G", bound="FuseHandlers")
_P = ParamSpec("_P")
_R = TypeVar("_R")

_PRESENT_NS = 10**9
BLOCK = 4096
REQUEST_BYTES = 1 << 20
NAME_BYTES_MAX = 255
COOKIE_START, COOKIE_SELF, COOKIE_PARENT = 0, 1, 2
"""Readdir cookies for the start, after `.` and after `..`. Real entries have larger ones."""


def translate_errors(
    method: Callable[Concatenate[_G, _P], Coroutine[Any, Any, _R]],
) -> Callable[Concatenate[_G, _P], Coroutine[Any, Any, _R]]:
    """Convert a handler's exceptions to FUSEError; any other would end the mount."""

    @functools.wraps(method)
    async def handler(self: _G, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        try:
            return await method(self, *args, **kwargs)
        except pyfuse3.FUSEError:
            raise
        except CfsError as error:
            number = errno_of(error)
            if number in LOGGED_ERRNOS:
                LOG.warning("fuse_error", operation=method.__name__, error=str(error))
            raise pyfuse3.FUSEError(number) from None
        except Exception:  # noqa: BLE001 a defect must not end the mount
            LOG.exception("fuse_defect", operation=method.__name__)
            raise pyfuse3.FUSEError(errno.EIO) from None

    return handler  # type: ignore[return-value]  # wraps hides that `self` is positional


def _after_lookup(
    method: Callable[Concatenate[_G, _P], Coroutine[Any, Any, _R]],
) -> Callable[Concatenate[_G, _P], Coroutine[Any, Any, _R]]:
    """Wrap a handler whose inode may have been replaced; its last argument is the context."""

    @functools.wraps(method)
    async def handler(self: _G, node: int, *args: Any) -> _R:
        try:
            return await method(self, node, *args)  # type: ignore[arg-type, call-arg]
        except FsError as error:
            asked = self._inode_of(node), args[-1].pid, method
            raise await self.replaced.error_for(*asked, error) from None

    return handler  # type: ignore[return-value]  # wraps hides that `self` is positional


class FuseHandlers(pyfuse3.Operations):
    """The FUSE request handlers of a pyfuse3 mount."""

    enable_acl = True

    def __init__(
        self, files: Files, *, root: int = 1, squash: bool = False, renumber: bool = False
    ) -> None:
        super().__init__()
        self._node_of = functools.partial(reported, renumber=renumber)
        """pyfuse3 uses `st_ino` as the node id."""
        self.files = files
        self.root = root
        self.inodes = Inodes(root)
        self.inodes.report_to(files.client)
        self.permissions = Permissions(files, self.inodes, Callers(squash=squash))
        self._caller, self._creator = self.permissions.caller, self.permissions.creator
        self._device: Device
        self.invalidator = Invalidator(
            self.inodes, with_root_node(root, self._invalidate), notify_range=self._invalidate_range
        )
        self.page_writes = PageWrites(files, self.inodes, self.invalidator)
        self.is_ending = False
        """Whether a signal has started the last write-back."""
        self.supports_dot_lookup = root == files.client.root
        self._listings: dict[int, Listing] = {}
        self._failed_writes = FailedWrites(files)
        self._directories = {root}
        """The directories among the kernel's inodes."""
        self._shared_memory: set[int] = set()
        """The kernel's inodes whose names are those of a database's mapped file."""
        self.replaced = ReplacedFiles(files, self._directories.__contains__)

    def attach(self, device: Device) -> None:
        """Set the mount's connection, before the first request."""
        self._device = device
        self.page_writes.catch_up = device.catch_up

    # --- node ids

    def _invalidate(self, ino: int, attributes_only: bool) -> None:  # noqa: FBT001 the port's shape
        pyfuse3.invalidate_inode(self._node_of(ino), attributes_only)

    def _invalidate_range(self, ino: int, offset: int, length: int) -> None:
        self._device.notifier.drop_range(self._node_of(ino), offset, length)

    def _inode_of(self, node: int) -> int:
        """Map a FUSE node id to an inode. Subdirectory mounts accept only looked-up nodes."""
        node = inode_of(node)
        if self.supports_dot_lookup:
            return self.root if node == pyfuse3.ROOT_INODE else node
        try:
            return inode_in(self.root, node, self.inodes.is_cached)
        except FsError as error:
            raise pyfuse3.FUSEError(error.errno) from None

    # --- attributes

    def _attributes(self, attr: Attr) -> pyfuse3.EntryAttributes:
        entry = pyfuse3.EntryAttributes()
        entry.st_ino = self._node_of(attr.ino)
        entry.generation = attr.generation
        entry.entry_timeout = 0
        stale = self.invalidator.pending(attr.ino)
        entry.attr_timeout = 0.0 if stale else self.files.trust_left_s(attr.ino)
        entry.st_mode = attr.mode
        entry.st_nlink = attr.nlink
        entry.st_uid = attr.uid
        entry.st_gid = attr.gid
        entry.st_rdev = attr.rdev
        entry.st_size = len(attr.target) if stat.S_ISLNK(attr.mode) else attr.size
        entry.st_blksize = REQUEST_BYTES
        entry.st_blocks = (self.page_writes.shown(attr).allocated + 511) // 512
        entry.st_atime_ns = attr.atime_ns
        entry.st_mtime_ns = attr.mtime_ns
        entry.st_ctime_ns = attr.ctime_ns
        return entry

    async def _report(self, attr: Attr, *, set_here: bool = False) -> pyfuse3.EntryAttributes:
        """Return attributes for the kernel, once a stale zero-padded last page is invalidated."""
        await self.invalidator.before_size(attr.ino, attr.size)
        self.inodes.reported(attr, set_here=set_here)
        return self._attributes(attr)

    async def _entry(self, attr: Attr, *, overwrites: bool = False) -> pyfuse3.EntryAttributes:
        """Return a directory entry for the kernel and increment its lookup count.

        `overwrites` marks a LINK, or a CREATE that may have found an existing file.
        """
        await self.invalidator.before_size(attr.ino, attr.size)
        entry = self._attributes(attr)
        overwrites = overwrites and self.inodes.is_cached(attr.ino)
        if not self.inodes.may_cache_reply(attr.ino, overwrites=overwrites):
            entry.attr_timeout = 0
        self._looked_up(attr)
        self.inodes.reported(attr)
        return entry

    def _looked_up(self, attr: Attr) -> None:
        self.inodes.looked_up(attr.ino)
        if stat.S_ISDIR(attr.mode):
            self._directories.add(attr.ino)

    @translate_errors
    async def lookup(self, parent_inode: int, name: bytes, ctx: Any) -> pyfuse3.EntryAttributes:
        parent = self._inode_of(parent_inode)
        if self.replaced.needs_pins(ctx.pid):
            attr = await self.replaced.find_and_pin(ctx.pid, parent, name, caller=self._caller(ctx))
        else:
            attr = await self.files.lookup(parent, name, caller=self._caller(ctx))
        entry = await self._entry(attr)
        self._note_name(attr.ino, parent, name)
        if attr.ino == self.root != pyfuse3.ROOT_INODE:  # `..`, for a file handle
            entry.st_ino, entry.generation, entry.attr_timeout = pyfuse3.ROOT_INODE, 0, 0
        return entry

    async def forget(self, inode_list: Sequence[tuple[int, int]]) -> None:
        self.inodes.forget((inode_of(node), count) for node, count in inode_list)
        inos = (inode_of(node) for node, _ in inode_list)
        forgotten = [ino for ino in inos if not self.inodes.is_cached(ino)]
        self._directories.difference_update(forgotten)
        self._shared_memory.difference_update(forgotten)

    def _note_name(self, ino: int, parent: int, name: bytes) -> None:
        self.inodes.named(ino, parent, name)
        if name.endswith(SHARED_MEMORY_SUFFIXES):
            self._shared_memory.add(ino)

    @translate_errors
    @_after_lookup
    async def getattr(self, inode: int, ctx: Any) -> pyfuse3.EntryAttributes:
        inode = self._inode_of(inode)
        if self.invalidator.pending(inode):
            await self.invalidator.settled(inode)
        return await self._report(await self.files.getattr(inode))

    @translate_errors
    @_after_lookup
    async def setattr(
        self, inode: int, attr: Any, fields: Any, fh: int | None, ctx: Any
    ) -> pyfuse3.EntryAttributes:
        inode = self._inode_of(inode)
        mode = stat.S_IMODE(attr.st_mode) if fields.update_mode else None
        uid = attr.st_uid if fields.update_uid else None
        gid = attr.st_gid if fields.update_gid else None
        drop_ids = mode is not None and await self._clears_set_id(inode, mode)

        async def change(caller: Caller | None) -> Attr:
            return await self.files.setattr(
                inode,
                mode=None if drop_ids else mode,
                uid=uid,
                gid=gid,
                size=attr.st_size if fields.update_size else None,
                atime_ns=attr.st_atime_ns if fields.update_atime else None,
                mtime_ns=attr.st_mtime_ns if fields.update_mtime else None,
                now=self._sets_current_time(attr, fields),
                drop_ids=drop_ids,
                caller=caller,
                fh=fh if fields.update_size else None,
            )

        if fields.update_size:
            if fh is not None and (kept := await self._failed_writes.intercept(fh, attr.st_size)):
                return await self._report(kept)
            # permission was checked at open
            opened = fh is not None and self.files.handle(fh).writes
            changed = await change(None if opened else self._caller(ctx))
            self.inodes.truncated(inode, attr.st_size)
        else:
            changed = await self.permissions.as_owner(
                ctx, inode, change, mode=mode, uid=uid, gid=gid
            )
        return await self._report(changed, set_here=True)

    async def _clears_set_id(self, ino: int, mode: int) -> bool:
        """Return whether a mode change only clears set-id bits, as the kernel does on write."""
        before = (await self.files.getattr(ino)).mode
        return mode == stat.S_IMODE(access.without_ids(before)) != stat.S_IMODE(before)

    def _sets_current_time(self, attr: Any, fields: Any) -> bool:
        """Infer whether both timestamps are set to the current time; pyfuse3 hides that flag."""
        if not (fields.update_atime and fields.update_mtime):
            return bool(fields.update_size)
        now = self.files.client.clock.time_ns()
        return bool(max(abs(attr.st_atime_ns - now), abs(attr.st_mtime_ns - now)) < _PRESENT_NS)

    @translate_errors
    @_after_lookup
    async def readlink(self, inode: int, ctx: Any) -> bytes:
        return await self.files.readlink(self._inode_of(inode))

    # --- namespace changes

    @translate_errors
    async def mknod(
        self, parent_inode: int, name: bytes, mode: int, rdev: int, ctx: Any
    ) -> pyfuse3.EntryAttributes:
        return await self._entry(
            await self.files.mknod(
                self._inode_of(parent_inode),
                name,
                mode,
                rdev,
                umask=ctx.umask,
                **self._creator(ctx, mode),
            )
        )

    @translate_errors
    async def mkdir(
        self, parent_inode: int, name: bytes, mode: int, ctx: Any
    ) -> pyfuse3.EntryAttributes:
        return await self._entry(
            await self.files.mkdir(
                self._inode_of(parent_inode), name, mode, umask=ctx.umask, **self._creator(ctx)
            )
        )

    @translate_errors
    async def symlink(
        self, parent_inode: int, name: bytes, target: bytes, ctx: Any
    ) -> pyfuse3.EntryAttributes:
        return await self._entry(
            await self.files.symlink(
                self._inode_of(parent_inode), name, target, **self._creator(ctx)
            )
        )

    @translate_errors
    async def link(
        self, inode: int, new_parent_inode: int, new_name: bytes, ctx: Any
    ) -> pyfuse3.EntryAttributes:
        parent = self._inode_of(new_parent_inode)
        ino, caller = self._inode_of(inode), self._caller(ctx)
        linked = await self.files.link(ino, parent, new_name, caller=caller)
        return await self._entry(linked, overwrites=True)

    @translate_errors
    async def unlink(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        entry = self._inode_of(parent_inode), name
        await self.files.unlink(*entry, caller=await self.permissions.remover(ctx, entry))

    @translate_errors
    async def rmdir(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        entry = self._inode_of(parent_inode), name
        await self.files.rmdir(*entry, caller=await self.permissions.remover(ctx, entry))

    @translate_errors
    async def rename(
        self,
        parent_inode_old: int,
        name_old: bytes,
        parent_inode_new: int,
        name_new: bytes,
        flags: int,
        ctx: Any,
    ) -> None:
        move = (
            self._inode_of(parent_inode_old),
            name_old,
            self._inode_of(parent_inode_new),
            name_new,
        )
        caller = await self.permissions.remover(ctx, move[:2], move[2:])
        if flags & ~pyfuse3.RENAME_NOREPLACE == whiteout.WHITEOUT:
            await whiteout.move(
                self.files,
                move,
                flags,
                temporary=b".whiteout-%d" % ctx.pid,
                caller=caller,
                creator=self._creator(ctx),
            )
            return
        if flags & ~(pyfuse3.RENAME_EXCHANGE | pyfuse3.RENAME_NOREPLACE):
            raise pyfuse3.FUSEError(errno.EINVAL)
        await self.files.rename(*move, flags, caller=caller)
        for name in (move[:2], move[2:]) if flags & pyfuse3.RENAME_EXCHANGE else (move[2:],):
            self.inodes.named(self.files.said(*name) or 0, *name)

    # --- directories

    @translate_errors
    async def opendir(self, inode: int, ctx: Any) -> int:
        inode = self._inode_of(inode)
        fh = await self.files.opendir(inode, caller=self._caller(ctx))
        self._listings[fh] = Listing(inode)
        return fh

    @translate_errors
    async def readdir(self, fh: int, start_id: int, token: Any) -> None:
        listing = self._listings[fh]
        cookie = start_id
        if cookie < COOKIE_PARENT:
            if not await self._add_dots(listing.ino, cookie, token):
                return
            cookie = COOKIE_START
        elif cookie == COOKIE_PARENT:
            cookie = COOKIE_START
        inside, has_entries = listing.seek(cookie), False
        while not has_entries:  # a recall waits for their arrival, and the next batch may need it
            if not inside:
                listing.entries = await self.files.readdir(fh, cookie, prompt=True)
                listing.index = 0
                if not listing.entries:
                    return
            while listing.index < len(listing.entries):
                listed = listing.entries[listing.index]
                if (added := await self._add_entry(listed, token)) is None:
                    return
                has_entries |= added
                cookie = listed.cookie
                listing.index += 1
            inside = False

    async def _add_entry(self, listed: Listed, token: Any) -> bool | None:
        """Add an entry to a readdir reply; return False if it is deleted, and None if that is full.

        pyfuse3 cannot omit delayed attributes. But Linux lists an entry that has no file type,
        caches nothing of it, and forgets its inode at once.
        """
        if (attr := self.files.fresh(listed)) is not None:
            entry = await self._report(attr)
            if not self.inodes.may_cache_reply(attr.ino):
                entry.attr_timeout = 0
        elif listed.is_delayed:
            entry = pyfuse3.EntryAttributes()
            entry.st_ino, entry.st_mode = self._node_of(listed.ino), 0
        else:
            return False
        if not pyfuse3.readdir_reply(token, listed.name, entry, listed.cookie):
            return None
        if attr is None:
            self.inodes.looked_up(listed.ino)
        else:
            self._looked_up(attr)
        return True

    async def _add_dots(self, ino: int, cookie: int, token: Any) -> bool:
        """Add `.` and `..` to a readdir reply; return False if it is full."""
        directory = await self.files.getattr(ino)
        if cookie == COOKIE_START and not pyfuse3.readdir_reply(
            token, b".", self._attributes(directory), COOKIE_SELF
        ):
            return False
        # report only the parent's inode number: the parent may be inaccessible to this listing
        parent = ino if ino == self.root else directory.parent
        above = msgspec.structs.replace(directory, ino=parent or ino)
        return bool(pyfuse3.readdir_reply(token, b"..", self._attributes(above), COOKIE_PARENT))

    @translate_errors
    async def releasedir(self, fh: int) -> None:
        self._listings.pop(fh, None)
        await self.files.releasedir(fh)

    @translate_errors
    async def fsyncdir(self, fh: int, datasync: bool) -> None:  # noqa: FBT001
        await self.files.fsyncdir(fh)

    # --- open files

    def _info(self, fh: int, ino: int, flags: int) -> pyfuse3.FileInfo:
        writes = flags & os.O_ACCMODE != os.O_RDONLY
        if writes:
            self.page_writes.writers_changed(ino)
        return pyfuse3.FileInfo(
            fh=fh,
            direct_io=bool(writes and flags & os.O_APPEND),
            keep_cache=self.inodes.may_keep(ino, self.files.lease_epoch(ino)),
        )

    @translate_errors
    @_after_lookup
    async def open(self, inode: int, flags: int, ctx: Any) -> pyfuse3.FileInfo:
        inode, caller = self._inode_of(inode), self._caller(ctx)
        truncates = bool(flags & os.O_TRUNC)
        drop_ids = truncates and not self.permissions.has_capability(ctx, Capability.FSETID)
        fh = await self.files.open(inode, flags, caller=caller, drop_ids=drop_ids)
        self.replaced.opened(ctx.pid)
        return self._info(fh, inode, flags)

    @translate_errors
    async def create(
        self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: Any
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        fh, attr = await self.permissions.create_file(
            ctx, (self._inode_of(parent_inode), name), mode, flags, ctx.umask
        )
        info, entry = self._info(fh, attr.ino, flags), await self._entry(attr, overwrites=True)
        self._note_name(attr.ino, self._inode_of(parent_inode), name)
        return info, entry

    @translate_errors
    async def read(self, fh: int, off: int, size: int) -> bytes:
        ino = self.files.handle(fh).file.ino
        self.page_writes.reads.note(ino, off, size)
        with self.page_writes.transfers.track(), self.page_writes.races.reading(ino, off, size):
            data = await read_pages(self.files, self.invalidator, fh, off, size)
        if len(data) < size:
            self.inodes.padded(ino, off + len(data))
        return data

    @translate_errors
    async def write(self, fh: int, off: int, buf: bytes) -> int:
        handle = self.files.handle(fh)
        ino = handle.file.ino
        flags = handle.flags | (os.O_DSYNC if handle.flags & os.O_DIRECT else 0)
        write = functools.partial(self.files.write, fh, off, flags=flags)
        races = self.page_writes.races
        begins_page = handle.may_be_mapped and not flags & os.O_APPEND and not off % PAGE
        end = off + len(buf)
        is_whole_pages = begins_page and (not end % PAGE or end >= handle.file.size)

        async def apply() -> int:
            if begins_page:
                self.page_writes.count(len(buf))
                with races.write_back(ino, off, buf) as pages:
                    return await self._write_pages(ino, fh, functools.partial(write, pages))
            with self.page_writes.transfers.track():
                return await write(buf)

        self.invalidator.write_begins(ino)
        try:
            if flags & (os.O_APPEND | os.O_DIRECT):
                written = await apply()
            else:
                written = await races.write(
                    ino, off, buf, 0, apply, may_be_write_back=is_whole_pages
                )
        except CfsError:
            if handle.flags & os.O_DIRECT:
                self._failed_writes.note(ino, fh)
            raise
        finally:
            self.invalidator.write_ends(ino)
        if handle.flags & (os.O_APPEND | os.O_DIRECT):  # bypasses the page cache
            await self.invalidator.before_size(ino, handle.file.size)
        else:
            self.inodes.filled(ino, off + written)
        return written

    async def _write_pages(self, ino: int, fh: int, write: Callable[[], Awaitable[int]]) -> int:
        try:
            with self.page_writes.write_backs.track():
                return await self.page_writes.write(fh, write)
        except CfsError as error:
            if ino in self._shared_memory or self.is_ending:
                self.page_writes.note_loss(ino, error)
            else:
                self.page_writes.note_possible_loss(ino, error)
            raise

    @translate_errors
    async def flush(self, fh: int) -> None:
        await self.files.flush(fh)

    @translate_errors
    async def fsync(self, fh: int, datasync: bool) -> None:  # noqa: FBT001
        self._failed_writes.fsync_requested(self.files.handle(fh).file.ino)
        await self.files.fsync(fh, datasync=datasync)

    @translate_errors
    async def release(self, fh: int) -> None:
        handle = self.files.handle(fh)
        if handle.may_be_mapped:
            self.page_writes.writers_changed(handle.file.ino)
        await self.files.release(fh)

    # --- statfs and extended attributes

    @translate_errors
    async def statfs(self, ctx: Any) -> pyfuse3.StatvfsData:
        totals = await self.files.statfs(self._inode_of(pyfuse3.ROOT_INODE))
        data = pyfuse3.StatvfsData()
        data.f_bsize = data.f_frsize = BLOCK
        data.f_blocks = totals.capacity // BLOCK
        data.f_bfree = totals.free // BLOCK
        data.f_bavail = totals.available // BLOCK
        data.f_files = totals.inodes_max
        data.f_ffree = data.f_favail = totals.inodes_max - totals.inodes
        data.f_namemax = NAME_BYTES_MAX
        return data

    @translate_errors
    @_after_lookup
    async def getxattr(self, inode: int, name: bytes, ctx: Any) -> bytes:
        return await self.files.getxattr(self._inode_of(inode), name, caller=self._caller(ctx))

    @translate_errors
    @_after_lookup
    async def listxattr(self, inode: int, ctx: Any) -> Sequence[bytes]:
        return sorted(
            self.permissions.visible(ctx, await self.files.listxattr(self._inode_of(inode)))
        )

    @translate_errors
    @_after_lookup
    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: Any) -> None:
        access.check_namespace(name)
        ino = self._inode_of(inode)
        await self.permissions.change_xattr(
            ctx,
            ino,
            name,
            lambda caller: self.files.setxattr(ino, name, value, caller=caller),
            drops_group_id=None,
        )

    @translate_errors
    @_after_lookup
    async def removexattr(self, inode: int, name: bytes, ctx: Any) -> None:
        ino = self._inode_of(inode)
        await self.permissions.change_xattr(
            ctx, ino, name, lambda caller: self.files.removexattr(ino, name, caller=caller)
        )
